"""Names the unlogged tables and sequences whose contents a timeline lacks at an LSN."""

import logging
import struct
from typing import Any

from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.lsn import Lsn
from neon_services.ground.postgres_majors import postgres_major
from neon_services.pageserver import keys
from neon_services.pageserver.catalogs.catalog_pages import parse_relation_map
from neon_services.pageserver.catalogs.heap_rows import committed_rows
from neon_services.pageserver.catalogs.shared_catalogs import decode_name, read_shared_catalogs
from neon_services.pageserver.timeline.aux_files import read_aux_file
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.aux_files import CLEAN_STOP
from neon_services.protocols.clean_stop import CleanStop

log = logging.getLogger(__name__)

_PG_CLASS, _PG_DEPEND, _PG_NAMESPACE = 1259, 2608, 2615
_NAMESPACE_ROW = struct.Struct("<I64s")  # oid, nspname
_DEPEND_ROW = struct.Struct("<II4xII")  # classid, objid, refclassid, refobjid


async def lacking_unlogged(timeline: Timeline, lsn: Lsn) -> list[str]:
    """Return the unlogged relations whose contents are missing, as DATABASE.SCHEMA.NAME.

    Only a clean shutdown at this LSN has stored their contents. DATABASE.* stands for the relations of a database whose
    catalogs cannot be read. Raises the errors of reads.
    """
    with timeline.retention_at(lsn).reading(lsn):
        mark = await read_aux_file(timeline, CLEAN_STOP, lsn)
        if mark and CleanStop.decode(mark).end_lsn == lsn:
            return []
        files: dict[int, set[int]] = {}
        for tag in await timeline.relations.relation_sizes(lsn):
            if tag.fork == keys.INIT_FORK:
                files.setdefault(tag.db, set()).add(tag.rel)
        found: list[str] = []
        for database in (await read_shared_catalogs(timeline, lsn)).databases if files else ():
            try:
                names = await _names(timeline, database.oid, files[database.oid], lsn) if database.oid in files else []
            except NeonError as error:
                log.warning("timeline %s: cannot name the unlogged tables of %s: %s", timeline, database.name, error)
                names = ["*"]
            found += (f"{database.name}.{name}" for name in names)
    return sorted(found)


async def _names(timeline: Timeline, database: int, files: set[int], lsn: Lsn) -> list[str]:
    """Return the names of the relations with these files. A sequence goes with the unlogged table that owns it."""

    async def read(file: int, row: struct.Struct) -> list[tuple[Any, ...]]:
        found = await committed_rows(timeline, keys.RelTag(keys.DEFAULT_TABLESPACE, database, file, keys.MAIN_FORK), lsn)
        if any(len(one.data) < row.size for one in found):
            raise CorruptionError(f"the catalog in file {file} has a malformed row: check it with pg_amcheck")
        return [row.unpack_from(one.data) for one in found]

    mapped = parse_relation_map(await timeline.get(*keys.relation_map(keys.DEFAULT_TABLESPACE, database), lsn))
    # oid, relname, relnamespace, relfilenode, relkind
    class_row = struct.Struct(f"<I64sI16xI{27 if postgres_major(timeline.pg_version).class_has_all_frozen else 23}xc")
    classes = await read(mapped.get(_PG_CLASS, _PG_CLASS), class_row)
    file_of = {oid: file for oid, _, _, file, _ in classes}
    lacking = {oid: (schema, name) for oid, name, schema, file, kind in classes if file in files and kind in b"rS"}
    sequences = {oid for oid, *_, kind in classes if kind == b"S" and oid in lacking}
    for kind, oid, owner_kind, owner in await read(file_of.get(_PG_DEPEND, 0), _DEPEND_ROW) if sequences else ():
        if kind == owner_kind == _PG_CLASS and oid in sequences and owner in lacking:
            lacking.pop(oid, None)
    schemas = dict(await read(file_of.get(_PG_NAMESPACE, 0), _NAMESPACE_ROW))
    return [f"{decode_name(schemas.get(schema, b'*'))}.{decode_name(name)}" for schema, name in lacking.values()]
