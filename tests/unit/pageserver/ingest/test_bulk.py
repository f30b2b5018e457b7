"""What ingest applies in bulk is, at every record, what the records give when they are parsed and applied one by one."""

import random
import struct
from collections import defaultdict

import numpy as np
import pytest

from neon_services.ground.errors import CorruptionError
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.open_transactions import read_open_transactions
from neon_services.pageserver.ingest.slru_tips import SlruTip
from neon_services.pageserver.ingest.sorted_batch import SortedBatch
from neon_services.pageserver.ingest.wal_ingest import WalIngest
from neon_services.pageserver.layers.native_records import ZERO_PAGE, apply
from neon_services.pageserver.layers.values import NATIVE
from neon_services.protocols import interpreted_metadata as md
from neon_services.wal.control_data import CheckPoint
from neon_services.wal.meaning import CommitTsZeroPage, meaning_of
from neon_services.wal.raw_record import Record
from neon_services.wal.record_kinds import (
    COMMIT_TS,
    DBASE,
    LOGICAL_MESSAGE,
    MULTIXACT,
    REPLORIGIN,
    SMGR,
    STANDBY,
    XACT,
    XLOG,
)
from simulation.page_search import search_timeline
from tests.support import functional_records as one
from tests.unit.pageserver.ingest.wal_builder import (
    ABORT,
    ABORT_PREPARED,
    COMMIT,
    COMMIT_PREPARED,
    HAS_INFO,
    PREPARE,
    SHUTDOWN,
    Wal,
    checkpoint,
    empty_timeline,
    ingest_all,
    settings,
    state_file,
    xact_main,
)

MASK = 0xFFFF_FFFF
#: The first xid, multixact and member offset. Each is shortly before the end of a page, or before it wraps around.
STARTS = [(32000, 2030, 1500), (MASK - 700, MASK - 20, MASK - 500)]


def counted(items, layout="I"):
    return struct.pack("<I", len(items)) + b"".join(struct.pack("<" + layout, *np.atleast_1d(item)) for item in items)


def end_record(rng, major, *, commits, subxids=(), relations=(), prepared=0, origin=0):
    """The info and main data of a commit or abort, with a random choice of the parts that ingest skips."""
    parts = {
        1: rng.choice([b"", struct.pack("<II", 5, 1663)]),
        2: counted(subxids) if subxids else b"",
        4: counted(relations, "III") if relations else b"",
        256: rng.choice([b"", struct.pack("<I", 2) + b"\xff" * (32 if major >= 18 else 24)]),
        8: rng.choice([b"", struct.pack("<I", 3) + b"\xff" * 48]) if commits else b"",
        16: struct.pack("<I", prepared) if prepared else b"",
        128: rng.choice([b"", b"a gid\0"]) if prepared else b"",
        32: struct.pack("<Qq", rng.randrange(1, 999), rng.choice([0, rng.randrange(999)])) if origin else b"",
    }
    xinfo, time = sum(flag for flag, part in parts.items() if part), struct.pack("<q", rng.randrange(1, 9999))
    info = [[ABORT, COMMIT], [ABORT_PREPARED, COMMIT_PREPARED]][bool(prepared)][commits]
    return (info | HAS_INFO, time + struct.pack("<I", xinfo) + b"".join(parts.values())) if xinfo else (info, time)


def multixact_layout(major):
    """How a record begins, how many offsets a page has, and after which one they wrap around."""
    return ("<I4xQ", 1024, 2**64 - 1) if major >= 19 else ("<II", 2048, MASK)


def write_history(wal, seed, major, start):
    """Write a random history of several sessions, and yield after each step."""
    rng, (xid, multi, offset), running, prepared = random.Random(seed), start, {}, set()
    wal.add(XLOG, SHUTDOWN, checkpoint(major, next_full_xid=xid, next_multi=multi, next_multi_offset=offset))
    wal.add(XLOG, 0x60, settings(track_commit_timestamp=True))
    wal.add(DBASE, 0x10, struct.pack("<II", 5, 1663))
    page_number = "<q" if major >= 17 else "<i"
    multixact_head, per_page, offset_mask = multixact_layout(major)

    def assign():
        nonlocal xid
        assigned, xid = xid, max(xid + 1 & MASK, 3)
        if assigned % 819 == 0:
            wal.add(COMMIT_TS, 0x00, struct.pack(page_number, assigned // 819))
        return assigned

    for _ in range(250):
        while len(running) < 4:
            running[assign()] = []
        top, rel, origin = rng.choice(list(running)), rng.randrange(20000, 20004), rng.choice([0, 0, 7, 8])
        match "end" if top in prepared else rng.choice(["end", "end", "sub", "multi", "lock", "page", "prepare", "other"]):
            case "end":
                relations = rng.choice([[], [], [(1663, 5, rel)]])
                parts = {"subxids": running.pop(top), "relations": relations, "prepared": top * (top in prepared)}
                info, main = end_record(rng, major, commits=rng.random() < 0.7, origin=origin, **parts)
                wal.add(XACT, info, main, xid=0 if top in prepared else top, origin=origin)
            case "sub":
                running[top] += (subxids := [assign() for _ in range(rng.choice([1, 2, 64, 200]))])
                if len(subxids) == 64:
                    wal.add(XACT, 0x50, struct.pack("<I", top) + counted(subxids), xid=subxids[-1])
            case "multi":
                members = [(rng.choice(running[top] or [top]), rng.randrange(6)) for _ in range(rng.choice([2, 3, 90]))]
                wal.add(MULTIXACT, 0x20, struct.pack(multixact_head, multi, offset) + counted(members, "II"), xid=top)
                multi, offset = max(multi + 1 & MASK, 1), max(offset + len(members) & offset_mask, 1)
                if multi % per_page == 0:
                    wal.add(MULTIXACT, 0x00, struct.pack(page_number, multi // per_page))
            case "lock":
                locks = [(top, 5, rng.randrange(1, 200)) for _ in range(rng.choice([1, 1, 90]))]
                wal.add(STANDBY, 0x00, counted(locks, "III"), xid=top)
            case "page":
                if rng.random() < 0.3:
                    wal.add(SMGR, 0x10, struct.pack("<IIIi", 1663, 5, rel, 0))
                wal.touch(rel, rng.randrange(3), init=rng.random() < 0.5, xid=top)
                if rng.random() < 0.3:
                    wal.add(SMGR, 0x20, struct.pack("<5I", rng.randrange(2), 1663, 5, rel, 7), xid=top)
            case "prepare":
                prepared.add(top)
                wal.add(XACT, PREPARE, state_file(top, running[top], rng.randrange(999)), xid=top, origin=origin)
            case _:
                others = [(XLOG, 0x30, struct.pack("<I", rel)), (REPLORIGIN, 0x00, struct.pack("<QH?", 1, 7, True))]
                wal.add(*rng.choice([*others, (LOGICAL_MESSAGE, 0x00, struct.pack("<IIQQ", 5, 0, 0, 0))]), xid=top)
        yield


def functional_records(meaning, major):
    """Yield the SLRU, page and functional record of each change that one WAL record makes."""

    def by_page(ids, per_page):
        pages = defaultdict(list)
        for place, number in enumerate(ids):
            pages[number // per_page].append(place)
        return pages.items()

    if isinstance(meaning, md.XactEnd):
        xids, commits = [meaning.xid, *meaning.subxacts], isinstance(meaning, md.Commit | md.CommitPrepared)
        for page, places in by_page(xids, 32768):
            here = [xids[place] for place in places]
            yield keys.CLOG, page, one.clog_set_committed(here, meaning.time_us) if commits else one.clog_set_aborted(here)
        for page, places in by_page(xids, 819) if commits else ():
            time_us = meaning.origin_time_us or meaning.time_us
            yield keys.COMMIT_TS, page, one.commit_ts_set([xids[place] for place in places], time_us, meaning.origin_id)
    elif isinstance(meaning, md.MultiXactCreate):
        _, per_page, mask = multixact_layout(major)
        multi, offsets = meaning.multixact, [meaning.offset + place & mask for place in range(len(meaning.members))]
        following, end = multi + 1 & MASK or 1, offsets[-1] + 1 & mask or 1
        if major >= 19:
            ids, values = [multi, following], [meaning.offset, end]
            for page, places in by_page(ids, per_page):
                record = struct.pack(f">II{len(places)}Q", 9, ids[places[0]], *(values[place] for place in places))
                yield keys.MULTIXACT_OFFSETS, page, record
        elif multi // 2048 == following // 2048:
            yield keys.MULTIXACT_OFFSETS, multi // 2048, one.multixact_offsets_set(multi, meaning.offset, end)
        else:
            yield keys.MULTIXACT_OFFSETS, multi // 2048, one.multixact_offset_create(multi, meaning.offset)
            yield keys.MULTIXACT_OFFSETS, following // 2048, one.multixact_offset_create(following, end)
        for page, places in by_page(offsets, 1636):
            members = [meaning.members[place] for place in places]
            first = offsets[places[0]] % 1636 if major >= 19 else offsets[places[0]]
            yield keys.MULTIXACT_MEMBERS, page, one.multixact_members_create(first, members)


async def ingested(seed, major, start, cut_chance):
    """Return a timeline with the history, all rows that it was given, and the records."""
    rng, timeline, wal, rows, records = random.Random(seed), empty_timeline(major), Wal(), [], []
    ingest, take = WalIngest(timeline), timeline.ingest

    def note(batch, *lsns):
        data = bytes(batch.data) + batch.tail
        columns = (batch.key_hi, batch.key_lo, batch.lsn, batch.kind, batch.offset, batch.length)
        for hi, lo, lsn, kind, at, size in zip(*(column.tolist() for column in columns), strict=True):
            rows.append(((hi, lo), lsn, kind, data[at : at + size]))
        take(batch, *lsns)

    async def hand_over():
        batch = wal.batch()
        records.extend(Record.each(batch, range(len(batch.records)), major))
        await ingest.ingest(batch)

    timeline.ingest = note
    for _ in write_history(wal, seed, major, start):
        if rng.random() < cut_chance:
            await hand_over()
            ingest = rng.choice([ingest, ingest, WalIngest(timeline)])
    await hand_over()
    return timeline, rows, records


async def values(timeline, halves, lsn):
    found = await timeline.get_many([hi for hi, _ in halves], [lo for _, lo in halves], lsn)
    return {key: value if isinstance(value, bytes) else type(value) for key, value in zip(halves, found, strict=True)}


@pytest.mark.parametrize(("seed", "major", "start"), [(1, 15, STARTS[0]), (2, 18, STARTS[1]), (5, 19, STARTS[1])])
async def test_slrus_have_the_records_and_pages_of_one_record_after_another(seed, major, start, monkeypatch):
    monkeypatch.setattr(SlruTip, "image_interval", 20)
    timeline, rows, records = await ingested(seed, major, start, 0.05)
    pages, expected = {}, []
    for record in records:
        match meaning := meaning_of(record):
            case CommitTsZeroPage():
                pages[keys.slru_page(keys.COMMIT_TS, meaning.page)] = ZERO_PAGE
            case md.MultiXactZeroPage():
                pages[keys.slru_block(meaning.kind, meaning.segment, meaning.page)] = ZERO_PAGE
            case md.MultiXactCreate():
                counters = CheckPoint.parse(await timeline.get(*keys.CHECKPOINT, record.end_lsn))
                assert counters.next_multi == (meaning.multixact + 1 & MASK or 1)
                assert counters.next_multi_offset == meaning.offset + len(meaning.members) & multixact_layout(major)[2]
                assert all((counters.next_full_xid - 1 - xid) & MASK < 1 << 31 for xid, _ in meaning.members)
        for kind, page, value in functional_records(meaning, major):
            key = keys.slru_page(kind, page)
            pages[key] = apply(pages.get(key, ZERO_PAGE), value, record.end_lsn, 0)
            expected.append((key, record.end_lsn, NATIVE, value))
        assert await values(timeline, list(pages), record.end_lsn) == pages
    assert sorted(row for row in rows if row[2] == NATIVE) == sorted(expected)
    assert {hi >> 40 & 0xFFFF for hi, _ in pages} == {0, 1, 2, 3} and len(pages) > 8


@pytest.mark.parametrize(("seed", "major", "start"), [(3, 15, STARTS[1]), (4, 17, STARTS[0]), (6, 19, STARTS[1])])
async def test_no_value_depends_on_where_the_batches_end(seed, major, start):
    (whole, rows, records), (pieces, more_rows, _) = [await ingested(seed, major, start, chance) for chance in (0, 1)]
    hi, first_slot = keys.open_transaction_slot(0)
    written = {row[0] for row in rows + more_rows} - {keys.OPEN_TRANSACTIONS}
    halves = sorted(key for key in written if key[0] != hi or key[1] < first_slot)
    for record in records:
        assert await values(whole, halves, record.end_lsn) == await values(pieces, halves, record.end_lsn)
        ours, theirs = [(await read_open_transactions(timeline, record.end_lsn)).entries for timeline in (whole, pieces)]
        assert sorted(ours.tolist()) == sorted(theirs.tolist())


def test_what_a_backend_writes_in_microseconds_is_not_looked_at_one_by_one():
    rng, wal = random.Random(0), Wal()
    for xid in range(2000, 2100, 2):
        wal.add(STANDBY, 0x00, counted([(xid, 5, 9)], "III"), xid=xid)
        wal.add(MULTIXACT, 0x20, struct.pack("<II", xid, xid) + counted([(xid, 0)], "II"), xid=xid)
        wal.add(LOGICAL_MESSAGE, 0x00, struct.pack("<IIQQ", 5, 0, 0, 0))
        wal.add(XACT, 0x50, struct.pack("<I", xid) + counted([xid + 1]), xid=xid + 1)
        wal.add(XACT, 0x60, counted([]), xid=xid)
        wal.add(STANDBY, 0x20, bytes(16))
        wal.add(XACT, *end_record(rng, 15, commits=xid % 4 == 0, subxids=[xid + 1], origin=7), xid=xid, origin=7)
    assert not len(SortedBatch(wal.batch(), 15).special)


async def test_full_pages_of_multixacts_are_read_without_their_records():
    timeline, wal = empty_timeline(), Wal()
    for multi in range(1, 2100):
        wal.add(MULTIXACT, 0x20, struct.pack("<II", multi, 2 * multi) + counted([(1030, 0), (1031, 0)], "II"))
    await ingest_all(timeline, wal)
    for kind in (keys.MULTIXACT_OFFSETS, keys.MULTIXACT_MEMBERS):
        search = await search_timeline(timeline, *keys.slru_pages(kind, np.array([0])), wal.lsn)
        assert len((await search.histories())[0].kinds) == 1


@pytest.mark.parametrize(
    ("rmid", "info", "main"),
    [
        (XACT, COMMIT | HAS_INFO, xact_main(15).replace(b"a gid\0", b"")),
        (XACT, 0x50, struct.pack("<I", 1030) + counted([1031, 1032])),
        (MULTIXACT, 0x20, struct.pack("<II", 1, 1) + counted([(1030, 0), (1031, 0)], "II")),
        (STANDBY, 0x00, counted([(1030, 5, 9)], "III")),
    ],
)
def test_a_record_that_is_cut_off_is_refused(rmid, info, main):
    for length in range(len(main)):
        wal = Wal()
        wal.add(rmid, info, main[:length], xid=1030)
        wal.add(XLOG, 0x20, bytes(200))  # what a read behind the end would find
        with pytest.raises(CorruptionError, match="too short"):
            SortedBatch(wal.batch(), 15)
