import asyncio

from neon_services.ground.admission import Admission
from tests.harness.waiting import eventually


async def test_work_waits_in_order_unless_it_is_hurried_or_cancelled():
    turns, running, ends = Admission(2), [], {key: asyncio.Event() for key in "abcdef"}

    async def work(key):
        async with turns.take(key):
            running.append(key)
            await ends[key].wait()

    tasks = {key: asyncio.create_task(work(key)) for key in ends}
    await eventually(lambda: running == ["a", "b"], "the first two")
    turns.hurry("f")
    tasks["c"].cancel()
    ends["a"].set()
    await tasks["a"]
    assert running == ["a", "b", "f"]
    tasks["b"].cancel()
    await eventually(lambda: running[3:] == ["d"], "the next one")
    ends["f"].set()
    await eventually(lambda: running[3:] == ["d", "e"], "the last one")
    for end in ends.values():
        end.set()
    await asyncio.gather(*tasks.values(), return_exceptions=True)
