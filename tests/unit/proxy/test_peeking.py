"""The proxy looks at a client's first bytes, and notices when the client leaves, without taking the bytes from the socket."""

import asyncio

import pytest

from neon_services.proxy.tcp.peeking import peek, watched
from tests.unit.proxy.support import accepted, on_uvloop


@on_uvloop
async def test_what_was_looked_at_stays() -> None:
    loop = asyncio.get_running_loop()
    client, inner = await accepted()
    looking = loop.create_task(peek(inner, 5))
    for byte in b"hello":
        assert not looking.done()
        await loop.sock_sendall(client, bytes([byte]))
    assert await looking == b"hello" == await peek(inner, 5) == inner.recv(100)
    looking = loop.create_task(peek(inner, 5))
    await loop.sock_sendall(client, b"hi")
    client.close()
    with pytest.raises(ConnectionResetError):
        await looking


@on_uvloop
async def test_a_client_that_leaves_is_noticed_and_one_that_hurries_is_not() -> None:
    loop = asyncio.get_running_loop()
    for leaves in (True, False):
        client, inner = await accepted()
        await loop.sock_sendall(client, b"hello")
        await peek(inner, 5)
        left = asyncio.Event()
        with watched(inner, 5, left.set):
            if leaves:
                client.close()
                await asyncio.wait_for(left.wait(), 5)
            else:
                await loop.sock_sendall(client, b"more")
                await peek(inner, 9)
        assert left.is_set() is leaves
