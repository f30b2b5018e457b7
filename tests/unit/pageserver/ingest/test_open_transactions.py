"""At every record, the stored locks and subtransactions are those of the transactions that are open there."""

import random
import struct

import pytest

from neon_services.pageserver.ingest.open_transactions import read_open_transactions
from neon_services.pageserver.ingest.wal_ingest import WalIngest
from neon_services.wal.record_kinds import STANDBY, XACT, XLOG
from tests.unit.pageserver.ingest.wal_builder import (
    COMMIT,
    FIRST_XID,
    HAS_INFO,
    PREPARE,
    SHUTDOWN,
    Wal,
    checkpoint,
    empty_timeline,
    ingest_all,
    state_file,
)

LOCK, RUNNING_XACTS, ASSIGNMENT, HAS_LOCKS = 0x00, 0x10, 0x50, 1 << 6


def lock(wal, locks, xid=0):
    return wal.add(STANDBY, LOCK, struct.pack("<i", len(locks)) + b"".join(struct.pack("<III", *one) for one in locks), xid=xid)


async def entries(timeline, lsn):
    return sorted((await read_open_transactions(timeline, lsn)).entries.tolist())


@pytest.mark.parametrize("seed", range(3))
async def test_entries_follow_the_wal_across_restarts_of_the_ingest(seed):
    rng, timeline, wal = random.Random(seed), empty_timeline(), Wal()
    held, expected, following, ingest = set(), {}, FIRST_XID + 5, WalIngest(timeline)
    xids = list(range(FIRST_XID, following))
    for _ in range(300):
        xid = rng.choice(xids)
        match rng.choice(["lock", "lock", "assign", "repeat", "commit"]):
            case "lock":
                locks = [(xid, 5, rng.randrange(1, 200)) for _ in range(rng.choice([1, 70]))]
                held.update(locks)
                end = lock(wal, locks, xid)
            case "assign":
                subxids, following = range(following, following + 64), following + 64
                held.update((xid, subxid, 0) for subxid in subxids)
                end = wal.add(XACT, ASSIGNMENT, struct.pack("<Ii64I", xid, 64, *subxids), xid=subxids[-1])
            case "repeat":
                end = lock(wal, [entry for entry in sorted(held) if entry[2]])
            case _:
                held = {entry for entry in held if entry[0] != xid}
                xids[xids.index(xid)], following = following, following + 1
                end = wal.add(XACT, COMMIT | HAS_INFO, struct.pack("<qI", 1, HAS_LOCKS), xid=xid)
        expected[end] = sorted(held)
        if rng.random() < 0.1:
            await ingest.ingest(wal.batch())
            ingest = rng.choice([ingest, WalIngest(timeline)])
    await ingest.ingest(wal.batch())
    for end, listed in expected.items():
        assert await entries(timeline, end) == listed


async def test_transactions_that_end_without_a_record_are_dropped_and_prepared_ones_stay():
    timeline, wal = empty_timeline(), Wal()
    lock(wal, [(1030, 5, 1), (1031, 5, 2), (1032, 5, 3)], 1032)
    listed = wal.add(STANDBY, RUNNING_XACTS, struct.pack("<ii?3xIII", 0, 0, False, 1033, 1031, 1030))
    wal.add(XACT, PREPARE, state_file(1032), xid=1032)
    restarted = wal.add(XLOG, SHUTDOWN, checkpoint(next_full_xid=1033))
    await ingest_all(timeline, wal)
    assert await entries(timeline, listed) == [(1031, 5, 2), (1032, 5, 3)]
    assert await entries(timeline, restarted) == [(1032, 5, 3)]
    assert [(await read_open_transactions(timeline, lsn)).first_xid for lsn in (listed, restarted)] == [0, 1033]
