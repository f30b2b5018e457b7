"""A listener that ignores new clients while the floating address moves."""

import asyncio
import errno
import os
import select
import socket

import pytest

from neon_services.proxy.accepting import clients, ignore_new_clients
from tests.harness.waiting import is_ready

_NOBODY = 65534


@pytest.mark.parametrize("host", ["127.0.0.1", "::ffff:127.0.0.1"])
async def test_an_unprivileged_proxy_neither_accepts_nor_refuses_new_clients(host):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, 0), family=family, dualstack_ipv6=":" in host) as listener, socket.socket() as late:
        address, own = ("127.0.0.1", listener.getsockname()[1]), os.geteuid()
        with socket.create_connection(address) as early:
            os.seteuid(own or _NOBODY)
            try:
                ignore_new_clients(listener)
            finally:
                os.seteuid(own)
            late.setblocking(False)
            late.connect_ex(address)
            with (await anext(clients(listener)))[0] as accepted:
                early.sendall(b"query")
                assert is_ready(accepted, timeout=30)
            # On loopback, a handshake or a refusal would be complete by now.
            assert not is_ready(listener) and not is_ready(late, select.POLLOUT)


async def test_a_kernel_without_that_option_still_gets_its_clients(monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOPROTOOPT, "Protocol not available")

    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()):
        monkeypatch.setattr(socket.socket, "setsockopt", refuse)
        accepted, address = await asyncio.wait_for(anext(clients(listener)), 30)
        accepted.close()
    assert address == "127.0.0.1"
