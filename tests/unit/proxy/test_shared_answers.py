"""Many ask at once, one question is asked; answers age; nobody's leaving disturbs the others."""

import asyncio

import pytest

from neon_services.proxy.shared_answers import SharedAnswers, Unanswered
from tests.harness.waiting import eventually


class World:
    """Answers by number, when the test lets it."""

    def __init__(self) -> None:
        self.now = 0.0
        self.asked = 0
        self.silent = False
        self.may_answer = asyncio.Event()
        self.may_answer.set()
        self.answers = SharedAnswers[str, list[int]](self.ask, 10.0, 100.0, lambda: self.now)

    async def ask(self, key: str) -> list[int]:
        self.asked += 1
        number = self.asked
        await self.may_answer.wait()
        if self.silent:
            raise Unanswered("nobody there")
        return [number]


async def test_all_who_wait_get_one_answer_and_may_leave() -> None:
    world = World()
    world.may_answer.clear()
    waiting = [asyncio.create_task(world.answers.get("a")) for _ in range(50)]
    await eventually(lambda: world.asked, "the question")
    waiting[0].cancel()
    world.may_answer.set()
    results = await asyncio.gather(*waiting, return_exceptions=True)
    assert isinstance(results[0], asyncio.CancelledError) and results[1:] == [[1]] * 49
    assert await world.answers.get("b") == [2]


async def test_answers_age_and_are_used_for_longer_when_nobody_answers() -> None:
    world = World()
    await world.answers.get("a")
    world.now = 9.9
    assert await world.answers.get("a") == [1]
    world.now = 10.0
    assert await world.answers.get("a") == [2]
    world.now, world.silent = 30.0, True
    assert [await world.answers.get("a") for _ in range(5)] == [[2]] * 5
    assert world.asked == 3, "those who do not answer are not asked for every client"
    world.now = 110.0
    with pytest.raises(Unanswered):
        await world.answers.get("a")


async def test_only_the_wrong_answer_is_forgotten() -> None:
    world = World()
    first = await world.answers.get("a")
    world.answers.forget("a", first)
    second = await world.answers.get("a")
    world.answers.forget("a", first)  # a client that is late with its complaint
    assert await world.answers.get("a") is second
    world.answers.forget("a", second)
    world.silent = True
    with pytest.raises(Unanswered):
        await world.answers.get("a")


async def test_stop_ends_questions() -> None:
    world = World()
    world.may_answer.clear()
    waiting = asyncio.create_task(world.answers.get("a"))
    await eventually(lambda: world.asked, "the question")
    await world.answers.stop()
    with pytest.raises(asyncio.CancelledError):
        await waiting
