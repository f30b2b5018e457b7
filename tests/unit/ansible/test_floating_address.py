"""The floating address: what preflight refuses, and how clients learn of a move. simulation/failover judges the election."""

import asyncio
import os
import socket
import struct
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest

from neon_services.ground.http import make_application, serve
from neon_services.proxy.floating import ConnectionLists
from tests.harness.ports import free_port
from tests.harness.waiting import until

PEERS = {"two": ["2001:db8::2", "192.0.2.2"], "192.0.2.3": ["192.0.2.3"]}


@pytest.fixture(scope="module")
def check(load):
    return load("roles/proxy/files/floating_address.py")


@pytest.fixture(scope="module")
def place(load):
    def place(address, peers=PEERS, held=()):
        def link(name, kind, *addresses):
            entries = [{"family": "inet", "local": local, "prefixlen": length} for local, length in addresses]
            return {"ifname": name, "link_type": kind, "addr_info": entries}

        links = [link("neon", "none", ("10.213.0.1", 16)), link("eth0", "ether", ("192.0.2.1", 24), *held)]
        return load("module_utils/neon_floating_address.py").place(address, links, peers)

    return place


@pytest.mark.parametrize("held", [(), [("192.0.2.10", 32)]])
def test_the_interface_is_that_of_the_subnet(place, held):
    found = {"interface": "eth0", "source": "192.0.2.1", "peers": ["192.0.2.2", "192.0.2.3"]}
    assert place("192.0.2.10", held=held) == (found, [])


@pytest.mark.parametrize(
    ("address", "peers", "words"),
    [
        ("192.0.2.1", PEERS, "a proxy's own address"),
        ("192.0.2.2", PEERS, "a proxy's own address"),
        ("10.213.0.9", PEERS, "in none of its Ethernet subnets (192.0.2.0/24)"),
        ("192.0.2.255", PEERS, "no host of 192.0.2.0/24"),
        ("192.0.2.10", {"far": ["198.51.100.1"]}, "the proxy far has no address in 192.0.2.0/24"),
    ],
)
def test_an_address_that_cannot_move_is_refused(place, address, peers, words):
    found, ((fault, _),) = place(address, peers)
    assert not found and words in fault


@pytest.mark.parametrize(
    ("proxies", "variables", "words"),
    [
        ("ab", {"proxy_floating_address": "192.0.2.10/24"}, "without a prefix length"),
        ("ab", {"proxy_floating_address": "192.0.2.3"}, "the address of c"),
        ("a", {"proxy_floating_address": "192.0.2.10"}, "no other host to move to"),
        ("ab", {"proxy_floating_address": "192.0.2.10", "proxy_listen_address": "192.0.2.1"}, "unset it"),
        ("ab", {"proxy_load_balancers": ["lb.example.org"]}, "addresses or networks"),
        ("ab", {"proxy_load_balancers": "192.0.2.9, 0.0.0.0/0"}, "addresses or networks"),
        ("ab", {"proxy_load_balancers": ["192.0.2.0/24"]}, "list only the load balancers"),
    ],
)
def test_the_inventory_is_validated(problems, proxies, variables, words):
    def found(variables):
        hostvars = {host: {"ansible_host": f"192.0.2.{number}"} | variables for number, host in enumerate("abc", 1)}
        return "\n".join(problems({"all": [*"abc"], "proxies": [*proxies]}, hostvars))

    assert words in found(variables)
    assert "proxy_" not in found(
        {"proxy_floating_address": "192.0.2.10" * (len(proxies) > 1), "proxy_load_balancers": "192.0.2.9"}
    )


@pytest.mark.parametrize(
    ("family", "listen", "table"), [(socket.AF_INET, "127.0.0.7", "tcp"), (socket.AF_INET6, "::ffff:127.0.0.7", "tcp6")]
)
def test_the_clients_of_the_address_are_found(check, family, listen, table):
    with socket.socket(family) as listener:
        listener.bind((listen, 0))
        listener.listen()
        port = listener.getsockname()[1]
        with socket.create_connection(("127.0.0.7", port), source_address=("127.0.0.8", 0)) as client:
            found = check.connections("127.0.0.7", Path("/proc/net", table).read_text())
            assert [one for one in found if one[0] == port] == [(port, *client.getsockname())]


def test_a_tickle_has_a_valid_checksum(check):
    packet = check.tickle_ack("192.0.2.10", 5432, "198.51.100.7", 50000)
    total = sum(struct.unpack("!16H", packet[12:20] + b"\0\x06\0\x14" + packet[20:]))
    assert (total & 0xFFFF) + (total >> 16) == 0xFFFF


async def test_the_next_holder_knows_old_and_new_connections_of_a_lost_proxy(check):
    holder, successor, ports = ConnectionLists(), ConnectionLists(), (free_port(), free_port())
    async with AsyncExitStack() as stack:
        runners = []
        for lists, port in zip((holder, successor), ports, strict=True):
            lists.add_routes(application := make_application())
            runners.append(await serve(application, "127.0.0.1", port))
        stack.push_async_callback(runners[1].cleanup)
        listener = stack.enter_context(holder.recording(socket.create_server(("127.0.0.7", 0))))

        async def connect():
            client = stack.enter_context(socket.create_connection(listener.getsockname()))
            accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
            return stack.enter_context(accepted), (listener.getsockname()[1], *client.getsockname())

        def known(address="127.0.0.7"):
            return check.clients_of_peers(address, f"127.0.0.1:{ports[1]}")

        (ended, _), (relayed, old) = await connect(), await connect()
        ended.close()
        stack.callback(os.close, relayed.detach())  # as for the relay in C
        session = await stack.enter_async_context(aiohttp.ClientSession())
        stack.callback(asyncio.create_task(successor.copy_from(session, f"http://127.0.0.1:{ports[0]}")).cancel)
        await until(lambda: known() == [old], "the open connection")
        _, new = await connect()
        await runners[0].cleanup()
        await until(lambda: known() == [old, new], "the connection that began just before the loss")
        assert await asyncio.to_thread(known, "127.0.0.8") == []
