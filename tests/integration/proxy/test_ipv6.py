"""A proxy that listens on ``*``, with clients of both families."""

import json
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from http.client import HTTPConnection

import psycopg
import pytest

from neon_services.ground.tls import client_context
from tests.harness.waiting import wait_until
from tests.support.cluster import free_port
from tests.support.https_support import connection_string
from tests.support.proxy_support import USER, ZONE, FakeEndpoint, Front, another_proxy, running_front

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

IPV4, IPV6 = "127.0.0.1", "::1"


@pytest.fixture(scope="module")
def front() -> Iterator[Front]:
    with running_front() as running:
        yield replace(running, port=free_port(), https_port=free_port())


@contextmanager
def listening(front: Front, host: str, *options: str) -> Iterator[Front]:
    ports = ("--proxy", f"{host}:{front.port}", "--wss", f"{host}:{front.https_port}")
    with another_proxy(front, [front.plane.port], *ports, *options) as proxy:
        yield replace(proxy, port=front.port, https_port=front.https_port)


def over_https(front: Front, endpoint: str, address: str) -> str:
    with closing(HTTPConnection(f"api.{ZONE}")) as connection:
        plain = socket.create_connection((address, front.https_port), timeout=30)
        connection.sock = client_context(front.authority.ca_file).wrap_socket(plain, server_hostname=f"api.{ZONE}")
        query = json.dumps({"query": "select current_user", "params": []})
        connection.request("POST", "/sql", query, {"Neon-Connection-String": connection_string(endpoint)})
        return connection.getresponse().read().decode()


@pytest.mark.parametrize("host", ["*", "[::]"])
@pytest.mark.parametrize(("allowed", "refused"), [(IPV4, IPV6), (IPV6, IPV4)])
def test_allow_lists_and_the_log_see_each_client_in_its_own_family(front: Front, host: str, allowed: str, refused: str) -> None:
    front.plane.endpoints["ep-fenced-1"] = FakeEndpoint(front.server.port, allowed_ips=[allowed])
    with listening(front, host) as proxy:
        assert proxy.psql("select 1", "ep-fenced-1", hostaddr=allowed) == "1"
        assert USER in over_https(proxy, "ep-fenced-1", allowed)
        assert f" {refused} is not allowed" in proxy.psql("select 1", "ep-fenced-1", hostaddr=refused)
        assert f" {refused} is not allowed" in over_https(proxy, "ep-fenced-1", refused)
        wait_until(lambda: f"client {refused}: " in proxy.proxy.log.read_text(), "the refusal in the log")


def test_a_client_that_has_used_up_its_rate_does_not_stop_the_other_family(front: Front) -> None:
    with listening(front, "*", "--client-rps-limit", "1@30s") as proxy, psycopg.connect(proxy.connstr(hostaddr=IPV6)):
        # Only a client with a session is refused inside TLS, where libpq shows the text.
        with pytest.raises(psycopg.OperationalError, match="Too many connections from this address"):
            for _ in range(200):
                psycopg.connect(proxy.connstr(hostaddr=IPV6)).close()
        assert proxy.psql("select 1", hostaddr=IPV4) == "1"


def test_a_reload_opens_and_closes_ipv6_and_ends_no_session(front: Front) -> None:
    reloading = ("--run-directory", str(front.directory / "run"))
    with listening(front, "0.0.0.0", *reloading), psycopg.connect(front.connstr()) as first:
        assert "Connection refused" in front.psql("select 1", hostaddr=IPV6)
        with listening(front, "*", *reloading):
            wait_until(lambda: front.psql("select 1", hostaddr=IPV6) == "1", "the new process to listen")
            with psycopg.connect(front.connstr(hostaddr=IPV6)) as second, listening(front, "0.0.0.0", *reloading):
                wait_until(lambda: "Connection refused" in front.psql("select 1", hostaddr=IPV6), "the socket to be closed")
                assert front.psql("select 1") == "1"
                assert [session.execute("select 1").fetchone() for session in (first, second)] == [(1,), (1,)]
