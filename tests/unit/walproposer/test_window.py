"""Pipelining: when the window opens and closes, and that Python and the lanes send and commit alike with appends in flight."""

import math
from collections.abc import Awaitable, Callable

import pytest

from neon_services.consensus.proposer import Member
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn
from neon_services.protocols.safekeeper_messages import MAX_APPEND_BYTES
from neon_services.walproposer.config import PIPELINE_AFTER_MS
from neon_services.walproposer.walproposer import WalProposer
from neon_services.walproposer.window import QUICK_S, WINDOW_BYTES, AppendWindow
from tests.harness.waiting import eventually
from tests.unit.walproposer.proposer_harness import START, ProposerHarness, run


def round_trips(window: AppendWindow, *times_s: float) -> list[bool]:
    """Whether the window is open after each of these."""
    member, opened = Member(0, sent_lsn=Lsn(START + 1)), []
    for took_s in times_s:
        window.sending(START, 0.0)
        assert window.answered(member, member.sent_lsn, took_s) == took_s
        opened.append(window.open_bytes == WINDOW_BYTES)
    return opened


def test_distance_opens_the_window_and_one_quick_answer_closes_it() -> None:
    window = AppendWindow(PIPELINE_AFTER_MS / 1000)
    assert round_trips(window, *[0.06] * 5, QUICK_S / 2, 0.06) == [False, False, False, True, True, False, False]


def test_load_that_delays_most_answers_leaves_the_window_closed() -> None:
    assert not any(round_trips(AppendWindow(PIPELINE_AFTER_MS / 1000), *([0.005] * 30 + [QUICK_S / 2]) * 10))


def test_an_answer_after_a_wal_switch_is_no_round_trip() -> None:
    window = AppendWindow(0.0)
    window.sending(START, 0.0)
    assert window.answered(Member(0, sent_lsn=Lsn(START + 100)), Lsn(START + WAL_SEGMENT_SIZE), 0.0) is None


def test_an_append_of_a_former_connection_is_not_timed() -> None:
    window = AppendWindow(0.0)
    window.sending(START, 0.0)
    window.disconnected()
    window.sending(START, 60.0)
    assert window.answered(Member(0, sent_lsn=Lsn(START + 100)), Lsn(START + 100), 61.0) == 1.0


class Pipeline(ProposerHarness):
    """Each step returns when the proposer has handled it."""

    async def write(self, count: int) -> None:
        await self.send_wal(bytes(count))
        await eventually(lambda: self.ring.end == START + len(self.wal), "the WAL to be taken", interval=0)

    async def acknowledge(self, slot: int, count: int) -> None:
        member = self.core.members[slot]
        member.persisted_commit_lsn = Lsn(0)
        await self.answer(slot, START + count)
        await eventually(lambda: member.persisted_commit_lsn, "the answer to be taken", interval=0)

    def sizes(self, slot: int) -> list[int]:
        return [len(append.wal_data) for append in self.appends(slot)]


Scenario = Callable[[Pipeline], Awaitable[None]]
Play = Callable[[Scenario], None]


@pytest.fixture(params=["lanes", "python"])
def play(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Play:
    """Runs a scenario with open windows, on one of the two paths only."""
    monkeypatch.setattr(WalProposer, "broadcast_commit", lambda _: None)  # nothing is sent by a clock

    async def played(scenario: Scenario) -> None:
        harness = Pipeline(pipeline_after_ms=0)
        await harness.connect()
        if request.param == "python":
            for lane in (harness.lanes.postgres, *harness.lanes.members):
                lane.detach()
        else:
            for name in ("on_wal", "acknowledged"):
                monkeypatch.setattr(WalProposer, name, lambda *_: pytest.fail("Python moved WAL"))
        try:
            await scenario(harness)
        finally:
            await harness.close()

    return lambda scenario: run(played(scenario))


def test_appends_go_without_answers_and_only_what_is_acknowledged_is_committed(play: Play) -> None:
    async def scenario(harness: Pipeline) -> None:
        for _ in range(5):
            await harness.write(100)
        assert [harness.sizes(slot) for slot in range(3)] == [[100] * 5] * 3
        await harness.acknowledge(0, 500)
        assert harness.statuses() == []
        await harness.acknowledge(1, 100)
        await harness.acknowledge(2, 350)
        await harness.acknowledge(1, 500)
        assert harness.statuses() == [START + 100, START + 350, START + 500]

    play(scenario)


def test_a_full_window_holds_small_appends_until_an_answer(play: Play) -> None:
    async def scenario(harness: Pipeline) -> None:
        harness.proposer.links[0].window.size_bytes = 300
        for _ in range(5):
            await harness.write(100)
        assert (harness.sizes(0), harness.sizes(1)) == ([100] * 3, [100] * 5)
        await harness.acknowledge(0, 0)
        assert harness.sizes(0) == [200], "flush_lsn stays where it is within a record that is larger than the window"
        await harness.acknowledge(0, 400)
        for _ in range(3):
            await harness.write(100)
        assert harness.sizes(0) == [100] * 2

    play(scenario)


def test_a_closed_window_makes_one_append_of_many_commits_and_lets_bulk_wal_pass(play: Play) -> None:
    async def scenario(harness: Pipeline) -> None:
        link = harness.proposer.links[0]
        link.window.open_after_s = math.inf
        for _ in range(4):
            await harness.write(100)
        assert harness.sizes(0) == [100]
        await harness.acknowledge(0, 100)
        assert harness.sizes(0) == [300]
        await harness.write(MAX_APPEND_BYTES)
        assert link.member.sent_lsn == harness.ring.end

    play(scenario)


def test_the_timed_append_opens_and_closes_the_window(play: Play) -> None:
    """The test moves the time of sending by an hour, so the speed of the machine does not matter."""

    async def scenario(harness: Pipeline) -> None:
        window = harness.proposer.links[0].window
        window.open_after_s = 3000.0
        await harness.write(100)
        window.timed_at_s -= 3600
        await harness.acknowledge(0, 60)  # the append ends within a record
        assert 3600 <= window.slow_s < 7200
        await harness.write(100)
        await harness.write(100)
        assert (harness.sizes(0), window.timed_lsn) == ([100] * 3, START + 100)
        window.timed_at_s += 3600
        await harness.acknowledge(0, 100)
        assert window.open_bytes, "an answer to an earlier append is no quick answer to the timed one"
        await harness.acknowledge(0, 300)
        await harness.write(100)
        await harness.write(100)
        assert (harness.sizes(0), window.slow_s) == ([100], 0)

    play(scenario)
