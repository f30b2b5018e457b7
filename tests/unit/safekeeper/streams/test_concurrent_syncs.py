"""The appends of several timelines that one wait of the event loop finds are synced side by side."""

import asyncio
import contextlib
import errno
import threading

import pytest

from neon_services.lanes.structures import WRITER, function_address
from tests.harness.waiting import is_ready
from tests.unit.safekeeper.small_segments import SEGMENT, START
from tests.unit.safekeeper.streams.leaders import framed, on_disk, run, several_leaders
from tests.unit.safekeeper.walmaker import WalMaker

TIMELINES = 32


def test_no_sync_waits_for_another_and_a_failure_stays_with_its_timeline(tmp_path):
    together, answered_early = threading.Barrier(TIMELINES), []

    def writer_of(leader, *, fails):
        def write(*arguments):
            together.wait(30)  # syncs that take turns would never meet here
            answered_early.append(is_ready(leader.socket))
            return errno.EIO if fails else leader.lane._write(*arguments)

        return WRITER(write)

    async def scenario():
        wal = WalMaker(START, SEGMENT).records(2)
        async with contextlib.AsyncExitStack() as stack:
            failing, *others = leaders = await several_leaders(stack, tmp_path, TIMELINES)
            (first,) = set(await asyncio.gather(*(leader.warm(wal) for leader in leaders)))
            writers = [writer_of(leader, fails=leader is failing) for leader in leaders]
            for leader, writer in zip(leaders, writers, strict=True):
                leader.lane.c.writer = function_address(writer)
                leader.socket.sendall(framed(wal, first, wal.end))
            for leader in others:
                assert (await leader.answer()).flush_lsn == wal.end
                assert await on_disk(leader.timeline, wal.end) == wal.slice(START, wal.end)
            with pytest.raises(ConnectionResetError):
                await failing.messages(2)  # an error, and the end
            assert failing.timeline.store.flush_lsn == first
        assert not together.broken and not any(answered_early)

    run(scenario())
