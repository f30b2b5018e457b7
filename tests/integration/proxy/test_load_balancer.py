"""Two proxies behind a real HAProxy with the manual's configuration, on loopback."""

import http.client
import json
import re
import signal
import socket
import struct
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace

import pytest

from neon_services.ground.tls import client_context
from neon_services.protocols import pgwire
from tests.harness.manual import example_files
from tests.harness.waiting import wait_until
from tests.support.cluster import free_port
from tests.support.https_support import connection_string
from tests.support.proxy_support import (
    ENDPOINT,
    USER,
    ZONE,
    FakeControlPlane,
    FakeEndpoint,
    Front,
    another_proxy,
    running_front,
)

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]

CLIENT, BALANCER, PROXIES = "127.0.0.1", "127.0.0.9", ("127.0.0.11", "127.0.0.12")  # the manual's third proxy is down
SSL_REQUEST = struct.pack("!ii", 8, pgwire.SSL_REQUEST)


@dataclass
class Balanced:
    """``front`` has HAProxy's ports. Each proxy has a control plane of its own."""

    front: Front
    proxies: list[Front]

    def sessions(self) -> list[float]:
        """How many Postgres clients each proxy has had."""
        return [proxy.metric("proxy_compute_connection_latency_seconds_count") for proxy in self.proxies]


@pytest.fixture(scope="module", params=["send-proxy-v2", "send-proxy"])
def balanced(request: pytest.FixtureRequest) -> Iterator[Balanced]:
    postgres, https = free_port(), free_port()
    with ExitStack() as stack:
        front, proxies = stack.enter_context(running_front()), []
        for address in PROXIES:
            plane = FakeControlPlane()
            stack.callback(plane.stop)
            plane.endpoints = front.plane.endpoints
            options = ("--proxy", f"{address}:{postgres}", "--wss", f"{address}:{https}", "--proxy-protocol-from", BALANCER)
            proxies.append(replace(stack.enter_context(another_proxy(front, [plane.port], *options)), plane=plane))
        config = example_files("operate/one-address.md")["/etc/haproxy/haproxy.cfg"]
        for old, new in {
            r"192\.0\.2\.": "127.0.0.1",
            "bind :": f"bind {CLIENT}:",
            r"\b5432\b": str(postgres),
            r"\b443\b": str(https),
            "send-proxy-v2": f"{request.param} source {BALANCER}",
            r" +(user|group) haproxy\n": "",
        }.items():
            config = re.sub(old, new, config)
        (front.directory / "haproxy.cfg").write_text(config)
        haproxy = stack.enter_context(subprocess.Popen(["/usr/sbin/haproxy", "-db", "-f", front.directory / "haproxy.cfg"]))
        stack.callback(haproxy.terminate)
        front = replace(front, port=postgres, https_port=https)
        wait_until(lambda: front.psql("select 1") == "1", "HAProxy to listen")
        yield Balanced(front, proxies)


def over_https(front: Front, method: str, path: str, endpoint: str = ENDPOINT) -> tuple[int, str]:
    with closing(http.client.HTTPConnection(f"api.{ZONE}")) as connection:
        plain = socket.create_connection((CLIENT, front.https_port), timeout=30)
        connection.sock = client_context(front.authority.ca_file).wrap_socket(plain, server_hostname=f"api.{ZONE}")
        query = json.dumps({"query": "select current_user", "params": []}) if method == "POST" else None
        connection.request(method, path, query, {"Neon-Connection-String": connection_string(endpoint)})
        answer = connection.getresponse()
        return answer.status, answer.read().decode()


def test_allowed_ips_see_the_client_on_both_ports(balanced: Balanced) -> None:
    front = balanced.front
    for name, address in (("ep-for-client-1", CLIENT), ("ep-for-balancer-1", BALANCER)):
        front.plane.endpoints[name] = FakeEndpoint(front.server.port, allowed_ips=[address])
    assert front.psql("select 1", "ep-for-client-1") == "1"
    assert USER in over_https(front, "POST", "/sql", "ep-for-client-1")[1]
    assert f"{CLIENT} is not allowed" in front.psql("select 1", "ep-for-balancer-1")
    assert f"{CLIENT} is not allowed" in over_https(front, "POST", "/sql", "ep-for-balancer-1")[1]


def test_psql_cancels_through_it(balanced: Balanced) -> None:
    front = balanced.front
    with subprocess.Popen(
        ["psql", "-X", front.connstr(), "-c", "select pg_sleep(60)"], stderr=subprocess.PIPE, text=True
    ) as psql:
        running = "select count(*) from pg_stat_activity where query = 'select pg_sleep(60)' and state = 'active'"
        wait_until(lambda: front.server.query(running) == [(1,)], "the query to run")
        psql.send_signal(signal.SIGINT)
        assert "canceling statement due to user request" in psql.communicate(timeout=30)[1]


@pytest.mark.parametrize(
    ("source", "header", "answer"),
    [(BALANCER, True, b"S"), (BALANCER, False, b""), (CLIENT, True, b""), (CLIENT, False, b"S")],
)
def test_the_header_is_required_of_balancers_and_refused_of_others(
    balanced: Balanced, source: str, header: bool, answer: bytes
) -> None:
    with socket.create_connection((PROXIES[0], balanced.front.port), 30, (source, 0)) as client:
        client.sendall(b"PROXY TCP4 127.0.0.5 127.0.0.6 1 2\r\n" * header + SSL_REQUEST)
        try:
            got = client.recv(1)
        except ConnectionResetError:  # the proxy has closed with bytes unread
            got = b""
    assert got == answer


def test_clients_leave_an_unready_proxy_and_fall_back_when_all_are(balanced: Balanced) -> None:
    front = balanced.front

    def proxy_in_use() -> Front | None:
        before = balanced.sessions()
        if front.psql("select 1") != "1":
            return None
        return next(proxy for proxy, old, new in zip(balanced.proxies, before, balanced.sessions(), strict=True) if new > old)

    first = wait_until(proxy_in_use, "a session")
    assert over_https(front, "GET", "/ready") == (200, "")
    first.plane.stop()
    second = wait_until(lambda: (used := proxy_in_use()) is not first and used, "HAProxy to take the other proxy")
    with subprocess.Popen(["psql", "-X", front.connstr(), "-c", "select pg_sleep(120)"], stderr=subprocess.PIPE) as psql:
        wait_until(
            lambda: front.server.query("select 1 from pg_stat_activity where query = 'select pg_sleep(120)'"), "the query"
        )
        second.plane.stop()
        assert psql.wait(60) != 0, "HAProxy ends the sessions of the last ready proxy"
    assert front.psql("select 1") == "1"
    assert over_https(front, "GET", "/ready") == (503, "")
    for proxy in balanced.proxies:
        proxy.plane.start()
