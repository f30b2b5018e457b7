"""A safekeeper that neither answers nor refuses, such as one without power, holds up neither branches nor projects."""

import asyncio
from typing import Any

import pytest

from neon_services.control_plane.nodes import timelines
from neon_services.control_plane.nodes.client import NodeError


async def _answer(value: Any) -> Any:
    if isinstance(value, Exception):
        raise value
    return value


async def test_a_majority_is_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timelines, "_LAST_ANSWER_S", 0.05)
    silence = asyncio.Event()
    async with asyncio.timeout(30):  # for ever, without the limit
        answers = await timelines._ask_majority({1: _answer("a"), 2: silence.wait(), 3: _answer("c")})
    assert answers.pop(2).may_pass
    assert answers == {1: "a", 3: "c"}


async def test_without_a_majority_all_have_their_time() -> None:
    refused, late = NodeError("no"), asyncio.Event()
    asking = asyncio.create_task(timelines._ask_majority({1: _answer(refused), 2: late.wait(), 3: _answer("c")}))
    done, _ = await asyncio.wait([asking], timeout=2 * timelines._LAST_ANSWER_S)
    assert not done
    late.set()
    assert await asking == {1: refused, 2: True, 3: "c"}
