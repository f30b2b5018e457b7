"""What ``wal``, ``protocols`` and ``ground`` used to offer."""

import json
import struct
from typing import Any

from neon_services.compat.adapters.arguments import by_keywords
from neon_services.compat.adapters.constants import PAGE_MAGICS
from neon_services.ground.postgres_majors import MAJORS
from neon_services.protocols.interpreted_options import InterpretedProtocol
from neon_services.protocols.safekeeper_messages import MAX_APPEND_BYTES, AppendRequest
from neon_services.wal import xact
from neon_services.wal.record_kinds import DBASE

FRAMED_APPEND_REQUEST = struct.Struct("!cicIQQQQQ")
FRAMED_APPEND_OVERHEAD = FRAMED_APPEND_REQUEST.size


def framed_append(buffer: memoryview, at: int, filled: int) -> AppendRequest | None:
    """The AppendRequest in the CopyData message at this place; None for another message or an incomplete one."""
    data = at + FRAMED_APPEND_OVERHEAD
    if data > filled:
        return None
    tag, length, kind, generation, term, begin, end, commit, truncate = FRAMED_APPEND_REQUEST.unpack_from(buffer, at)
    count = end - begin
    is_append = (tag, kind, length) == (b"d", b"a", count + FRAMED_APPEND_OVERHEAD - 1)
    if not is_append or not 0 <= count <= min(MAX_APPEND_BYTES, filled - data):
        return None
    return AppendRequest(generation, term, begin, end, commit, truncate, buffer[data : data + count])


def format_protocol(protocol: InterpretedProtocol) -> dict[str, str]:
    """The options that ask for it."""
    compression = None if protocol.zstd_level is None else {"zstd": {"level": protocol.zstd_level}}
    wanted = {"type": "interpreted", "args": {"format": protocol.format, "compression": compression}}
    shard = {f"shard_{name}": str(getattr(protocol.shard, name)) for name in ("count", "number", "stripe_size")}
    return {"protocol": json.dumps(wanted, separators=(",", ":")), **shard}


def page_magic(pg_major: int) -> int:
    """The magic of a WAL page of this major. Raises ValueError."""
    if pg_major not in PAGE_MAGICS:
        raise ValueError(f"no WAL page magic known for Postgres {pg_major}")
    return PAGE_MAGICS[pg_major]


def copies_database(rmid: int, info: int) -> bool:
    """Whether the record makes a database by copying files."""
    return rmid == DBASE and info & 0xF0 == 0


def drops_relations(info: int, main: bytes) -> bool:
    """Whether a commit or abort record names relations to drop."""
    return bool(info & xact.HAS_INFO and len(main) >= 12 and struct.unpack_from("<I", main, 8)[0] & xact.RELATIONS)


def _add_newer_differences(fields: dict[str, Any]) -> None:
    """From the newest major that is not newer than this one: the page magic grows with the major."""
    older = [number for number, major in MAJORS.items() if major.wal_page_magic <= fields["wal_page_magic"]]
    like = MAJORS[max(older, default=min(MAJORS))]
    fields |= {name: getattr(like, name) for name in ("membership_has_oid", "has_transaction_timeout", "origins_setting")}


postgres_major = by_keywords(
    "wal_page_magic control_version control_has_char_signedness checkpoint_has_wal_level relation_map_size"
    " slru_page_number_size prepared_xid_size dropped_statistics_size has_wal_summaries initdb_enables_checksums"
    " redo_is_verified compute_is_verified",
    convert=_add_newer_differences,
)
