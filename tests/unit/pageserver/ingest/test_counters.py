"""Counters, SLRUs and replication origins at an LSN are those of Postgres's own recovery."""

import random
import struct

import pytest

from neon_services.pageserver import keys
from neon_services.pageserver.ingest.wal_ingest import WalIngest
from neon_services.pageserver.layers.native_records import ZERO_PAGE, apply
from neon_services.pageserver.page_service.slru_repair import LAST_MEMBERS_PAGE, UsedXids, with_wrapped_members
from neon_services.pageserver.timeline import slru
from neon_services.pageserver.timeline.relations import Relations
from neon_services.wal.control_data import CheckPoint
from tests.support.functional_records import multixact_members_create
from tests.unit.pageserver.ingest.wal_builder import (
    ABORT,
    ABORT_PREPARED,
    COMMIT,
    COMMIT_PREPARED,
    FIRST_XID,
    HAS_INFO,
    ONLINE,
    PREPARE,
    SHUTDOWN,
    Wal,
    checkpoint,
    empty_timeline,
    ingest_all,
    state_file,
)

XIDS_PER_SEGMENT = 32 * 32768


async def counters(timeline, lsn):
    return CheckPoint.parse(await timeline.get(*keys.CHECKPOINT, lsn))


@pytest.mark.parametrize("opcode", [COMMIT, ABORT])
async def test_subtransactions_without_wal_advance_the_next_xid(opcode):
    timeline, wal = empty_timeline(), Wal()
    end = wal.add(1, opcode | HAS_INFO, struct.pack("<qII3I", 1, 2, 3, 2040, 2047, 2055), xid=2039)
    await ingest_all(timeline, wal)
    assert (await counters(timeline, end)).next_full_xid == 2056


@pytest.mark.parametrize("opcode", [COMMIT_PREPARED, ABORT_PREPARED])
async def test_subtransactions_of_prepared_transactions_advance_the_next_xid(opcode):
    timeline, wal = empty_timeline(), Wal()
    prepared = wal.add(1, PREPARE, state_file(2039, [2040, 2055]), xid=2039)
    end = wal.add(1, opcode | HAS_INFO, struct.pack("<qIIII", 1, 2 | 16, 1, 4100, 3000))
    await ingest_all(timeline, wal)
    assert [(await counters(timeline, lsn)).next_full_xid for lsn in (prepared, end)] == [2056, 4101]


async def test_an_online_checkpoint_only_advances_counters():
    timeline, wal = empty_timeline(), Wal()
    ahead = {"next_full_xid": 5000, "next_multi": 99, "next_multi_offset": 300, "oldest_multi": 50, "oldest_multi_db": 5}
    first = wal.add(0, ONLINE, checkpoint(**ahead, next_oid=99999))
    stale = wal.add(0, ONLINE, checkpoint(next_full_xid=1500, next_multi=9, next_multi_offset=30, oldest_multi=2))
    await ingest_all(timeline, wal)
    for lsn in (first, stale):
        found = await counters(timeline, lsn)
        assert {name: getattr(found, name) for name in ahead} == ahead
        assert found.next_oid == 16384  # only XLOG_NEXTOID says how many are reserved


async def test_a_shutdown_checkpoint_sets_counters_exactly():
    timeline, wal = empty_timeline(), Wal()
    wal.touch(20000, 0, xid=1030)
    wal.add(0, 0x30, struct.pack("<I", 24576))
    exact = {"next_full_xid": 1031, "next_oid": 16400, "next_multi": 7, "next_multi_offset": 15}
    stopped = wal.add(0, SHUTDOWN, checkpoint(**exact))
    used = wal.touch(20000, 0, xid=1031)
    await ingest_all(timeline, wal)
    found = await counters(timeline, stopped)
    assert {name: getattr(found, name) for name in exact} == exact
    assert (await counters(timeline, used)).next_full_xid == 1032


@pytest.mark.parametrize("first_xid", [FIRST_XID, (1 << 32) - 3000])
@pytest.mark.parametrize("seed", range(3))
async def test_the_next_xid_is_exact_at_every_record(seed, first_xid):
    rng, timeline, wal = random.Random(seed), empty_timeline(), Wal()
    following, ingest = first_xid, WalIngest(timeline)
    expected = {wal.add(0, SHUTDOWN, checkpoint(next_full_xid=following)): following}

    def assign(count):
        nonlocal following
        xids = []
        for _ in range(count):
            xids.append(following & 0xFFFF_FFFF)
            following += 4 if xids[-1] == 0xFFFF_FFFF else 1
        return xids

    for _ in range(300):
        xids = assign(rng.choice([1, 1, 3, 90]))
        match rng.choice(["commit", "page", "page", "page", "online", "shutdown"]):
            case "commit":
                main = struct.pack(f"<qII{len(xids) - 1}I", 1, 2, len(xids) - 1, *xids[1:])
                end = wal.add(1, COMMIT | HAS_INFO, main, xid=xids[0])
            case "page":
                wal.touch(20000, 0, xid=xids[-1])
                end = wal.touch(20000, 0, xid=xids[0])
            case kind:
                end = wal.add(0, ONLINE if kind == "online" else SHUTDOWN, checkpoint(next_full_xid=following))
        expected[end] = following
        if rng.random() < 0.05:
            await ingest.ingest(wal.batch())
    await ingest.ingest(wal.batch())
    for end, used in expected.items():
        assert (await counters(timeline, end)).next_full_xid == used


async def test_the_next_xid_skips_the_special_ones_in_bulk():
    timeline, wal = empty_timeline(), Wal()
    wal.add(0, SHUTDOWN, checkpoint(next_full_xid=0xFFFF_FFFE))
    ends = [wal.touch(20000, 0, xid=xid) for xid in (0xFFFF_FFFE, 0xFFFF_FFFF, 3, 0xFFFF_FFFF, 4)]
    await ingest_all(timeline, wal)
    assert [(await counters(timeline, end)).next_full_xid - (1 << 32) for end in ends] == [-1, 3, 4, 4, 5]


async def members_page(timeline, number, lsn):
    return await timeline.get(*keys.slru_page(keys.MULTIXACT_MEMBERS, number), lsn)


def member_xids(page, first, count):
    return [struct.unpack_from("<I", page, n // 4 * 20 + 4 + n % 4 * 4)[0] for n in range(first, first + count)]


async def test_multixact_members_wrap_around():
    timeline, wal = empty_timeline(), Wal()
    wal.add(0, SHUTDOWN, checkpoint(next_multi_offset=0xFFFF_FFFF))
    end = wal.add(6, 0x20, struct.pack("<IIi6I", 1, 0xFFFF_FFFF, 3, 1030, 0, 1031, 1, 1032, 5))
    await ingest_all(timeline, wal)
    assert member_xids(await members_page(timeline, LAST_MEMBERS_PAGE, end), 1035, 3) == [1030, 0, 0]
    first = await members_page(timeline, 0, end)
    assert (member_xids(first, 0, 3), first[:2]) == ([1031, 1032, 0], bytes([1, 5]))
    assert (await counters(timeline, end)).next_multi_offset == 2


def test_members_that_were_stored_behind_the_last_offset_are_repaired():
    last = apply(ZERO_PAGE, multixact_members_create(0xFFFF_FFFF, [(1030, 0), (1031, 1), (1032, 5)]), 0, 0)
    first = apply(ZERO_PAGE, multixact_members_create(2, [(1040, 1)]), 0, 0)
    repaired = with_wrapped_members(first + ZERO_PAGE, last)
    assert (member_xids(repaired, 0, 4), repaired[:3], len(repaired)) == ([1031, 1032, 1040, 0], bytes([1, 5, 1]), 2 * 8192)


@pytest.mark.parametrize(
    ("segments", "next_multi", "oldest", "kept"),
    [
        ([0, 1, 2], 2 * 65536 + 9, 2 * 65536 + 1, [2]),
        ([0, 1, 2], 2 * 65536, 2 * 65536, [1, 2]),  # Postgres keeps the page of the multixact before the oldest
        ([65534, 65535, 0], 9, 1, [0, 65535]),
        ([65534, 65535, 0], 9, 5, [0]),
    ],
)
async def test_multixact_offsets_are_truncated(segments, next_multi, oldest, kept):
    timeline, wal = empty_timeline(), Wal()
    for segment in segments:
        wal.add(6, 0x00, struct.pack("<i", 32 * segment))
    wal.add(0, SHUTDOWN, checkpoint(next_multi=next_multi))
    end = wal.add(6, 0x30, struct.pack("<5I", 5, 1, oldest, 0, 0))
    await ingest_all(timeline, wal)
    assert [number for number, _ in await slru.list_segments(timeline, keys.MULTIXACT_OFFSETS, end)] == kept


async def test_a_commit_and_the_truncation_of_its_segment_in_one_batch():
    timeline, wal = empty_timeline(), Wal()
    wal.add(1, COMMIT, struct.pack("<q", 1), xid=1024)
    await ingest_all(timeline, wal)
    committed = wal.add(1, COMMIT, struct.pack("<q", 2), xid=1025)
    wal.add(3, 0x00, struct.pack("<i", 32))
    wal.touch(20000, 0, xid=XIDS_PER_SEGMENT)
    end = wal.add(3, 0x10, struct.pack("<iII", 32, XIDS_PER_SEGMENT, 5))
    await ingest_all(timeline, wal)
    assert (await timeline.get(*keys.slru_page(keys.CLOG, 0), committed))[256] == 0b0101
    assert await slru.list_segments(timeline, keys.CLOG, end) == [(1, 1)]


async def test_only_an_explicit_advance_moves_a_replication_origin_back():
    timeline, wal = empty_timeline(), Wal()

    def commit(remote_lsn, xid):
        return wal.add(1, COMMIT | HAS_INFO, struct.pack("<qIQq", 1, 32, remote_lsn, 0), xid=xid, origin=7)

    ends = [commit(0x500, 1030)]
    await ingest_all(timeline, wal)
    ends += [commit(0x400, 1031), wal.add(1, PREPARE, state_file(1032, origin_lsn=0x300), xid=1032, origin=7)]
    ends += [wal.add(19, 0x00, struct.pack("<QH?", 0x100, 7, True)), commit(0x200, 1033)]
    await ingest_all(timeline, wal)
    found = [int.from_bytes(await timeline.get(*keys.replication_origin(7), end), "big") for end in ends]
    assert found == [0x500, 0x500, 0x500, 0x100, 0x200]


async def test_a_copied_database_replaces_what_had_its_oid():
    timeline, wal = empty_timeline(), Wal()
    wal.touch(20000, 0)
    wal.add(10, 0, refs=[(1663, 6, 30000, 0, 0, 0)])
    end = wal.add(4, 0x00, struct.pack("<IIII", 6, 1663, 5, 1663))
    await ingest_all(timeline, wal)
    assert await Relations(timeline).relation_sizes(end, 1663, 6) == {keys.RelTag(1663, 6, 20000, 0): 1}


def clog_segment(pages, *xids):
    content = bytearray(pages * 8192)
    for xid in xids:
        content[xid % XIDS_PER_SEGMENT // 4] |= 1 << 2 * (xid % 4)
    return bytes(content)


@pytest.mark.parametrize(
    ("stored", "segments", "safe"),
    [
        (1024, {0: clog_segment(1, 1000, 1023)}, 1024),
        (1024, {0: clog_segment(1, 1000, 1055)}, 1056),
        (1024, {0: clog_segment(32), 1: clog_segment(2, XIDS_PER_SEGMENT + 40000)}, XIDS_PER_SEGMENT + 40001),
        (1024, {0: clog_segment(1), 4095: clog_segment(32, 0xFFFF_FFFF)}, 1024),  # of the epoch before
        (0xFFFF_FC00, {0: clog_segment(1, 9), 4095: clog_segment(32, 0xFFFF_FFFF)}, 1 << 32 | 10),
        (0xFFFF_FC00, {4095: clog_segment(32, 0xFFFF_FFFF)}, 1 << 32 | 3),
        (XIDS_PER_SEGMENT, {0: clog_segment(32, XIDS_PER_SEGMENT - 1)}, XIDS_PER_SEGMENT),
    ],
)
def test_a_stored_next_xid_is_raised_above_every_xid_with_a_status(stored, segments, safe):
    used = UsedXids()
    for number, content in segments.items():
        used.note(number, content)
    assert used.first_unused(stored) == safe
