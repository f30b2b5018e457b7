"""Which relations pg_upgrade reads of an old cluster: the catalogs, and the sequences."""

import struct

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.catalogs.catalog_pages import parse_relation_map
from neon_services.pageserver.catalogs.heap_rows import all_rows
from neon_services.pageserver.timeline.timeline import Timeline

_PG_CLASS = 1259
_FIRST_USER_OID = 16384
_LARGE_OBJECTS = (2613, 2683)  # pg_largeobject and its index, which pg_upgrade transfers like a user's table
_CLASS_ROW = struct.Struct("<I64x16xII")  # oid, relam, relfilenode


async def dumped_files(timeline: Timeline, spc: int, db: int, lsn: Lsn) -> set[int]:
    """Return the file numbers of the relations that pg_upgrade reads in one database, and perhaps those of dead rows.

    Raises CorruptionError.
    """
    mapped = parse_relation_map(await timeline.get(*keys.relation_map(spc, db), lsn))
    files = set(mapped.values())
    async for row in all_rows(timeline, keys.RelTag(spc, db, mapped.get(_PG_CLASS, _PG_CLASS), keys.MAIN_FORK), lsn):
        oid, access_method, file = _CLASS_ROW.unpack_from(row.ljust(_CLASS_ROW.size, b"\0"))
        if not access_method or (oid < _FIRST_USER_OID and oid not in _LARGE_OBJECTS):  # a sequence has a file without one
            files.add(file)
    return files
