"""A time means exactly the commits up to that time, and nothing that was written after the last of them."""

import random
import struct

import pytest

from neon_services.ground.pgtime import POSTGRES_EPOCH_US
from neon_services.pageserver.catalogs.timestamps import Found, find_lsn
from neon_services.pageserver.ingest.wal_ingest import WalIngest
from tests.unit.pageserver.ingest.wal_builder import START, Wal, empty_timeline, ingest_all

COMMIT, PREPARE, ABORT = 0x00, 0x10, 0x20


def end(wal, opcode, time_us, xid):
    main = struct.pack("<16xq48x", time_us) if opcode == PREPARE else struct.pack("<q", time_us)
    return wal.add(1, opcode, main, xid=xid)


async def lsn_of(timeline, time_us):
    return await find_lsn(timeline, POSTGRES_EPOCH_US + time_us)


async def test_a_time_ends_before_a_later_drop_database_begins():
    timeline, wal = empty_timeline(), Wal()
    committed = end(wal, COMMIT, 100, 1024)
    wal.add(4, 0x20, struct.pack("<IiI", 5, 1, 1663), xid=1025)
    await ingest_all(timeline, wal)
    assert await lsn_of(timeline, 150) == Found("future", committed)
    end(wal, COMMIT, 200, 1025)
    await ingest_all(timeline, wal)
    assert [await lsn_of(timeline, time_us) for time_us in (100, 199)] == [Found("present", committed)] * 2
    assert await lsn_of(timeline, 99) == Found("past", START)


@pytest.mark.parametrize("seed", range(4))
async def test_every_time_finds_the_record_before_the_first_later_one(seed):
    """Transactions stay open across many pages of pg_xact, and reach the WAL in another order than they read the time."""
    rng, timeline, wal = random.Random(seed), empty_timeline(), Wal()
    ingest, dated = WalIngest(timeline), []
    for number, xid in enumerate(rng.sample(range(1024, 400_000), 120)):
        time_us = 1000 + 10 * number + rng.choice([0, 0, 0, -25])
        dated.append((time_us, end(wal, rng.choice([COMMIT, COMMIT, ABORT, PREPARE]), time_us, xid)))
        wal.touch(20000, 0)
        if rng.random() < 0.2:
            await ingest.ingest(wal.batch())
            ingest = rng.choice([ingest, WalIngest(timeline)])
    await ingest.ingest(wal.batch())
    for time_us in rng.sample(range(1000, 2150), 40):
        first_later = next(number for number, (at_us, _) in enumerate(dated) if at_us > time_us)
        assert await lsn_of(timeline, time_us) == Found("present", dated[first_later - 1][1])


async def test_a_clock_that_was_far_ahead_does_not_hide_later_commits():
    timeline, wal = empty_timeline(), Wal()
    end(wal, COMMIT, 10**15, 1024)
    ends = [end(wal, COMMIT, 100 * number, 1024 + number) for number in range(1, 9)]
    await ingest_all(timeline, wal)
    assert await lsn_of(timeline, 650) == Found("present", ends[5])
