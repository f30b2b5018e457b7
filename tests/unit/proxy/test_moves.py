"""Which sessions end when an endpoint has failed over."""

import asyncio

import pytest

from neon_services.proxy.control_plane import Compute
from neon_services.proxy.moves import Moves


def compute(moves, endpoint="ep"):
    return Compute("host", 1, endpoint=endpoint, moves=moves)


async def test_only_older_computes_of_that_endpoint_end_and_only_once():
    moves, ended = Moves(), []
    for name, watched in {"old": compute(1), "new": compute(2), "other": compute(0, "x"), "unknown": compute(None)}.items():
        moves.watch(watched, lambda name=name: ended.append(name))
    moves.watch(compute(0), lambda: ended.append("gone"))()
    for source, number in (("a", 2), ("a", 2), ("b", 1), ("b", 2)):
        moves.hear(source, {"ep": number})
    assert ended == ["old"]
    late = asyncio.Event()
    moves.watch(compute(1), late.set)
    await late.wait()


async def test_a_connection_attempt_is_given_up_at_the_news():
    moves = Moves()
    asyncio.get_running_loop().call_soon(moves.hear, "a", {"ep": 1})
    for _ in range(2):
        with pytest.raises(TimeoutError):
            async with moves.unless_stale(compute(0)):
                await asyncio.Event().wait()
    moves.hear("a", {})  # after a recovery from an older bucket the numbers may be lower
    assert not moves.is_stale(compute(0))
