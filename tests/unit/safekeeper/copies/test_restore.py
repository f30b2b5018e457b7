"""Object storage gives a lost timeline back: all of it, nothing else, and in a form that no old leader can touch."""

from pathlib import Path

import pytest

from neon_services.consensus.acceptor import AcceptorState
from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import INVALID_LSN, Lsn, segment_file_name
from neon_services.protocols.safekeeper_messages import NO_MEMBERSHIP, ProposerElected, TermLsn, VoteRequest
from neon_services.safekeeper.copies.restore import NothingToRestore, RestoreRefused, restore, restore_survivor
from neon_services.safekeeper.offload.partial_backup import partial_name
from neon_services.safekeeper.offload.wal_backup import upload_segment
from neon_services.safekeeper.timeline import Timeline
from neon_services.safekeeper.timelines import TimelineAwaited, Timelines
from tests.support.wal_oracle import OracleDecoder
from tests.unit.safekeeper.offload.support import SEGMENT, START, World, back_up_partial, new_host, wal_of
from tests.unit.safekeeper.timeline_support import TTID
from tests.unit.safekeeper.walmaker import PG_VERSION, SYSTEM_ID, WalMaker

#: No term that computes count up to.
LONG_AGO = 1_000_000_000


async def offload(world: World, *, partial: bool = True) -> None:
    for segment in range(START // SEGMENT, world.wal.end // SEGMENT):
        await upload_segment(world.timeline, segment)
    if partial:
        await back_up_partial(world.timeline)


async def go_on(timeline: Timeline, wal: WalMaker, term: int) -> None:
    """A new leader continues the log, and its segments can be sent."""
    world = object.__new__(World)
    world.timeline, world.wal = timeline, wal
    world.lead(term)
    world.append(wal.end)
    assert timeline.acceptor.commit_lsn == wal.end
    for segment in range(timeline.acceptor.backup_lsn // SEGMENT, wal.end // SEGMENT):
        await upload_segment(timeline, segment)


@pytest.mark.parametrize("segments", [0, 4])
@pytest.mark.parametrize("pageserver", [START, None])
async def test_everything_comes_back(tmp_path: Path, segments: int, pageserver: Lsn | None) -> None:
    world = World(tmp_path, segments)
    if not segments:
        world.wal.records(20)
        world.append(world.wal.end)
    end = world.wal.end
    await offload(world)
    before = world.bucket.objects()
    timelines = new_host(world)
    assert await restore(timelines, TTID, NO_MEMBERSHIP, pageserver or end, sync=False) == end
    timeline = timelines.get(TTID)
    acceptor = timeline.acceptor
    assert acceptor.commit_lsn == acceptor.flush_lsn == end
    assert acceptor.term == acceptor.last_log_term > LONG_AGO
    assert (acceptor.state.system_id, acceptor.state.pg_version) == (SYSTEM_ID, PG_VERSION // 10000 * 10000)
    assert acceptor.state.timeline_start_lsn == START
    assert await wal_of(timeline, START, end) == world.wal.slice(START, end)
    await go_on(timeline, world.wal.until(end + 2 * SEGMENT, 60_000), acceptor.term + 1)
    assert before.items() <= world.bucket.objects().items(), "no object has changed"
    assert await restore(timelines, TTID, NO_MEMBERSHIP, START, sync=False) == world.wal.end, "what is here stays"


async def test_a_record_that_is_cut_by_the_last_full_segment_is_declared_void(tmp_path: Path) -> None:
    world = World(tmp_path)
    await offload(world, partial=False)
    before = world.bucket.objects()
    timelines = new_host(world)
    end = await restore(timelines, TTID, NO_MEMBERSHIP, START, sync=False)
    full = world.wal.end // SEGMENT * SEGMENT
    assert full < end < full + 100
    timeline = timelines.get(TTID)
    wal = WalMaker(end, SEGMENT, seed=2).until(end + 2 * SEGMENT, 60_000)
    await go_on(timeline, wal, timeline.acceptor.term + 1)
    assert before.items() <= world.bucket.objects().items()
    # whoever follows the log, as a pageserver does, finds every whole record before, and every one behind
    decoder = OracleDecoder(START, PG_VERSION // 10000, segment_size=SEGMENT)
    records = decoder.feed(await wal_of(timeline, START, wal.end)).records
    kept = [lsn for lsn in world.wal.record_ends if lsn <= full]
    assert [int(lsn) for lsn in records["end_lsn"]] == [*kept, end, *wal.record_ends]
    raw = await wal_of(timeline, full + 40, end)
    assert int.from_bytes(raw[8:16], "little") == int(records["start_lsn"][len(kept) - 1]), "xl_prev, as Postgres checks it"


async def test_a_pageserver_that_is_further_is_followed(tmp_path: Path) -> None:
    world = World(tmp_path)
    await offload(world, partial=False)
    timelines = new_host(world)
    ahead = world.wal.end
    assert await restore(timelines, TTID, NO_MEMBERSHIP, ahead, sync=False) == ahead
    timeline = timelines.get(TTID)
    assert timeline.acceptor.term > LONG_AGO
    await go_on(timeline, world.wal.until(ahead + 2 * SEGMENT, 60_000), timeline.acceptor.term + 1)
    # and all is lost once more: the WAL has a gap now, which the pageserver is behind
    assert await restore(new_host(world, "newer"), TTID, NO_MEMBERSHIP, ahead, sync=False) > ahead + SEGMENT


async def test_of_two_histories_the_newer_one_is_taken(tmp_path: Path) -> None:
    """A member that was left behind had written more in an older term."""
    world = World(tmp_path)
    size = len(world.wal.data)
    committed = world.wal.end
    stray = WalMaker(START, SEGMENT).until(START + 4 * SEGMENT, 60_000)
    assert stray.data == world.wal.data
    stray.seed, stray._random = 2, world.wal._random.__class__(2)
    stray.records(50)
    await offload(world, partial=False)
    begin = committed // SEGMENT * SEGMENT
    name = partial_name(segment_file_name(begin // SEGMENT, SEGMENT), 1, stray.end, committed, 7)
    await world.bucket.put(f"{TTID.tenant_id}/{TTID.timeline_id}/{name}", stray.slice(begin, stray.end))
    world.lead(2)
    world.wal.records(5)
    world.append(world.wal.end)
    assert world.wal.end < stray.end and len(world.wal.data) > size
    await back_up_partial(world.timeline)
    timelines = new_host(world)
    assert await restore(timelines, TTID, NO_MEMBERSHIP, committed, sync=False) == world.wal.end
    assert await wal_of(timelines.get(TTID), committed, world.wal.end) == world.wal.slice(committed, world.wal.end)


async def test_no_leader_of_the_lost_members_goes_on(tmp_path: Path) -> None:
    world = World(tmp_path)
    await offload(world)
    old = world.timeline.acceptor.state.term_history
    timelines = new_host(world)
    end = await restore(timelines, TTID, NO_MEMBERSHIP, START, sync=False)
    timeline = timelines.get(TTID)
    world.leader.timeline = timeline
    world.leader.connection.greeted = True
    (refusal,) = timeline.run(timeline.acceptor.vote_request(world.leader.connection, VoteRequest(0, 1000)))
    assert not refusal.vote_given
    elected = ProposerElected(0, 1 << 40, START, (*old, TermLsn(1 << 40, START)))
    with pytest.raises(Exception, match="below commit_lsn"):
        timeline.run(timeline.acceptor.elected(world.leader.connection, elected))
    assert timeline.acceptor.flush_lsn == end


async def test_what_cannot_be_continued_is_refused(tmp_path: Path) -> None:
    world = World(tmp_path)
    timelines = new_host(world)
    with pytest.raises(NothingToRestore):
        await restore(timelines, TTID, NO_MEMBERSHIP, START, sync=False)
    await offload(world)
    (path,) = world.bucket.root.rglob(segment_file_name(3, SEGMENT))
    good = path.read_bytes()
    path.unlink()
    with pytest.raises(RestoreRefused, match=f"{path.name} is missing"):
        await restore(timelines, TTID, NO_MEMBERSHIP, START, sync=False)
    path.write_bytes(good)
    (path,) = world.bucket.root.rglob(segment_file_name(4, SEGMENT))
    path.write_bytes(path.read_bytes()[: SEGMENT // 2] + bytes(SEGMENT // 2))
    with pytest.raises(CorruptionError, match=f"{path.name} is not WAL"):
        await restore(timelines, TTID, NO_MEMBERSHIP, START, sync=False)
    assert timelines.find(TTID) is None
    assert not list((tmp_path / "new").rglob("safekeeper.control"))


async def test_a_timeline_with_wal_in_the_bucket_is_not_new(tmp_path: Path) -> None:
    world = World(tmp_path)
    timelines = new_host(world)
    await timelines.look_for_history(TTID, INVALID_LSN, SEGMENT)
    assert timelines.create(TTID, AcceptorState()).ttid == TTID
    timelines = new_host(world, "newer")
    await offload(world)
    for start in (INVALID_LSN, START, Lsn(world.wal.end - 8)):
        await timelines.look_for_history(TTID, start, SEGMENT)
        with pytest.raises(TimelineAwaited, match="is not new"):
            timelines.create(TTID, AcceptorState())
    await timelines.look_for_history(TTID, world.wal.end, SEGMENT)
    assert timelines.create(TTID, AcceptorState()).ttid == TTID


def cut_at(world: World, name: str, end: int, term: int = 1, *, wal: WalMaker | None = None) -> Timelines:
    """Another member, which has only so much of the log, and does not know how much of it is committed."""
    timelines = new_host(world, name)
    member = object.__new__(World)
    member.wal = wal or world.wal
    state = AcceptorState.create(
        NO_MEMBERSHIP, pg_version=PG_VERSION, system_id=SYSTEM_ID, wal_seg_size=SEGMENT, start_lsn=START
    )
    member.timeline = timelines.create(TTID, state)
    member.lead(term)
    while member.timeline.store.write_lsn < end:
        member.leader.append(member.wal, min(end, member.timeline.store.write_lsn + 100_000), START)
    assert member.timeline.acceptor.commit_lsn == START
    return timelines


@pytest.mark.parametrize("records", [1, 100])
@pytest.mark.parametrize("partial", [True, False])
async def test_a_survivor_that_lagged_gets_what_the_bucket_has(tmp_path: Path, records: int, partial: bool) -> None:
    world = World(tmp_path)
    lagged = world.wal.record_ends[-1 - records]
    await offload(world, partial=partial)
    full = world.wal.end // SEGMENT * SEGMENT
    timelines = cut_at(world, "survivor", lagged)
    promised = timelines.get(TTID).run(timelines.get(TTID).acceptor.term_bump(1 << 40))[1]
    replaced = await restore_survivor(timelines, TTID, NO_MEMBERSHIP, START, sync=False)
    assert replaced == (partial or full > lagged)
    acceptor = timelines.get(TTID).acceptor
    assert acceptor.flush_lsn >= (world.wal.end if partial else max(full, lagged))
    if replaced:
        assert acceptor.commit_lsn == acceptor.flush_lsn and acceptor.last_log_term == acceptor.term > promised
        assert await wal_of(timelines.get(TTID), START, lagged) == world.wal.slice(START, lagged)
    assert not await restore_survivor(timelines, TTID, NO_MEMBERSHIP, START, sync=False), "again it finds the same"
    again = Timelines(tmp_path / "survivor", 2, sync=False)
    again.load()
    assert again.get(TTID).acceptor.flush_lsn == acceptor.flush_lsn


async def test_a_survivor_that_has_everything_stays(tmp_path: Path) -> None:
    world = World(tmp_path)
    await offload(world)
    world.wal.records(3)
    timelines = cut_at(world, "survivor", world.wal.end)
    before = timelines.get(TTID)
    assert not await restore_survivor(timelines, TTID, NO_MEMBERSHIP, world.wal.end, sync=False)
    assert timelines.get(TTID) is before and not before.cancelled


async def test_a_survivor_gives_way_to_a_pageserver_that_is_further(tmp_path: Path) -> None:
    """Also when the bucket has no WAL at all."""
    world = World(tmp_path)
    timelines = cut_at(world, "survivor", world.wal.record_ends[5])
    assert await restore_survivor(timelines, TTID, NO_MEMBERSHIP, world.wal.end, sync=False)
    acceptor = timelines.get(TTID).acceptor
    assert acceptor.flush_lsn == acceptor.commit_lsn == world.wal.end
    assert (acceptor.state.system_id, acceptor.state.wal_seg_size) == (SYSTEM_ID, SEGMENT)


@pytest.mark.parametrize("partial", [True, False])
async def test_a_survivor_that_wrote_more_in_vain_gives_way(tmp_path: Path, partial: bool) -> None:
    """Its leader had lost the others, which went on with a newer one."""
    world = World(tmp_path)
    stray = WalMaker(START, SEGMENT, seed=2).until(world.wal.end + SEGMENT, 60_000)
    world.lead(3)
    world.wal.records(5)
    world.append(world.wal.end)
    await offload(world, partial=partial)
    timelines = cut_at(world, "survivor", stray.end, term=2, wal=stray)
    assert await restore_survivor(timelines, TTID, NO_MEMBERSHIP, START, sync=False)
    kept = world.wal.end if partial else world.wal.end // SEGMENT * SEGMENT
    assert await wal_of(timelines.get(TTID), START, kept) == world.wal.slice(START, kept)


async def test_a_survivor_that_wrote_more_in_vain_gives_way_to_the_pageserver(tmp_path: Path) -> None:
    """What the others committed meanwhile is shorter, and in no object yet."""
    world = World(tmp_path)
    await offload(world, partial=False)
    stray = WalMaker(START, SEGMENT, seed=2, data=world.wal.data[:], record_ends=world.wal.record_ends[:]).records(200)
    world.lead(3)
    world.wal.records(50)
    assert world.wal.end < stray.end and world.wal.end not in stray.record_ends
    timelines = cut_at(world, "survivor", stray.end, term=2, wal=stray)
    assert not await restore_survivor(timelines, TTID, NO_MEMBERSHIP, stray.record_ends[-20], sync=False), "that is its own"
    assert await restore_survivor(timelines, TTID, NO_MEMBERSHIP, world.wal.end, sync=False)
    assert timelines.get(TTID).acceptor.flush_lsn == world.wal.end


async def test_a_survivor_that_is_written_meanwhile_stays(tmp_path: Path) -> None:
    world = World(tmp_path)
    await offload(world)
    timelines = cut_at(world, "survivor", world.wal.record_ends[5])
    timeline = timelines.get(TTID)

    def vote(operation: str, key: str) -> None:
        if key.endswith(".partial"):
            timeline.run(timeline.acceptor.term_bump())

    world.bucket.before = vote
    with pytest.raises(RestoreRefused, match="try again"):
        await restore_survivor(timelines, TTID, NO_MEMBERSHIP, START, sync=False)
    assert timelines.get(TTID) is timeline and not timeline.cancelled
