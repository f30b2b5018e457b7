"""Neon's key space: which key holds what.

Invariant: a key is Neon's (``field1 u8, field2 u32, field3 u32, field4 u32, field5 u8, field6 u32``), in the compact 128-bit
form of values.py, as its two halves ``(hi, lo)``. Metadata is laid out as Neon does with one difference: the relation
directory is not one value per database (``00|SPC|DB|0|0|1``, rewritten for every new relation) but one sparse key per relation
fork in the range that Neon reserves for its relation directory v2::

    65 | SPC | DB | REL | FORK | 1      b"r" = exists, tombstone = dropped

so that creating a relation costs one small value whatever the number of relations, and the list of a database's relations is a
range scan. A relation fork exists exactly when its size key has a value.
"""

import numpy as np

from neon_services.protocols.page_keys import (
    FORK_SUFFIXES,
    FSM_FORK,
    INIT_FORK,
    MAIN_FORK,
    PAGE_SIZE,
    VM_FORK,
    Halves,
    RelTag,
    U64Array,
    block_keys,
    make_key,
    relation_block,
)
from neon_services.protocols.slru_pages import SLRU_DIRECTORIES, SLRU_PAGES_PER_SEGMENT

__all__ = [
    "FORK_SUFFIXES",
    "FSM_FORK",
    "INIT_FORK",
    "MAIN_FORK",
    "PAGE_SIZE",
    "SLRU_DIRECTORIES",
    "VM_FORK",
    "Halves",
    "RelTag",
    "U64Array",
    "block_keys",
    "make_key",
    "relation_block",
]

CLOG, MULTIXACT_MEMBERS, MULTIXACT_OFFSETS, COMMIT_TS = range(4)  # the last one is ours: Neon does not keep it
DEFAULT_TABLESPACE, GLOBAL_TABLESPACE = 1663, 1664
SIZE_BLOCK = 0xFFFF_FFFF  # field 6 of the keys that hold the size of a relation or of an SLRU segment
RELATION_EXISTS = b"r"

_RELATION_DIRECTORY_V2 = 0x65
_MASK64 = 0xFFFF_FFFF_FFFF_FFFF

DB_DIRECTORY = make_key(0, 0, 0, 0, 0, 0)
TWOPHASE_DIRECTORY = make_key(2, 0, 0, 0, 0, 0)
CONTROL_FILE = make_key(3, 0, 0, 0, 0, 0)
CHECKPOINT = make_key(3, 0, 0, 0, 0, 1)
SERVER_PARAMETERS = make_key(3, 0, 0, 0, 0, 2)  # ours: the main data of the last XLOG_PARAMETER_CHANGE
CLOCK = make_key(3, 0, 0, 0, 0, 3)  # ours: ingest/clock.py
OPEN_TRANSACTIONS = make_key(3, 0, 0, 0, 0, 4)  # ours: the header of ingest/open_transactions.py
AUX_FILES_RANGE = (make_key(0x62, 0, 0, 0, 0, 0), make_key(0x63, 0, 0, 0, 0, 0))
REPLICATION_ORIGINS_RANGE = (make_key(0x63, 0, 0, 0, 0, 0), make_key(0x64, 0, 0, 0, 0, 0))


def relation_map(spc: int, db: int) -> Halves:
    """Return the key of a database's pg_filenode.map. The shared relations have (1664, 0)."""
    return make_key(0, spc, db, 0, 0, 0)


def relation_size(tag: RelTag) -> Halves:
    """Return the key of a relation fork's size, whose value is the blocks as a little-endian u32."""
    return make_key(0, tag.spc, tag.db, tag.rel, tag.fork, SIZE_BLOCK)


def relation_exists(tag: RelTag) -> Halves:
    """Return the key of a relation fork's entry in the relation directory."""
    return make_key(_RELATION_DIRECTORY_V2, tag.spc, tag.db, tag.rel, tag.fork, 1)


def relation_directory_range(spc: int | None = None, db: int | None = None) -> tuple[Halves, Halves]:
    """The range of the relation directory: of one database, or of all."""
    if spc is None or db is None:
        return make_key(_RELATION_DIRECTORY_V2, 0, 0, 0, 0, 0), make_key(_RELATION_DIRECTORY_V2 + 1, 0, 0, 0, 0, 0)
    first = make_key(_RELATION_DIRECTORY_V2, spc, db, 0, 0, 0)
    return first, (first[0] + 0x100, 0)


def relation_of(hi: int, lo: int) -> RelTag:
    """The relation fork that a block, size or directory key belongs to."""
    return RelTag(hi >> 40 & 0xFFFF, hi >> 8 & 0xFFFF_FFFF, (hi & 0xFF) << 24 | lo >> 40, lo >> 32 & 0xFF)


def of_relations(key_hi: U64Array, key_lo: U64Array) -> np.ndarray:
    """Return a mask of the keys that hold a relation fork's pages or size."""
    has_relation = (key_hi & np.uint64(0xFF) != 0) | (key_lo >> np.uint64(40) != 0)
    return np.asarray((key_hi >> np.uint64(56) == 0) & has_relation)


def slru_directory(kind: int) -> Halves:
    """Return the key of an SLRU's list of segment numbers."""
    return make_key(1, kind, 0, 0, 0, 0)


def slru_block(kind: int, segment: int, block: int) -> Halves:
    """Return the key of an SLRU page. ``block`` counts within the segment."""
    return make_key(1, kind, 1, segment, 0, block)


def slru_page(kind: int, page: int) -> Halves:
    """Return the key of an SLRU page, given its number in the whole SLRU."""
    return slru_block(kind, page // SLRU_PAGES_PER_SEGMENT, page % SLRU_PAGES_PER_SEGMENT)


def slru_pages(kind: int, pages: np.ndarray) -> tuple[U64Array, U64Array]:
    """Return the keys of many SLRU pages, as columns."""
    segment, block = np.divmod(pages.astype(np.uint64), np.uint64(SLRU_PAGES_PER_SEGMENT))
    return np.full(len(pages), slru_block(kind, 0, 0)[0], np.uint64), segment << np.uint64(40) | block


def slru_segment_size(kind: int, segment: int) -> Halves:
    """Return the key of an SLRU segment's size, whose value is the pages as a little-endian u32."""
    return make_key(1, kind, 1, segment, 0, SIZE_BLOCK)


def twophase_file(xid: int) -> Halves:
    """Return the key of a prepared transaction's state. From Postgres 17 on, the xid is a full xid."""
    return make_key(2, 0, 0, xid >> 40, xid >> 32 & 0xFF, xid & 0xFFFF_FFFF)


def open_transaction_slot(number: int) -> Halves:
    """Return the key of the locks and subtransactions of one open transaction. Upstream Neon has no such key."""
    return make_key(3, 0, 0, 0, 1, number)


def replication_origin(origin_id: int) -> Halves:
    """Return the key of a replication origin's remote LSN, whose value is a big-endian u64, or 0 if it was dropped."""
    return make_key(0x63, 0, 0, 0, 0, origin_id)


_AUX_DIRECTORIES = (
    ("pg_logical/mappings/", 0x01, 0x01),
    ("pg_logical/snapshots/", 0x01, 0x02),
    ("pg_logical/replorigin_checkpoint", 0x01, 0x03),
    ("pg_logical/", 0x01, 0xFF),
    ("pg_replslot/", 0x02, 0x01),
    ("pg_stat/", 0x03, 0x01),
    ("", 0xFF, 0xFF),
)


def fnv1a_128(data: bytes) -> int:
    """The 128-bit FNV-1a hash."""
    value = 0x6C62_272E_07BB_0142_62B8_2175_6295_C58D
    for byte in data:
        value = (value ^ byte) * 0x0000_0000_0100_0000_0000_0000_0000_013B & (1 << 128) - 1
    return value


def aux_file(path: str) -> Halves:
    """The key of a small file outside of relations and SLRUs: directory code, then the low 13 bytes of the path's hash."""
    prefix, first, second = next(entry for entry in _AUX_DIRECTORIES if path.startswith(entry[0]))
    rest = path.removeprefix(prefix) if prefix else path
    value = 0x62 << 120 | first << 112 | second << 104 | fnv1a_128(rest.encode()) & (1 << 104) - 1
    return value >> 64, value & _MASK64
