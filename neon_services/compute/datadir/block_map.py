"""Write the block map (``neon.map``) that the ``neon`` library maps into all processes of a compute.

Layout, little-endian, as in ``postgres_ext/neon/cache/block_map.h``: a header of 4096 bytes, an open-addressed table of
32-byte entries, the presence bitmaps. Invariant: every relation fork that exists at the base LSN has an entry, because a fork
without one is taken for a local one.
"""

import os
import struct
from dataclasses import dataclass
from pathlib import Path

import crc32c
import numpy as np

from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import Lsn, format_lsn

MAP_FILE = "neon.map"
MAGIC = int.from_bytes(b"NEONMAP1", "little")
VERSION = 1
HEADER_SIZE = 4096
BLOCK_SIZE = 8192

_FIXED = struct.Struct("<QQQQQQ16s16s")  # system_identifier .. timeline_id: what the header's checksum covers
_PREFIX = struct.Struct("<QII")  # magic, version, checksum
_ENTRY = np.dtype(
    [
        ("spc", "<u4"),
        ("db", "<u4"),
        ("rel", "<u4"),
        ("fork", "<u4"),
        ("base_nblocks", "<u4"),
        ("state", "<u4"),
        ("bitmap_offset", "<u8"),
    ]
)
STATE_FILE = 1
STATE_NO_FILE = 2
#: Behind the fixed part: the library's counters, then horizon, cached blocks, and the offset of the later entries.
_CHANGING = struct.Struct("<104x16Q3Q")
_DIFFERENCE = struct.Struct("<272x4IQ")
_VERIFIED, _ROUND_TRIPS = 7, 8
_REGISTERS = 1024  # of each of the two sketches behind the difference
_CACHED_BLOCKS_AT = _CHANGING.size - 16
_FETCHED, _EVICTED, _SENT = 0, 5, 6
_LATER_SLOTS = (1 << 16) + 48000

SIZE_ROW = np.dtype([("spc", "<u4"), ("db", "<u4"), ("rel", "<u4"), ("fork", "<u4"), ("nblocks", "<u4")])
PAGE_ROW = np.dtype([("spc", "<u4"), ("db", "<u4"), ("rel", "<u4"), ("fork", "<u4"), ("block", "<u4"), ("page", "V8192")])


@dataclass(frozen=True, slots=True)
class MapIdentity:
    """The cluster, timeline and LSN that a block map belongs to. The library refuses the map anywhere else."""

    system_id: int
    base_lsn: Lsn
    ttid: TenantTimelineId


@dataclass(frozen=True, slots=True)
class CacheState:
    """The cache's state and counters, which the library keeps in the block map while it runs."""

    horizon: Lsn  #: pages are fetched at this LSN
    cached_bytes: int
    fetched_pages: int
    evicted_pages: int
    sent_bytes: int = 0  #: the bytes sent to clients
    verified_pages: int = 0
    difference: str = ""  #: the page that differs on the pageserver: see postgres_ext/neon/cache/checks/verify.c
    round_trips: int = 0
    hits: int = 0
    misses: int = 0
    capacity_bytes: int = 0
    working_set_bytes: int = 0  #: the size of the pages that were used in the last five to ten minutes


@dataclass(frozen=True, slots=True)
class LocalForks:
    """Forks whose files exist, with their presence bits."""

    sizes: np.ndarray  #: SIZE_ROW
    words: np.ndarray  #: 64 bits each; those of a fork begin with a word, and are 0 behind its end

    @property
    def starts(self) -> np.ndarray:
        """Return the index of each fork's first word, followed by the total number of words."""
        return np.concatenate(([0], np.cumsum(word_counts(self.sizes))))


def word_counts(sizes: np.ndarray) -> np.ndarray:
    """Return the number of words in each fork's bitmap."""
    return (sizes["nblocks"].astype(np.int64) + 63) // 64


def read_cache_state(path: Path) -> CacheState:
    """Read the cache's state from the block map of a running server. Raises OSError."""
    with path.open("rb") as file:
        header = file.read(HEADER_SIZE).ljust(HEADER_SIZE, b"\0")
    *counters, horizon, blocks, _ = _CHANGING.unpack_from(header)
    base_lsn = _FIXED.unpack_from(header, _PREFIX.size)[1]
    cached_bytes = blocks * BLOCK_SIZE if blocks < 1 << 63 else 0
    spc, db, rel, block, lsn = _DIFFERENCE.unpack_from(header)
    difference = f"block {block} of relation {spc}/{db}/{rel} differs on the pageserver at LSN {format_lsn(lsn)}" if lsn else ""
    fetched, evicted, sent, verified = (counters[n] for n in (_FETCHED, _EVICTED, _SENT, _VERIFIED))
    trips, hits, misses, capacity = counters[_ROUND_TRIPS : _ROUND_TRIPS + 4]
    reads = trips, hits, misses, capacity * BLOCK_SIZE, _distinct_blocks(header) * BLOCK_SIZE
    return CacheState(Lsn(horizon or base_lsn), cached_bytes, fetched, evicted, sent, verified, difference, *reads)


def _distinct_blocks(header: bytes) -> int:
    """Estimate the number of distinct blocks by HyperLogLog, with a standard error of 3 %."""
    ranks = np.frombuffer(header, np.uint8, 2 * _REGISTERS, _DIFFERENCE.size).reshape(2, -1).max(axis=0)
    estimate, empty = 0.7205 * _REGISTERS**2 / np.exp2(-ranks.astype(float)).sum(), np.count_nonzero(ranks == 0)
    return int(_REGISTERS * np.log(_REGISTERS / empty) if empty and estimate < 2.5 * _REGISTERS else estimate)


def read_sizes(content: bytes) -> np.ndarray:
    """Return the forks of a new map, as SIZE_ROW."""
    table = np.frombuffer(content, _ENTRY, _FIXED.unpack_from(content, _PREFIX.size)[3], HEADER_SIZE)
    return table[table["state"] != 0][["spc", "db", "rel", "fork", "base_nblocks"]].astype(SIZE_ROW)


def read_presence(content: bytes, sizes: np.ndarray) -> LocalForks:
    """Return which blocks of forks of these sizes are present, by the map of a stopped server. Raises ValueError."""
    slots, later = _FIXED.unpack_from(content, _PREFIX.size)[3], _CHANGING.unpack_from(content)[-1]
    tables = [np.frombuffer(content, _ENTRY, slots, HEADER_SIZE), np.frombuffer(content, _ENTRY, later and _LATER_SLOTS, later)]
    entries = np.concatenate([table[table["state"] != 0] for table in tables])
    rows, found = match_forks(sizes, entries)
    limit, offset = np.zeros(len(sizes), np.int64), np.zeros(len(sizes), np.int64)
    limit[rows], offset[rows] = entries["base_nblocks"][found], entries["bitmap_offset"][found] // 8
    fork, word = _expand(word_counts(sizes))
    mapped = np.frombuffer(content, "<u8", len(content) // 8).take(offset[fork] + word, mode="clip")
    words = (mapped | ~_low_bits(limit[fork] - 64 * word)) & _low_bits(sizes["nblocks"][fork] - 64 * word)
    return LocalForks(sizes, words)


def match_forks(these: np.ndarray, those: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the indexes in ``these`` and in ``those`` of the forks that both lists have."""
    databases = np.union1d(these["db"], those["db"])
    _, here, there = np.intersect1d(_fork_keys(these, databases), _fork_keys(those, databases), return_indices=True)
    return here, there


def _expand(counts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the group number and the position in its group of each item, for groups of these sizes."""
    group = np.repeat(np.arange(len(counts)), counts)
    return group, np.arange(len(group)) - (np.cumsum(counts) - counts)[group]


def _low_bits(counts: np.ndarray) -> np.ndarray:
    shifts = np.clip(counts, 0, 63).astype(np.uint64)
    return np.where(counts >= 64, ~np.uint64(0), (np.uint64(1) << shifts) - np.uint64(1))


def parse_relation_sizes(content: bytes) -> np.ndarray:
    """Return the rows of ``neon.relation_sizes``. Raises ProtocolViolation."""
    return _rows(content, SIZE_ROW, "neon.relation_sizes")


def parse_catalog_pages(content: bytes) -> np.ndarray:
    """Return the rows of ``neon.catalog_pages``. Raises ProtocolViolation."""
    return _rows(content, PAGE_ROW, "neon.catalog_pages")


def _rows(content: bytes, dtype: np.dtype, name: str) -> np.ndarray:
    if len(content) % dtype.itemsize:
        raise ProtocolViolation(f"{name} in the basebackup has {len(content)} bytes, not a multiple of {dtype.itemsize}")
    return np.frombuffer(content, dtype=dtype)


def _hashes(rows: np.ndarray) -> np.ndarray:
    """Return the library's hash of (spc, db, rel, fork), 32 bits."""
    mixed = rows["spc"] * np.uint32(0x9E3779B1) ^ rows["db"] * np.uint32(0x85EBCA6B)
    mixed ^= rows["rel"] * np.uint32(0xC2B2AE35) ^ rows["fork"] * np.uint32(0x27D4EB2F)
    return mixed ^ (mixed >> np.uint32(15))


def _fork_keys(rows: np.ndarray, databases: np.ndarray) -> np.ndarray:
    """Return one sortable number per relation fork.

    The sorted ``databases`` imply the tablespace, because only database 0 is shared.
    """
    rank = np.searchsorted(databases, rows["db"]).astype(np.uint64)
    return (rank << np.uint64(34)) ^ (rows["rel"].astype(np.uint64) << np.uint64(2)) ^ rows["fork"]


def build_map(identity: MapIdentity, sizes: np.ndarray, present: np.ndarray, adopted: LocalForks | None = None) -> bytes:
    """Return the content of the map file.

    ``sizes`` are the forks of the base image (SIZE_ROW), ``present`` the blocks that are in local files already (PAGE_ROW or
    its key fields); the files of their forks must exist. So must those of ``adopted``, cut to ``sizes``. All other forks
    are marked as still without files.
    """
    count = len(sizes)
    home_count = 16
    while home_count < 2 * count:
        home_count *= 2
    home = (_hashes(sizes) & np.uint32(home_count - 1)).astype(np.int64)
    order = np.argsort(home, kind="stable")
    steps = np.arange(count, dtype=np.int64)
    # linear probing of all entries at once: each goes to its home or right behind its predecessor
    slots = np.maximum.accumulate(home[order] - steps) + steps if count else steps
    slot_count = max(home_count, int(slots[-1]) + 1 if count else 0) + 1

    bitmap_bytes = word_counts(sizes) * 8
    bitmaps_start = HEADER_SIZE + slot_count * _ENTRY.itemsize
    offsets = bitmaps_start + np.concatenate(([0], np.cumsum(bitmap_bytes)))
    total_size = int(offsets[-1])

    databases = np.unique(sizes["db"])
    keys = _fork_keys(sizes, databases)
    by_key = np.argsort(keys)
    sorted_keys = keys[by_key]
    if count > 1 and (sorted_keys[1:] == sorted_keys[:-1]).any():
        raise ProtocolViolation("neon.relation_sizes in the basebackup lists a relation fork twice")
    content = bytearray(total_size)
    states = np.full(count, STATE_NO_FILE, dtype=np.uint32)
    if len(present):
        wanted = _fork_keys(present, databases)
        forks = by_key[np.minimum(np.searchsorted(sorted_keys, wanted), count - 1)] if count else np.empty(0, dtype=np.int64)
        if (
            not count
            or not np.isin(present["db"], databases).all()
            or (keys[forks] != wanted).any()
            or (present["block"] >= sizes["nblocks"][forks]).any()
        ):
            raise ProtocolViolation("neon.catalog_pages in the basebackup has a block that neon.relation_sizes does not list")
        states[forks] = STATE_FILE
        bits = np.frombuffer(content, dtype=np.uint8)
        positions = offsets[forks] + (present["block"] >> np.uint32(3)).astype(np.int64)
        np.bitwise_or.at(bits, positions, (1 << (present["block"] & np.uint32(7))).astype(np.uint8))
        del bits
    if adopted is not None:
        forks, old = match_forks(sizes, adopted.sizes)
        states[forks] = STATE_FILE
        fork, word = _expand(np.minimum(word_counts(sizes)[forks], word_counts(adopted.sizes)[old]))
        kept = adopted.words[adopted.starts[old][fork] + word] & _low_bits(sizes["nblocks"][forks][fork] - 64 * word)
        np.frombuffer(content, dtype="<u8")[offsets[forks][fork] // 8 + word] |= kept

    table = np.frombuffer(content, _ENTRY, slot_count, HEADER_SIZE)
    for name in ("spc", "db", "rel", "fork"):
        table[name][slots] = sizes[name][order]
    table["base_nblocks"][slots] = sizes["nblocks"][order]
    table["state"][slots] = states[order]
    table["bitmap_offset"][slots] = offsets[:-1][order]

    fixed = _FIXED.pack(
        identity.system_id,
        identity.base_lsn,
        total_size,
        slot_count,
        home_count,
        count,
        identity.ttid.tenant_id.raw,
        identity.ttid.timeline_id.raw,
    )
    header = _PREFIX.pack(MAGIC, VERSION, crc32c.crc32c(fixed)) + fixed
    content[: len(header)] = header
    bitmaps = np.frombuffer(content, np.uint8, offset=bitmaps_start)
    struct.pack_into("<Q", content, _CACHED_BLOCKS_AT, int.from_bytes(bitmaps[bitmaps != 0].tobytes()).bit_count())
    return bytes(content)


def write_map(path: Path, content: bytes) -> None:
    """Write the map. Its zero pages, which are most of a large one, only get their room.

    They are no holes: the first bit that is set in a hole on a full disk kills the server.
    """
    zero = bytes(BLOCK_SIZE)
    with path.open("xb") as file:
        os.posix_fallocate(file.fileno(), 0, len(content))
        for start in range(0, len(content), BLOCK_SIZE):
            page = content[start : start + BLOCK_SIZE]
            if page != zero[: len(page)]:
                file.seek(start)
                file.write(page)
