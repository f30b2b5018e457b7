"""A basebackup leaves out only those segments of multixacts that the server can never write to."""

import struct

import pytest

from neon_services.pageserver import keys
from neon_services.pageserver.page_service.lazy_slrus import lazy_segments
from neon_services.wal.record_kinds import MULTIXACT, XLOG
from tests.unit.pageserver.ingest.wal_builder import SHUTDOWN, Wal, checkpoint, empty_timeline, ingest_all

MEMBERS, OFFSETS, LAST = 1636 * 32, 2048 * 32, 82040


async def chosen(kind, segments, oldest_offset, *, replica=False, **counters):
    timeline, wal = empty_timeline(), Wal()
    wal.add(MULTIXACT, 0x20, struct.pack("<5I", 5, oldest_offset, 1, 1030, 0))
    wal.add(XLOG, SHUTDOWN, checkpoint(**{"oldest_multi": 5, "next_multi": 9} | counters))
    await ingest_all(timeline, wal)
    return await lazy_segments(timeline, wal.lsn, kind, dict.fromkeys(segments, 32), [], replica=replica)


@pytest.mark.parametrize(
    ("oldest", "following", "replica", "lazy"),
    [
        (2 * MEMBERS + 7, 5 * MEMBERS, False, {2, 3, 4}),
        (2 * MEMBERS + 7, 5 * MEMBERS - 1, False, {2, 3}),
        (2 * MEMBERS + 7, 5 * MEMBERS, True, {2, 3}),
        (2 * MEMBERS + 7, 2 * MEMBERS + 9, True, set()),
        ((LAST - 1) * MEMBERS, 2 * MEMBERS, False, {LAST - 1, LAST, 1}),  # the basebackup repairs the first segment
        (0, 5 * MEMBERS, False, set()),  # the oldest multixact was never logged
    ],
)
async def test_members(oldest, following, replica, lazy):
    segments = [*range(7), LAST - 1, LAST]
    assert await chosen(keys.MULTIXACT_MEMBERS, segments, oldest, replica=replica, next_multi_offset=following) == lazy


async def test_offsets_without_the_oldest_one_that_a_start_reads():
    counters = {"oldest_multi": OFFSETS + 1, "next_multi": 4 * OFFSETS}
    assert await chosen(keys.MULTIXACT_OFFSETS, range(6), 1, **counters) == {2, 3}
