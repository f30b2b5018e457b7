"""SLRUs: transaction status, multixact members and offsets, commit timestamps, as segments of 32 pages.

Invariant: a segment is in the directory of its SLRU exactly when it has a size, and all pages below the size have values.
"""

import itertools
import struct
from collections.abc import Sequence

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.ground.postgres_majors import postgres_major
from neon_services.pageserver import keys
from neon_services.pageserver.keys import PAGE_SIZE
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.slru_pages import SLRU_PAGES_PER_SEGMENT

MASK32 = 0xFFFF_FFFF


def encode_segments(segments: set[int]) -> bytes:
    """SlruSegmentDirectory, bincode-BE: count u64, then u32 numbers."""
    return struct.pack(f">Q{len(segments)}I", len(segments), *sorted(segments))


def decode_segments(value: bytes) -> set[int]:
    """The inverse of ``encode_segments``. Raises CorruptionError."""
    if len(value) < 8 or len(value) != 8 + 4 * int.from_bytes(value[:8], "big"):
        raise CorruptionError(f"an SLRU directory is malformed ({len(value)} bytes): restore the layer from remote storage")
    return set(struct.unpack(f">{(len(value) - 8) // 4}I", value[8:]))


async def list_segments(timeline: Timeline, kind: int, lsn: Lsn) -> list[tuple[int, int]]:
    """(segment number, pages) of an SLRU at an LSN, sorted."""
    try:
        numbers = sorted(decode_segments(await timeline.get(*keys.slru_directory(kind), lsn)))
    except MissingKey:
        if kind != keys.COMMIT_TS:
            raise
        return []  # the timeline is older than our keeping them
    halves = [keys.slru_segment_size(kind, number) for number in numbers]
    sizes = await timeline.get_many([hi for hi, _ in halves], [lo for _, lo in halves], lsn)
    for size in sizes:
        if isinstance(size, Exception):
            raise size
    return [(number, int.from_bytes(size, "little")) for number, size in zip(numbers, sizes, strict=True)]


async def read_segment(timeline: Timeline, kind: int, segment: int, pages: int, lsn: Lsn) -> bytes:
    """The pages of a segment, 8192 bytes each (a clog page without its commit time)."""
    return (await read_segments(timeline, kind, [(segment, pages)], lsn))[0]


async def read_segments(timeline: Timeline, kind: int, segments: Sequence[tuple[int, int]], lsn: Lsn) -> list[bytes]:
    """Return the contents of several SLRU segments, each given as (segment, pages), in one read."""
    halves = [keys.slru_block(kind, segment, block) for segment, pages in segments for block in range(pages)]
    values = await timeline.get_many([hi for hi, _ in halves], [lo for _, lo in halves], lsn)
    for value in values:
        if isinstance(value, Exception):
            raise value
    contents = (value[:PAGE_SIZE] for value in values)
    return [b"".join(itertools.islice(contents, pages)) for _, pages in segments]


async def first_member(timeline: Timeline, multixact: int, lsn: Lsn) -> int:
    """Return the offset at which the members of a multixact begin. Raises MissingKey."""
    size = postgres_major(timeline.pg_version).multixact_offset_size
    page, at = divmod(multixact * size, PAGE_SIZE)
    return int.from_bytes((await timeline.get(*keys.slru_page(keys.MULTIXACT_OFFSETS, page), lsn))[at : at + size], "little")


def _xid_precedes(first: int, second: int) -> bool:
    """Whether a transaction id is older, modulo 2^32; permanent ids (below 3) compare as plain numbers."""
    if first < 3 or second < 3:
        return first < second
    return (first - second & MASK32) >= 0x8000_0000


def page_precedes(first: int, second: int, xids_per_page: int) -> bool:
    """Whether all transactions of one page are older than all of another, modulo 2^32."""
    xid_first = first * xids_per_page + 4 & MASK32
    xid_second = second * xids_per_page + 4 & MASK32
    last_of_second = xid_second + xids_per_page - 1 & MASK32
    return _xid_precedes(xid_first, xid_second) and _xid_precedes(xid_first, last_of_second)


def segments_before(segments: set[int], cutoff_page: int, xids_per_page: int) -> set[int]:
    """The segments whose pages all precede the page from which an SLRU of transactions is kept."""
    per_segment = SLRU_PAGES_PER_SEGMENT
    cutoff = cutoff_page - cutoff_page % per_segment
    return {
        segment
        for segment in segments
        if page_precedes(segment * per_segment, cutoff, xids_per_page)
        and page_precedes(segment * per_segment + per_segment - 1, cutoff, xids_per_page)
    }
