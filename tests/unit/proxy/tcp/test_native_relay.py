"""Sessions that a thread copies: how they begin on the event loop, and every way to end. (Their bytes: tests/fuzz.)"""

import asyncio
import os
import select
import socket
import struct
import subprocess
import sys
from unittest import mock

import pytest

from neon_services.proxy.relay import Opening
from neon_services.proxy.tcp.native_relay import Copying, take_from_loop
from tests.harness.waiting import eventually, is_ready
from tests.unit.proxy.support import accepted, on_uvloop
from tests.unit.proxy.tcp.sessions import Session


def writable(end: socket.socket) -> bool:
    """Whether more can be sent."""
    return is_ready(end, select.POLLOUT)


@on_uvloop
async def test_bytes_go_both_ways_until_one_side_ends() -> None:
    loop, copying = asyncio.get_running_loop(), Copying(10)
    for leaves, stays, reset in (("client", "compute", False), ("client", "compute", True), ("compute", "client", True)):
        session = await Session().begin(copying)
        leaving, staying = getattr(session, leaves), getattr(session, stays)
        for one, other in ((leaving, staying), (staying, leaving)):
            await loop.sock_sendall(one, b"hello")
            assert await loop.sock_recv(other, 100) == b"hello"
        if reset:
            leaving.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        leaving.close()
        assert await asyncio.wait_for(loop.sock_recv(staying, 100), 10) == b""
        await eventually(lambda session=session: session.ended, "the end")
        assert session.ended == 1
        session.abort()  # is too late, and harms nobody
    await copying.stop()


@on_uvloop
async def test_nobody_waits_for_ever_for_a_reader_that_reads_nothing() -> None:
    loop, copying = asyncio.get_running_loop(), Copying(0.3)
    session = await Session().begin(copying)
    sending = loop.create_task(loop.sock_sendall(session.compute, bytes(100_000_000)))
    await eventually(lambda: not writable(session.compute), "all buffers to be full")
    session.client.shutdown(socket.SHUT_WR)
    await eventually(lambda: session.ended, "the end")
    with pytest.raises(ConnectionError):
        await sending
    await copying.stop()


@on_uvloop
async def test_a_large_host_gives_each_session_to_its_emptiest_thread() -> None:
    with mock.patch.dict(os.environ, NEON_CORES="16"):
        loop, copying = asyncio.get_running_loop(), Copying(10)
    sessions = [await Session().begin(copying) for _ in range(8)]
    for session in sessions[1::4]:
        session.abort()
        await eventually(lambda session=session: session.ended, "the end")
    assert [copier.sessions for copier in copying._copiers] == [2, 0, 2, 2]
    sessions[1::4] = [await Session().begin(copying) for _ in range(2)]
    assert [copier.sessions for copier in copying._copiers] == [2, 2, 2, 2]
    for session in sessions:
        await loop.sock_sendall(session.client, b"hello")
        assert await loop.sock_recv(session.compute, 100) == b"hello"
    await copying.stop()
    assert all(session.ended == 1 for session in sessions)


@on_uvloop
async def test_a_session_is_cut_off_and_stopping_ends_all() -> None:
    loop, copying = asyncio.get_running_loop(), Copying(10)
    one, *others = [await Session().begin(copying) for _ in range(5)]
    one.abort()
    await eventually(lambda: one.ended, "the end")
    assert not any(other.ended for other in others)
    await copying.stop()
    assert all(other.ended for other in others)
    assert [await loop.sock_recv(session.client, 100) for session in (one, *others)] == [b""] * 5


@on_uvloop
async def test_a_compute_that_is_gone_already() -> None:
    loop = asyncio.get_running_loop()
    for last_words in (b"", b"FATAL"):
        compute, far = await accepted()
        link = Opening()
        await loop.connect_accepted_socket(lambda link=link: link, far)
        await loop.sock_sendall(compute, last_words)
        compute.close()
        await link.end()
        with pytest.raises(ConnectionResetError):
            take_from_loop(link)


@pytest.mark.parametrize("room", [0, 1, 2])
def test_a_relay_without_enough_descriptors_fails_and_keeps_none(room):
    script = f"""
import os, resource
from neon_services.proxy.tcp import native_relay
native_relay._library()
free = os.dup(0)
os.close(free)
resource.setrlimit(resource.RLIMIT_NOFILE, (free + {room}, free + {room}))
try:
    native_relay.Copying(1)
except MemoryError:
    print([os.dup(0) - free for _ in range({room})])
"""
    assert subprocess.check_output([sys.executable, "-c", script], stdin=subprocess.DEVNULL, text=True) == f"{[*range(room)]}\n"
