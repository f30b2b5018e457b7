"""Eight timelines of a safekeeper append at once: ``python -m tests.races.appends SEED STEPS``, under ThreadSanitizer."""

import asyncio
import contextlib
import random
import sys
import tempfile
from pathlib import Path

from tests.unit.safekeeper.small_segments import SEGMENT, START
from tests.unit.safekeeper.streams.leaders import on_disk, run, several_leaders
from tests.unit.safekeeper.walmaker import WalMaker


async def append_all(leader, records):
    wal = WalMaker(START, SEGMENT).records(records)
    position = await leader.warm(wal)
    for end in wal.record_ends[1:]:
        assert (await leader.append(wal, position, end, commit=position)).flush_lsn == end
        position = end
    assert await on_disk(leader.timeline, wal.end) == wal.slice(START, wal.end)


async def main(seed, steps):
    choose = random.Random(seed)
    async with contextlib.AsyncExitStack() as stack:
        leaders = await several_leaders(stack, Path(stack.enter_context(tempfile.TemporaryDirectory())), 8)
        await asyncio.gather(*(append_all(leader, choose.randint(steps // 4, steps // 2)) for leader in leaders))
        print(min(leader.taken for leader in leaders))


if __name__ == "__main__":
    run(main(*map(int, sys.argv[1:])))
