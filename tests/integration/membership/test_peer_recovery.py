"""Peer recovery between real safekeepers, without a compute, under a membership generation."""

import asyncio
from collections.abc import Iterator

import pytest

from neon_services.ground.lsn import format_lsn
from neon_services.protocols import broker_messages as bm
from neon_services.protocols.broker_client import BrokerClient
from neon_services.protocols.safekeeper_messages import MembershipConfiguration
from neon_services.safekeeper.copies.peer_recovery import MAX_AT_ONCE
from tests.support.cluster import http
from tests.support.membership_support import SEGMENT, START, create, members, proposer
from tests.support.safekeeper_support import Fleet, Node, new_ttid, running_fleet, until
from tests.unit.safekeeper.walmaker import WalMaker

pytestmark = [pytest.mark.long, pytest.mark.cluster]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with running_fleet(tmp_path_factory.mktemp("recovery"), 3) as fleet:
        yield fleet


@pytest.mark.parametrize("new", [False, True], ids=["with a tail of its own", "that never heard of it"])
async def test_a_lagging_member_catches_up_without_a_compute(fleet: Fleet, new: bool) -> None:
    ttid, lagging = new_ttid(), fleet.nodes[2]
    mconf = MembershipConfiguration(4, members(*fleet.nodes))
    create(ttid, mconf, fleet.nodes)
    wal = WalMaker(START, SEGMENT).records(100)
    if not new:
        first = proposer(ttid, wal, mconf)
        await first.elect(fleet.nodes)
        common = wal.record_ends[50]
        await first.stream(common)
        first.send(first.members[2], wal.end)
        while first.members[2].flushed < wal.end:
            await first.answer(first.members[2])
        first.leave()
        assert lagging.lsn(ttid, "flush_lsn") == wal.end
        wal = WalMaker(START, SEGMENT, seed=9, data=wal.data[: common - START], record_ends=wal.record_ends[:51])
    wal.until(wal.end + 2 * SEGMENT, 30_000)
    second = proposer(ttid, wal, mconf)
    await second.elect(fleet.nodes[:2])
    await second.stream(wal.end)
    second.leave()
    await until(lambda: lagging.lsn(ttid, "commit_lsn") == wal.end, "the lagging member has and commits everything", 30)
    assert len({node.digest(ttid, START, wal.end) for node in fleet.nodes}) == 1
    states = [node.status(ttid)["acceptor_state"] for node in fleet.nodes]
    assert states[2] == states[0]
    # it is a member like the others: a new leader takes it, and while that one streams nobody interferes
    third = proposer(ttid, wal, mconf)
    await third.elect([fleet.nodes[1], lagging])
    wal.records(20)
    await third.stream(wal.end)
    third.leave()
    assert lagging.digest(ttid, START, wal.end) == fleet.nodes[1].digest(ttid, START, wal.end)
    await until(lambda: fleet.nodes[0].lsn(ttid, "commit_lsn") == wal.end, "the first member has caught up as well", 30)
    http("DELETE", lagging.timeline_url(ttid))


async def test_a_donor_that_cannot_read_its_disk_is_not_the_only_one(fleet: Fleet) -> None:
    ttid, (bad, _, lagging) = new_ttid(), fleet.nodes
    mconf = MembershipConfiguration(4, members(*fleet.nodes))
    create(ttid, mconf, fleet.nodes)
    wal = WalMaker(START, SEGMENT).until(START + 6 * SEGMENT, 30_000)
    leader = proposer(ttid, wal, mconf)
    await leader.elect(fleet.nodes[:2])
    await leader.stream(wal.end)
    acknowledged = wal.end
    wal.records(1)
    await leader.stream(wal.end, members=leader.members[:1])  # others may take this record from it or not
    lost = sorted((bad.directory / str(ttid.tenant_id) / str(ttid.timeline_id)).glob("0000000100000000*"))[1]
    lost.rename(lost.with_name("lost"))
    leader.leave()
    await until(lambda: lagging.lsn(ttid, "flush_lsn") >= acknowledged, "the lagging member has all that was committed", 40)


async def test_timelines_that_cannot_catch_up_keep_no_other_from_it(fleet: Fleet) -> None:
    lagging, stays = fleet.nodes[2], MembershipConfiguration(4, members(*fleet.nodes))
    has_left = MembershipConfiguration(5, members(*fleet.nodes[:2]))  # and was not told
    wal = WalMaker(START, SEGMENT).records(300)
    timelines = [(new_ttid(), has_left) for _ in range(MAX_AT_ONCE)] + [(new_ttid(), stays)]
    for ttid, mconf in timelines:
        create(ttid, stays, fleet.nodes)
        if mconf is has_left:
            for node in fleet.nodes[:2]:
                http("PUT", node.timeline_url(ttid, "/membership"), mconf.to_json())
        leader = proposer(ttid, wal, mconf)
        await leader.elect(fleet.nodes[:2])
        await leader.stream(wal.end)
        leader.leave()
    await until(lambda: lagging.lsn(timelines[-1][0], "flush_lsn") == wal.end, "the one that can", 30)
    assert lagging.lsn(timelines[0][0], "flush_lsn") < wal.end


async def test_elections_that_wrote_nothing_keep_no_timeline_waiting(fleet: Fleet) -> None:
    """As of a compute that died at its start. Those who voted have a newer term at the same end of the log."""
    mconf = MembershipConfiguration(4, members(*fleet.nodes))
    wal = WalMaker(START, SEGMENT).records(100)
    timelines = [new_ttid() for _ in range(MAX_AT_ONCE)]
    for ttid in timelines:
        create(ttid, mconf, fleet.nodes)
        for voters in (fleet.nodes, fleet.nodes[:2]):
            leader = proposer(ttid, wal, mconf)
            await leader.elect(voters)
            await leader.stream(wal.end)
            leader.leave()

    def same() -> bool:
        return all(len({node.status(ttid)["acceptor_state"]["epoch"] for node in fleet.nodes}) == 1 for ttid in timelines)

    await until(same, "the lagging member knows of all elections", 30)


async def test_a_member_that_comes_back_to_idle_timelines_asks_what_it_has_missed(fleet: Fleet) -> None:
    lagging, mconf = fleet.nodes[2], MembershipConfiguration(4, members(*fleet.nodes))
    wal = WalMaker(START, SEGMENT).records(100)
    timelines = [new_ttid() for _ in range(3 * MAX_AT_ONCE)]

    async def write(present: list[Node]) -> None:
        """A compute writes and is suspended, and a pageserver stores everything: nobody has anything to say after that."""
        for ttid in timelines:
            leader = proposer(ttid, wal, mconf)
            await leader.elect(present)
            await leader.stream(wal.end)
            leader.leave()
            names = ("commit_lsn", "backup_lsn", "remote_consistent_lsn", "peer_horizon_lsn")
            for node in present:
                path = f"/v1/record_safekeeper_info/{ttid.tenant_id}/{ttid.timeline_id}"
                node.http("POST", path, dict.fromkeys(names, format_lsn(wal.end)))

    for ttid in timelines:
        create(ttid, mconf, fleet.nodes)
    await write(fleet.nodes)
    lagging.stop()
    wal.records(100)
    present = fleet.nodes[:2]
    await write(present)
    await until(lambda: not any(node.status(ttid)["peers"] for node in present for ttid in timelines), "silence", 30)
    lagging.start()
    await until(lambda: all(lagging.lsn(ttid, "commit_lsn") == wal.end for ttid in timelines), "all have caught up", 30)


async def test_a_start_wakes_no_pageserver_for_idle_timelines(fleet: Fleet) -> None:
    """It would connect to each of them, and evicted WAL would come back from the bucket."""
    ttid, node = new_ttid(), fleet.nodes[2]
    create(ttid, MembershipConfiguration(4, members(*fleet.nodes)), fleet.nodes)
    names = ("commit_lsn", "backup_lsn", "remote_consistent_lsn", "peer_horizon_lsn")
    for there in fleet.nodes:
        path = f"/v1/record_safekeeper_info/{ttid.tenant_id}/{ttid.timeline_id}"
        there.http("POST", path, dict.fromkeys(names, format_lsn(START)))
    client = BrokerClient(f"http://127.0.0.1:{fleet.broker_port}")
    node.stop()
    await until(lambda: not fleet.nodes[0].status(ttid)["peers"], "silence", 20)
    told = client.subscribe(ttid, {bm.SAFEKEEPER_TIMELINE_INFO})
    first = asyncio.ensure_future(anext(told))
    await asyncio.to_thread(node.start)
    info = (await asyncio.wait_for(first, 20)).safekeeper_timeline_info
    assert (info.safekeeper_id, info.flush_lsn, info.safekeeper_connstr) == (node.id, START, "")
    await client.close()
