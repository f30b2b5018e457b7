"""What bounds the memory of SQL over HTTP, and when a request may be repeated on another session."""

import asyncio
import json
from unittest.mock import MagicMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neon_services.protocols import pgwire
from neon_services.proxy.https import large_bodies
from neon_services.proxy.https.large_bodies import LargeBodies, NoTurn, Turn, structure_bytes
from neon_services.proxy.https.sql_session import NotBegun, SqlSession


@given(st.lists(st.text('a"\\,[é')))
def test_strings_count_as_their_quotes(texts):
    assert structure_bytes(json.dumps(texts).encode(), 1 << 20) == len(json.dumps([""] * len(texts)))


async def test_one_endpoint_cannot_take_all_turns(monkeypatch):
    monkeypatch.setattr(large_bodies, "WAIT_S", 0.01)
    bodies = LargeBodies()
    turns = [Turn(bodies, endpoint) for endpoint in "aabb"]
    for turn in turns[:2]:
        await turn.take()
    with pytest.raises(NoTurn), Turn(bodies, "a") as third:
        await third.take()
    for turn in turns[2:]:
        await turn.take()
    for _ in range(3):
        with pytest.raises(NoTurn), Turn(bodies, "c") as fifth:
            await fifth.take()
    turns[0].close()
    await Turn(bodies, "c").take()


@pytest.mark.parametrize(
    ("before", "sqlstate", "is_repeated"), [(b"", "57P05", True), (pgwire.message(b"1"), "57P05", False), (b"", "57P01", False)]
)
async def test_only_a_statement_that_has_not_begun_is_repeated(before, sqlstate, is_repeated):
    session = SqlSession(MagicMock())
    session.connection_made(MagicMock())
    running = asyncio.create_task(session.execute([("insert into t values (1)", [])]))
    await asyncio.sleep(0)
    session.feed(memoryview(before + pgwire.error_response("terminating connection", sqlstate, "FATAL")))
    session.connection_lost(None)
    with pytest.raises(ConnectionResetError) as caught:
        await running
    assert isinstance(caught.value, NotBegun) == is_repeated
