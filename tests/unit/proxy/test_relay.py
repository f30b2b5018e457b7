"""Two connections that are one, on the event loop of production: order of bytes, back-pressure, and every way to end."""

import asyncio
import socket
import struct

import pytest
import uvloop

from neon_services.proxy import relay as module
from neon_services.proxy.relay import Opening, relay
from neon_services.proxy.tcp.peeking import peek, watched
from tests.unit.proxy.support import accepted, on_uvloop
from tests.waiting import eventually


class Pair:
    """A client, a compute, and the relay between them."""

    def __init__(self) -> None:
        self.ended = 0

    async def begin(self, early: bytes = b"") -> "Pair":
        loop = asyncio.get_running_loop()
        self.client, near = await accepted()
        self.compute, far = await accepted()
        self.near, self.far = Opening(), Opening()
        await loop.connect_accepted_socket(lambda: self.near, near)
        await loop.connect_accepted_socket(lambda: self.far, far)
        if early:
            await loop.sock_sendall(self.client, early)
            assert await self.near.read(1) == early[:1]
        self.abort = relay(self.near, self.far, self.end)
        return self

    def end(self) -> None:
        self.ended += 1


@on_uvloop
async def test_no_byte_is_lost_when_the_relay_begins() -> None:
    loop = asyncio.get_running_loop()
    pair = await Pair().begin(b"xearly")
    await loop.sock_sendall(pair.client, b" late")
    received = b""
    while len(received) < 10:
        received += await loop.sock_recv(pair.compute, 100)
    assert received == b"early late"
    await loop.sock_sendall(pair.compute, b"answer")
    assert await loop.sock_recv(pair.client, 100) == b"answer"
    pair.client.close()
    assert await loop.sock_recv(pair.compute, 100) == b""
    await eventually(lambda: pair.ended, "the end")
    assert pair.ended == 1


@on_uvloop
async def test_a_reset_ends_the_other_side() -> None:
    loop = asyncio.get_running_loop()
    for breaks, stays in (("client", "compute"), ("compute", "client")):
        pair = await Pair().begin()
        broken: socket.socket = getattr(pair, breaks)
        broken.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        broken.close()
        assert await asyncio.wait_for(loop.sock_recv(getattr(pair, stays), 100), 5) == b""
        await eventually(lambda pair=pair: pair.ended, "the end")


@on_uvloop
async def test_last_words_arrive_also_at_a_slow_reader() -> None:
    loop = asyncio.get_running_loop()
    pair = await Pair().begin()
    text = bytes(40_000_000)
    sending = loop.create_task(loop.sock_sendall(pair.compute, text))
    await eventually(lambda: pair.near.transport.get_write_buffer_size() > 0, "the reader to be too slow")
    assert not sending.done() and pair.near.transport.get_write_buffer_size() < 1_000_000
    received = 0
    while received < len(text):
        received += len(await loop.sock_recv(pair.client, 1_000_000))
        if sending.done():
            pair.compute.close()
    assert await loop.sock_recv(pair.client, 100) == b""
    await eventually(lambda: pair.ended, "the end")


def test_nobody_waits_for_ever_for_a_reader_that_reads_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LINGER_S", 0.2)

    async def run() -> None:
        pair = await Pair().begin()
        pair.near.transport.write(bytes(20_000_000))
        pair.client.shutdown(socket.SHUT_WR)
        await eventually(lambda: pair.ended, "the end")
        assert pair.ended == 1

    uvloop.run(run())


@on_uvloop
async def test_a_side_that_is_gone_already() -> None:
    pair = Pair()
    loop = asyncio.get_running_loop()
    pair.client, near = await accepted()
    pair.compute, far = await accepted()
    one, other = Opening(), Opening()
    await loop.connect_accepted_socket(lambda: one, near)
    await loop.connect_accepted_socket(lambda: other, far)
    pair.compute.close()
    await other.end()
    with pytest.raises(ConnectionResetError):
        relay(one, other, pair.end)
    await one.end()
    assert pair.ended == 0
    with pytest.raises(ConnectionResetError):
        await one.read(1)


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
