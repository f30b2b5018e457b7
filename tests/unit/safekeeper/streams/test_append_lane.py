"""The C code does with appends what the plain path does, or nothing at all."""

import errno
import faulthandler
import os
import random
import resource
import signal
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from neon_services.consensus.acceptor import ProposerConnection, run
from neon_services.ground import linux
from neon_services.ground.disk import Views
from neon_services.ground.errors import InvariantViolated, ProtocolViolation
from neon_services.ground.lsn import Lsn
from neon_services.protocols import pgwire
from neon_services.protocols.safekeeper_messages import (
    AppendRequest,
    AppendResponse,
    HotStandbyFeedback,
    VoteRequest,
    parse_append_response,
)
from neon_services.safekeeper.log.timeline_storage import TimelineStorage
from neon_services.safekeeper.log.wal_store import WalStoreError
from simulation.consensus.lane_calls import take_appends
from tests.unit.safekeeper.streams.support import SEGMENT, START, Node
from tests.unit.safekeeper.walmaker import WalMaker


def appends(wal: WalMaker, seed: int) -> list[AppendRequest]:
    """The whole log in appends of random sizes, which mostly end inside of records, and heartbeats."""
    rng = random.Random(seed)
    made: list[AppendRequest] = []
    begin, commit = int(START), int(START)
    while begin < wal.end:
        end = min(begin + rng.choice((0, 8, 100, 5000, 30_000, 128 * 1024)), wal.end)
        commit = rng.randrange(commit, begin + 1)
        made.append(AppendRequest(0, 1, Lsn(begin), Lsn(end), Lsn(commit), Lsn(START), wal.slice(begin, end)))
        begin = end
    return made


@pytest.mark.parametrize("seed", range(6))
def test_both_paths_end_in_the_same_place(tmp_path: Path, seed: int) -> None:
    """Answers, positions and bytes are the same, whichever way an append goes, over several segments."""
    print("seed", seed)
    wal = WalMaker(START, SEGMENT, seed=seed).until(START + 2 * SEGMENT + 7000, largest=9000)
    slow, mixed = Node(tmp_path / "slow"), Node(tmp_path / "mixed")
    rng = random.Random(seed)
    taken = 0
    for append in appends(wal, seed):
        expected = slow.plainly(append)
        answer = mixed.in_c(append) if rng.random() < 0.9 else None
        taken += answer is not None
        assert (answer or mixed.plainly(append)) == expected
        assert mixed.standing() == slow.standing()
    assert taken > len(appends(wal, seed)) / 2, "the C code took hardly any"
    assert mixed.store.written_bytes == slow.store.written_bytes == len(wal.data)
    mixed.store.close()
    slow.store.close()
    assert mixed.content() == slow.content()


def test_many_appends_are_one_write_and_one_answer(tmp_path: Path) -> None:
    """What follows the last whole append is left: a part of one, or something else."""
    wal = WalMaker(START, SEGMENT).records(10, 200)
    cuts = sorted({START, Lsn(START + 100), *map(Lsn, wal.record_ends)})
    messages = [
        pgwire.copy_data(AppendRequest(0, 1, begin, end, begin, START, wal.slice(begin, end)).pack())
        for begin, end in pairwise(cuts)
    ]
    for rest in (b"", messages[-1][:-1], b"d", b"X" + messages[-1][1:], messages[0]):
        node = Node(tmp_path / f"node{len(rest)}{rest[:1].hex()}").open_lane()
        received, whole = b"".join(messages[:-1]) + rest, sum(map(len, messages[:-1]))
        writes = node.disk.writes
        taken, answer = take_appends(node.lane, memoryview(bytearray(received)))
        assert taken == whole
        assert parse_append_response(answer[5:]) == AppendResponse(0, 1, cuts[-2], START)
        assert node.disk.writes == writes + 1
        assert (node.acceptor.commit_lsn, node.store.flush_lsn) == (cuts[-3], cuts[-2])
        assert node.store.written_bytes == cuts[-2] - START


def test_an_append_behind_one_that_is_refused_is_not_taken(tmp_path: Path) -> None:
    wal = WalMaker(START, SEGMENT).records(4, 200)
    cuts = [START, *map(Lsn, wal.record_ends)]
    messages = [
        pgwire.copy_data(AppendRequest(0, term, begin, end, begin, START, wal.slice(begin, end)).pack())
        for term, (begin, end) in zip((1, 2, 1, 1), pairwise(cuts), strict=True)
    ]
    node = Node(tmp_path / "node").open_lane()
    received = b"".join(messages)
    assert take_appends(node.lane, memoryview(bytearray(received)))[0] == len(messages[0])
    assert node.store.write_lsn == cuts[1]


def test_one_write_and_nothing_else(tmp_path: Path) -> None:
    wal = WalMaker(START, SEGMENT).records(3, 200)
    node = Node(tmp_path / "node").open_lane()
    node.acceptor.standby_feedback = HotStandbyFeedback(5, 6, 7)
    writes = node.disk.writes
    answer = node.in_c(AppendRequest(0, 1, START, wal.end, START, START, bytes(wal.data)))
    assert answer == AppendResponse(0, 1, wal.end, START, HotStandbyFeedback(5, 6, 7))
    assert node.disk.writes == writes + 1


def test_a_heartbeat_commits_without_a_write(tmp_path: Path) -> None:
    wal = WalMaker(START, SEGMENT).records(3, 200)
    node = Node(tmp_path / "node").open_lane()
    answer, writes = node.in_c(good(wal)), node.disk.writes
    assert node.in_c(AppendRequest(0, 1, wal.end, wal.end, wal.end, START)) == answer
    assert (node.acceptor.commit_lsn, node.disk.writes) == (wal.end, writes)


def good(wal: WalMaker) -> AppendRequest:
    return AppendRequest(0, 1, START, wal.end, START, START, bytes(wal.data))


def test_what_is_not_one_plain_append_is_left_alone(tmp_path: Path) -> None:
    wal = WalMaker(START, SEGMENT).records(3, 200)
    node = Node(tmp_path / "node").open_lane()
    whole = pgwire.copy_data(good(wal).pack())
    left = {
        "a part": whole[:-1],
        "another tag": b"c" + whole[1:],
        "another length": whole[:1] + (len(whole)).to_bytes(4, "big") + whole[5:],
        "a negative length": whole[:1] + b"\xff\xff\xff\xff" + whole[5:],
        "another kind": whole[:5] + b"v" + whole[6:],
        "nothing": b"",
        "a heartbeat at another position": pgwire.copy_data(replace(good(wal), begin_lsn=wal.end, wal_data=b"").pack()),
        "an old term": pgwire.copy_data(replace(good(wal), term=0).pack()),
        "a new term": pgwire.copy_data(replace(good(wal), term=2).pack()),
        "another generation": pgwire.copy_data(replace(good(wal), generation=1).pack()),
        "a gap": pgwire.copy_data(replace(good(wal), begin_lsn=Lsn(START + 8), end_lsn=Lsn(wal.end + 8)).pack()),
        "an overlap": pgwire.copy_data(replace(good(wal), begin_lsn=Lsn(START - 8), end_lsn=Lsn(wal.end - 8)).pack()),
        "positions that do not fit": pgwire.copy_data(replace(good(wal), end_lsn=Lsn(wal.end + 8)).pack()),
    }
    before, content, writes = node.standing(), node.content(), node.disk.writes
    for what, received in left.items():
        assert node.take(received) is None, what
        assert node.standing() == before, what
    assert (node.content(), node.disk.writes) == (content, writes)
    assert node.take(whole) is not None, "the same append is taken when it is in order"


@pytest.mark.parametrize(
    "why", ["deposed", "another connection leads", "an answer is due", "unflushed", "never flushed", "closed"]
)
def test_it_takes_nothing_unless_one_write_is_all_there_is_to_do(tmp_path: Path, why: str) -> None:
    wal = WalMaker(START, SEGMENT).records(3, 200)
    node = Node(tmp_path / "node")
    if why == "never flushed":
        assert node.in_c(good(wal)) is None, "before the first flush after the election"
        return
    node.open_lane()
    if why == "deposed":
        run(node.acceptor.vote_request(ProposerConnection(greeted=True), VoteRequest(0, 2)), node.storage.perform)
    elif why == "another connection leads":
        node.lead(ProposerConnection(), 2)
    elif why == "an answer is due":
        node.connection.answer_due = True
    elif why == "unflushed":
        first = wal.record_ends[0]
        node.store.write(START, wal.slice(START, first))
        assert node.in_c(replace(good(wal), begin_lsn=Lsn(first), wal_data=wal.slice(first, wal.end))) is None
        return
    else:
        node.store.release()
    assert node.in_c(good(wal)) is None


def test_a_commit_that_must_be_saved_is_left_to_the_plain_path(tmp_path: Path) -> None:
    """The first time that the leader's own term is committed is remembered durably: sync-safekeepers waits for it."""
    wal = WalMaker(START, SEGMENT).records(3, 200)
    node = Node(tmp_path / "node").open_lane()
    first, second = (Lsn(end) for end in wal.record_ends[:2])
    assert node.in_c(AppendRequest(0, 1, START, first, START, START, wal.slice(START, first))) is not None
    node.lead(node.connection, 2)
    node.open_lane()
    assert (node.acceptor.term_start_lsn, node.acceptor.state.commit_lsn) == (first, START)
    append = AppendRequest(0, 2, first, second, first, START, wal.slice(first, second))
    assert node.in_c(append) is None
    assert node.plainly(append).commit_lsn == node.storage.control.acceptor.commit_lsn == first
    last = AppendRequest(0, 2, second, wal.end, second, START, wal.slice(second, wal.end))
    assert node.in_c(last) is not None


def test_it_waits_until_a_durable_write_has_been_seen_to_work(tmp_path: Path) -> None:
    wal = WalMaker(START, SEGMENT).records(3, 200)
    first, second = (Lsn(end) for end in wal.record_ends[:2])
    node = Node(tmp_path / "node")

    def refuse(*_: Any) -> int:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    node.store.flush()
    append = AppendRequest(0, 1, START, first, START, START, wal.slice(START, first))
    assert node.in_c(append) is None
    node.disk.meddle = refuse
    assert node.plainly(append).flush_lsn == first, "by write and fdatasync"
    append = AppendRequest(0, 1, first, second, START, START, wal.slice(first, second))
    assert node.in_c(append) is None


def test_bytes_that_are_not_wal(tmp_path: Path) -> None:
    wal = WalMaker(START, SEGMENT).records(3, 200)
    node = Node(tmp_path / "node").open_lane()
    wal.data[-60] ^= 1
    content = node.content()
    with pytest.raises(ProtocolViolation, match="not WAL"):
        node.in_c(good(wal))
    assert node.content() == content, "nothing of it was written"
    assert node.store.flush_lsn == START
    assert node.in_c(good(wal)) is None
    with pytest.raises(WalStoreError, match="election"):
        node.plainly(good(wal))


def test_a_failed_write_leaves_the_log_as_it_was(tmp_path: Path) -> None:
    wal = WalMaker(START, SEGMENT).records(3, 200)
    node = Node(tmp_path / "node").open_lane()

    def refuse(*_: Any) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    node.disk.meddle = refuse
    with pytest.raises(WalStoreError, match="No space"):
        node.in_c(good(wal))
    assert (node.store.write_lsn, node.store.write_record_lsn, node.store.flush_lsn) == (START, START, START)
    assert node.in_c(good(wal)) is None, "an election must come first"
    node.lead(node.connection, 2)
    node.open_lane()
    assert node.in_c(replace(good(wal), term=2)) is not None


def test_a_short_write_is_completed(tmp_path: Path) -> None:
    wal = WalMaker(START, SEGMENT).records(3, 200)
    node = Node(tmp_path / "node").open_lane()

    def short(descriptor: int, views: Views, offset: int, flags: int) -> int:
        assert flags == linux.RWF_DSYNC
        return linux.pwritev(descriptor, [bytes(views[0][:100])], offset, flags)

    node.disk.meddle = short
    answer = node.in_c(good(wal))
    assert answer is not None
    assert answer.flush_lsn == wal.end
    node.store.close()
    again = TimelineStorage.load(node.directory)
    assert again.store.flush_lsn == wal.end


def test_python_refuses_results_of_a_lane_that_kept_its_grant_too_long(tmp_path: Path) -> None:
    node, wal = Node(tmp_path / "node").open_lane(), WalMaker(START, SEGMENT).record(100)
    assert node.lane.grant()
    node.store.revoke_lane = lambda: None  # the bug
    node.acceptor.state = replace(node.acceptor.state, term=2)
    with pytest.raises(InvariantViolated, match="a new term or membership revokes the lane"):
        node.in_c(AppendRequest(0, 1, START, wal.end, START, START, wal.slice(START, wal.end)))


def test_the_c_code_ends_the_process_before_it_writes_to_a_wrong_place(tmp_path: Path) -> None:
    node, wal = Node(tmp_path / "node").open_lane(), WalMaker(START, SEGMENT).record(100)
    before = node.content()
    assert node.lane.grant()
    node.lane.c.write_lsn += 8  # the bug
    if not (child := os.fork()):
        faulthandler.disable()
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        try:
            node.in_c(AppendRequest(0, 1, START + 8, wal.end + 8, START, START, wal.slice(START, wal.end)))
        finally:
            os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -signal.SIGABRT and node.content() == before
