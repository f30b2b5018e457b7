"""Postgres clients through the proxy: real psql and libpq, a real server with TLS."""

import contextlib
import signal
import socket
import ssl
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest

from neon_services.ground.tls import client_context
from neon_services.protocols import pgwire
from tests.harness.waiting import wait_until
from tests.support.cluster import free_port
from tests.support.link_proxy import LinkProxy, Way
from tests.support.proxy_support import (
    DATABASE,
    ENDPOINT,
    PASSWORD,
    USER,
    ZONE,
    FakeEndpoint,
    Front,
    another_proxy,
    running_front,
)
from tests.support.wire import Wire

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

HANDSHAKE_TIMEOUT_S = 3.0
SSL_REQUEST = struct.pack("!ii", 8, pgwire.SSL_REQUEST)


@pytest.fixture(scope="module")
def front() -> Iterator[Front]:
    # One test breaks off all along a ClientHello. With a post-quantum key share, that takes more connections than the default.
    rate = ("--client-rps-limit", "10000@1s")
    with running_front("--handshake-timeout", f"{HANDSHAKE_TIMEOUT_S}s", "--wake-timeout", "4s", *rate) as front:
        yield front


@pytest.fixture(autouse=True)
def nothing_leaks(front: Front) -> Iterator[None]:
    yield
    front.wait_idle()


# -- the ways in


def test_tls_goes_through_to_the_compute(front: Front) -> None:
    said = front.psql("select current_user, current_database(), ssl, version from pg_stat_ssl where pid = pg_backend_pid()")
    assert said == f"{USER}|{DATABASE}|t|TLSv1.3"


@pytest.mark.parametrize(
    "options",
    [
        {"options": f"endpoint={ENDPOINT} -c work_mem=3MB", "sslsni": "0"},
        {"options": "-c work_mem=3MB", "sslnegotiation": "direct"},
        {"options": f"project={ENDPOINT} -c work_mem=3MB", "sslnegotiation": "direct", "sslsni": "0"},
    ],
    ids=["option instead of SNI", "TLS at once", "both"],
)
def test_tls_that_ends_here_binds_passwords_all_the_same(front: Front, options: dict[str, str]) -> None:
    with psycopg.connect(front.connstr(**options)) as session:
        assert session.execute("show work_mem").fetchone() == ("3MB",)
        assert session.pgconn.used_password


def test_a_compute_with_a_certificate_of_its_own(front: Front) -> None:
    """Where TLS ends at the proxy, the password is then bound to none, and not refused for being bound to the wrong one."""
    access, own = front.server.pgdata / "pg_hba.conf", (front.directory / "server.crt").read_bytes()
    certificate, key = front.server.pgdata / "server.crt", front.server.pgdata / "server.key"
    before = access.read_text(), key.read_bytes()
    new_key, new_certificate, _ = front.authority.issue(f"*.{ZONE}")

    def take(rules: str, key_pem: bytes, certificate_pem: bytes) -> None:
        access.write_text(rules)
        key.write_bytes(key_pem)
        certificate.write_bytes(certificate_pem)
        front.server.query("select pg_reload_conf()")

    options = {"sslsni": "0", "options": f"endpoint={ENDPOINT}", "channel_binding": "prefer"}
    shows = "select ssl from pg_stat_ssl where pid = pg_backend_pid()"
    try:
        take(f"{before[0]}hostnossl all {USER} 127.0.0.1/32 scram-sha-256\n", new_key, new_certificate)
        wait_until(lambda: front.psql(shows, **options) == "f", "the server to have another certificate")
        assert front.psql(shows) == "t", "TLS that goes through binds passwords all the same"
    finally:
        take(before[0], before[1], own)
        wait_until(lambda: front.psql(shows, **options) == "t", "the server to have the proxy's certificate again")


def test_an_endpoint_in_front_of_the_password(front: Front) -> None:
    options = {"sslsni": "0", "channel_binding": "prefer", "options": "-c work_mem=3MB"}
    assert front.psql("show work_mem", password=f"endpoint={ENDPOINT};{PASSWORD}", **options) == "3MB"
    refused = front.psql("select 1", password=f"endpoint={ENDPOINT};wrong", **options)
    assert 'password authentication failed for user "app_owner"' in refused


def test_a_pooled_name_is_the_endpoint_itself(front: Front) -> None:
    assert front.psql("select 1", f"{ENDPOINT}-pooler") == "1"


def test_branches_may_be_named_with_a_moment(front: Front) -> None:
    front.plane.endpoints["br-green-field-1"] = FakeEndpoint(front.server.port)
    options = "neon_lsn:0/1A2B3C4 -c geqo=off"
    assert front.psql("show geqo", "br-green-field-1", options=options) == "off"
    assert front.plane.asked[-1][1]["options"] == "neon_lsn:0/1A2B3C4"


# -- what clients are told


def test_errors_have_the_words_that_people_search_for(front: Front) -> None:
    free = free_port()
    front.plane.endpoints |= {
        "ep-disabled": FakeEndpoint(free, status=406),
        "ep-locked": FakeEndpoint(free, status=423),
        "ep-dead": FakeEndpoint(free),
        "ep-guarded": FakeEndpoint(front.server.port, allowed_ips=["10.0.0.0/8"]),
    }
    expected = {
        "ep-nowhere": "Control plane request failed: endpoint cannot be found",
        "ep-disabled": "Control plane request failed: endpoint is disabled",
        "ep-locked": "Control plane request failed: endpoint is temporarily unavailable",
        "ep-dead": "Couldn't connect to compute node",
        "ep-guarded": "This IP address 127.0.0.1 is not allowed to connect to this endpoint",
    }
    with ThreadPoolExecutor(len(expected)) as pool:
        for endpoint, said in zip(expected, pool.map(lambda endpoint: front.psql("select 1", endpoint), expected), strict=True):
            assert f"ERROR:  {expected[endpoint]}" in said
    assert front.plane.wakes("ep-guarded") == 0, "who may not connect wakes nothing"
    assert front.plane.wakes("ep-dead") > 1
    assert "Endpoint ID is not specified" in front.psql("select 1", sslsni="0", channel_binding="prefer")
    assert "Inconsistent project name" in front.psql("select 1", "br-a", options=f"endpoint={ENDPOINT}")
    insecure = front.psql("select 1", sslmode="disable", channel_binding="disable", sslrootcert="")
    assert "connection is insecure (try using `sslmode=require`)" in insecure
    assert 'password authentication failed for user "app_owner"' in front.psql("select 1", password="wrong")


# -- waking


def test_many_clients_wake_an_endpoint_once(front: Front) -> None:
    started = threading.Event()
    front.plane.endpoints["ep-asleep"] = FakeEndpoint(front.server.port, wake=lambda: started.wait(10) and None)
    with ThreadPoolExecutor(20) as pool:
        answers = [pool.submit(front.psql, "select 1", "ep-asleep") for _ in range(20)]
        front.wait_for_connections(20)
        started.set()
        assert {answer.result() for answer in answers} == {"1"}
    assert front.psql("select 1", "ep-asleep") == "1"
    assert front.plane.wakes("ep-asleep") == 1


def far(link: LinkProxy) -> str:
    return f"ep-far-{link.port}"


@pytest.fixture
def link(front: Front) -> Iterator[LinkProxy]:
    """A way to the server that can break; the endpoint ``far(link)`` is at its end."""
    link = LinkProxy(front.server.port)
    front.plane.endpoints[far(link)] = FakeEndpoint(link.port)
    yield link
    link.close()


def test_an_endpoint_that_moved_is_asked_for_again_once(front: Front, link: LinkProxy) -> None:
    assert front.psql("select 1", far(link)) == front.psql("select 1", far(link)) == "1"
    assert front.plane.wakes(far(link)) == 1
    link.cut()
    front.plane.endpoints[far(link)].port = front.server.port
    with ThreadPoolExecutor(10) as pool:
        assert set(pool.map(lambda _: front.psql("select 1", far(link)), range(10))) == {"1"}
    assert front.plane.wakes(far(link)) == 2


def test_a_compute_that_accepts_and_says_nothing_is_given_up(front: Front, link: LinkProxy) -> None:
    link.stall(Way.TO_CLIENT)
    assert "Couldn't connect to compute node" in front.psql("select 1", far(link))
    front.wait_idle()  # before the link ends, and all that goes through it


def test_sessions_end_when_the_way_to_the_compute_does(front: Front, link: LinkProxy) -> None:
    with psycopg.connect(front.connstr(far(link)), autocommit=True) as session:
        session.execute("select 1")
        link.cut()
        with pytest.raises(psycopg.OperationalError):
            session.execute("select 1")


def test_an_endpoint_that_is_busy_is_asked_again(front: Front) -> None:
    """The control plane says to try again, and then it is ready."""
    busy = front.plane.endpoints["ep-busy"] = FakeEndpoint(front.server.port, status=423)
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(front.psql, "select 1", "ep-busy")
        wait_until(lambda: front.plane.wakes("ep-busy") > 1, "the second question")
        busy.status = 200
        assert answer.result() == "1"


def test_a_client_that_leaves_while_it_waits_is_forgotten(front: Front) -> None:
    started = threading.Event()
    front.plane.endpoints["ep-slow"] = FakeEndpoint(front.server.port, wake=lambda: started.wait(10) and None)
    client = subprocess.Popen(["psql", "-XAtq", front.connstr("ep-slow"), "-c", "select 1"])
    wait_until(lambda: front.plane.wakes("ep-slow") == 1, "the endpoint to be woken")
    client.kill()
    client.wait()
    front.wait_for_connections(0)
    started.set()


# -- cancelling


@pytest.mark.parametrize(
    "options", [{}, {"sslsni": "0", "options": f"endpoint={ENDPOINT}"}], ids=["passed through", "ended here"]
)
def test_psql_cancels_in_the_clear(front: Front, options: dict[str, str]) -> None:
    client = subprocess.Popen(
        ["psql", "-XAtq", front.connstr(**options), "-c", "select pg_sleep(60)"], stderr=subprocess.PIPE, text=True
    )
    running = "select count(*) from pg_stat_activity where query = 'select pg_sleep(60)' and state = 'active'"
    wait_until(lambda: front.server.query(running) == [(1,)], "the query to run")
    client.send_signal(signal.SIGINT)
    _, errors = client.communicate(timeout=10)
    assert "canceling statement due to user request" in errors


@pytest.mark.parametrize(
    "options",
    [{}, {"sslnegotiation": "direct"}, {"sslsni": "0", "options": f"endpoint={ENDPOINT}"}],
    ids=["passed through", "ended here", "without a name"],
)
def test_newer_clients_cancel_inside_tls(front: Front, options: dict[str, str]) -> None:
    with psycopg.connect(front.connstr(**options), autocommit=True) as session:
        before = front.metric("proxy_cancellation_requests_total")
        running = "select count(*) from pg_stat_activity where query = 'select pg_sleep(60)' and state = 'active'"

        def cancel() -> None:
            wait_until(lambda: front.server.query(running) == [(1,)], "the query to run")
            session.cancel_safe()

        with ThreadPoolExecutor(1) as pool:
            cancelled = pool.submit(cancel)
            with pytest.raises(psycopg.errors.QueryCanceled):
                session.execute("select pg_sleep(60)")
            cancelled.result()
        by_address = front.metric("proxy_cancellation_requests_total") - before
        assert by_address == (1 if "sslsni" in options else 0), "a name is better than an address"


def sleeping(front: Front, count: int, endpoint: str = ENDPOINT) -> list[psycopg.Connection]:
    sessions = [psycopg.connect(front.connstr(endpoint), autocommit=True) for _ in range(count)]
    for session in sessions:
        session.pgconn.send_query(b"select pg_sleep(20)")
        session.pgconn.flush()
    running = "select count(*) from pg_stat_activity where query = 'select pg_sleep(20)' and wait_event = 'PgSleep'"
    wait_until(lambda: front.server.query(running) == [(count,)], "the queries to run")
    return sessions


def outcomes(sessions: list[psycopg.Connection]) -> set[bytes | None]:
    """The SQLSTATEs of their queries."""
    states = {session.pgconn.get_result().error_field(ord("C")) for session in sessions}
    for session in sessions:
        session.close()
    return states


def send_cancel(port: int, packet: bytes, source: str = "127.0.0.1") -> None:
    with socket.create_connection(("127.0.0.1", port), source_address=(source, 0)) as client:
        client.sendall(packet)
        assert client.recv(1) == b""


def test_every_cancel_request_of_a_burst_is_delivered(front: Front) -> None:
    sessions = sleeping(front, 70)
    for key in range(100):
        send_cancel(front.port, struct.pack("!iiii", 16, pgwire.CANCEL_REQUEST, sessions[0].info.backend_pid, key))
    for session in sessions:
        session.pgconn.get_cancel().cancel()
    assert outcomes(sessions) == {b"57014"}


@pytest.mark.parametrize("with_tls", [False, True])
@pytest.mark.parametrize("limit", ["--client-max-connections", "--endpoint-max-sessions"])
def test_a_client_at_its_limits_can_cancel(front: Front, limit: str, with_tls: bool) -> None:
    with another_proxy(front, [front.plane.port], limit, "3") as limited:
        sessions = sleeping(limited, 3)
        assert "Too many connections" in limited.psql("select 1")
        for session in sessions:
            session.cancel_safe() if with_tls else session.pgconn.get_cancel().cancel()
        assert outcomes(sessions) == {b"57014"}


def start_sleeping(front: Front, session: Wire, seconds: float) -> bytes:
    """Returns the request that cancels the query."""
    session.send(f"select pg_sleep({seconds})")
    running = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"
    wait_until(lambda: front.server.query(running) == [(1,)], "the query to run")
    return struct.pack("!ii", 16, pgwire.CANCEL_REQUEST) + session.login[b"K"]


def test_another_proxy_passes_a_cancel_request_on(front: Front) -> None:
    front.plane.proxies = [front.http_port, free_port()]  # the second one is down
    try:
        with another_proxy(front, [front.plane.port]) as other, Wire(front.connstr()) as session:
            assert other.psql("select 1") == "1"
            send_cancel(other.port, start_sleeping(front, session, 20))
            assert ("E", "57014") in session.answer()
    finally:
        front.plane.proxies = []


@pytest.mark.parametrize(("allowed_ips", "is_cancelled"), [([], True), (["127.0.0.1"], False)])
def test_a_cancel_request_may_come_from_any_allowed_address(front: Front, allowed_ips: list[str], is_cancelled: bool) -> None:
    front.plane.endpoints[endpoint := f"ep-behind-nat-{len(allowed_ips)}"] = FakeEndpoint(front.server.port, 200, allowed_ips)
    with Wire(front.connstr(endpoint)) as session:
        send_cancel(front.port, start_sleeping(front, session, 20 if is_cancelled else 2), source="127.0.1.2")
        assert (("E", "57014") in session.answer()) == is_cancelled


def test_only_addresses_without_a_session_have_a_limit_for_cancel_requests(front: Front) -> None:
    guess = struct.pack("!iiii", 16, pgwire.CANCEL_REQUEST, 1, 2)
    with another_proxy(front, [front.plane.port], "--client-rps-limit", "10000@1s") as other, contextlib.ExitStack() as stack:
        for number in range(20):
            front.plane.endpoints[f"ep-many-{number}"] = FakeEndpoint(front.server.port)
            session = stack.enter_context(Wire(other.connstr(f"ep-many-{number}")))
        for _ in range(60):
            send_cancel(other.port, guess, source="127.0.1.2")
        assert other.metric('proxy_cancellation_requests_total{kind="limited"}') > 0
        send_cancel(other.port, start_sleeping(front, session, 20))
        assert ("E", "57014") in session.answer()


def test_libpq_tries_the_next_host_after_an_endpoint_that_cannot_serve(front: Front) -> None:
    front.plane.endpoints["ep-over-quota"] = FakeEndpoint(front.server.port, status=422)
    hosts = ",".join(f"{endpoint}.{ZONE}" for endpoint in ("ep-deleted", "ep-over-quota", ENDPOINT))
    assert front.psql("select 1", host=hosts, hostaddr="127.0.0.1,127.0.0.1,127.0.0.1") == "1"


# -- clients and computes that do not behave


def wait_for_end(client: socket.socket) -> float:
    """Read until the connection ends; how long that took."""
    began = time.monotonic()
    try:
        while client.recv(100):
            pass
    except (ConnectionResetError, ssl.SSLEOFError):  # it ended before all was read that we had sent, or without a word
        pass
    return time.monotonic() - began


def raw(front: Front) -> socket.socket:
    client = socket.create_connection(("127.0.0.1", front.port), timeout=HANDSHAKE_TIMEOUT_S + 5)
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return client


def test_clients_that_say_nothing_more_are_sent_away(front: Front) -> None:
    hello = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc"
    beginnings = [b"", b"\0\0", SSL_REQUEST, SSL_REQUEST + hello[:6], hello]

    def wait(said: bytes) -> float:
        with raw(front) as client:
            client.sendall(said)
            return wait_for_end(client)

    with ThreadPoolExecutor(len(beginnings)) as pool:
        for said, waited in zip(beginnings, pool.map(wait, beginnings), strict=True):
            assert HANDSHAKE_TIMEOUT_S / 2 < waited < HANDSHAKE_TIMEOUT_S + 2, said


def test_clients_that_say_nothing_inside_tls_are_sent_away(front: Front) -> None:
    context = ssl.create_default_context(cafile=str(front.authority.ca_file))
    with context.wrap_socket(raw(front), server_hostname=f"{ENDPOINT}.{ZONE}") as client:
        front.wait_idle()  # while the client is still there
        assert wait_for_end(client) < 1


@pytest.mark.parametrize(
    "said", [b"GET / HTTP/1.1\r\n\r\n", b"\x80" * 64, SSL_REQUEST + b"no TLS, no TLS", struct.pack("!ii", 8, 1)]
)
def test_what_is_no_postgres_client_is_sent_away_at_once(front: Front, said: bytes) -> None:
    with raw(front) as client:
        client.sendall(said)
        assert wait_for_end(client) < HANDSHAKE_TIMEOUT_S / 2


def begin_tls(front: Front) -> tuple[ssl.SSLObject, ssl.MemoryBIO, ssl.MemoryBIO]:
    """A client's side of TLS that has written its ClientHello; what it receives, and what it sends."""
    context = ssl.create_default_context(cafile=str(front.authority.ca_file))
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing, server_hostname=f"{ENDPOINT}.{ZONE}")
    with pytest.raises(ssl.SSLWantReadError):
        tls.do_handshake()
    return tls, incoming, outgoing


@pytest.mark.parametrize("direct", [False, True])
def test_clients_may_break_off_anywhere(front: Front, direct: bool) -> None:
    """Properly or not; the last ones have a compute already. `nothing_leaks` looks at what is left."""
    _, _, outgoing = begin_tls(front)
    said = (b"" if direct else SSL_REQUEST) + outgoing.read()
    for length in [*range(0, len(said), 23), *[len(said)] * 20]:
        for linger in (0, 1):
            with raw(front) as client:
                client.sendall(said[:length])
                if length == len(said) and linger:
                    client.recv(2 if direct else 1)
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1 - linger, 0))


def test_a_slow_client_gets_its_session(front: Front) -> None:
    """Byte by byte, up to the end of the ClientHello."""
    tls, incoming, outgoing = begin_tls(front)
    with raw(front) as client:
        for byte in struct.pack("!ii", 8, pgwire.GSSENC_REQUEST):
            client.sendall(bytes([byte]))
        assert client.recv(10) == b"N"
        client.sendall(SSL_REQUEST)
        assert client.recv(10) == b"S"
        for byte in outgoing.read():
            client.sendall(bytes([byte]))
        while True:
            incoming.write(client.recv(100_000))
            try:
                tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                client.sendall(outgoing.read())
        assert tls.version() == "TLSv1.3"


@pytest.mark.parametrize("options", [{}, {"sslnegotiation": "direct"}], ids=["passed through", "ended here"])
def test_a_client_that_does_not_read_stops_the_compute(front: Front, options: dict[str, str]) -> None:
    """The result is larger than everything that is buffered on the way, and arrives whole in the end."""
    assert front.proxy.popen is not None
    rows = 40_000
    with psycopg.connect(front.connstr(**options)) as session:
        session.pgconn.send_query(f"select repeat('x', 5000) from generate_series(1, {rows})".encode())
        waiting = "select count(*) from pg_stat_activity where wait_event = 'ClientWrite'"
        wait_until(lambda: front.server.query(waiting) == [(1,)], "the server to wait for the client")
        memory = int(subprocess.check_output(["ps", "-o", "rss=", "-p", str(front.proxy.popen.pid)])) // 1024
        assert memory < 150, f"the proxy keeps it all: {memory} MiB"
        result = session.pgconn.get_result()
        assert result is not None and result.ntuples == rows and result.get_value(rows - 1, 0) == b"x" * 5000
        assert session.pgconn.get_result() is None


def test_a_large_query_arrives_whole(front: Front) -> None:
    with psycopg.connect(front.connstr()) as session:
        text = "y" * 30_000_000
        assert session.execute("select length(%s)", (text,)).fetchone() == (len(text),)


def test_sessions_end_with_their_compute(front: Front) -> None:
    with psycopg.connect(front.connstr(), autocommit=True) as session:
        front.server.query(f"select pg_terminate_backend(pid) from pg_stat_activity where usename = '{USER}'")
        with pytest.raises(psycopg.errors.AdminShutdown, match="terminating connection due to administrator command"):
            session.execute("select 1")


def test_sessions_end_with_their_client(front: Front) -> None:
    client = subprocess.Popen(["psql", "-XAtq", front.connstr(), "-c", "select pg_sleep(2)"])
    wait_until(lambda: front.backends() == 1, "the session to begin")
    client.kill()
    client.wait()
    front.wait_for_connections(0)


def test_sessions_go_on_without_a_control_plane(front: Front) -> None:
    assert front.psql("select 1") == "1"
    front.plane.stop()
    try:
        assert front.psql("select 1") == "1"
        assert "endpoint is temporarily unavailable" in front.psql("select 1", "ep-never-seen")
    finally:
        front.plane.start()
    assert front.psql("select 1") == "1"


def test_a_compute_without_tls_is_reached_all_the_same(front: Front) -> None:
    """Then the password cannot be bound to a certificate."""
    access = front.server.pgdata / "pg_hba.conf"
    before = access.read_text()
    try:
        access.write_text(f"{before}hostnossl all {USER} 127.0.0.1/32 scram-sha-256\n")
        front.server.query("alter system set ssl = off")
        front.server.query("select pg_reload_conf()")
        wait_until(lambda: front.server.query("show ssl") == [("off",)], "the server to be without TLS")
        said = front.psql("select ssl from pg_stat_ssl where pid = pg_backend_pid()", channel_binding="prefer")
        assert said == "f"
    finally:
        access.write_text(before)
        front.server.query("alter system reset ssl")
        front.server.query("select pg_reload_conf()")
        wait_until(lambda: front.server.query("show ssl") == [("on",)], "the server to have TLS again")


def test_a_compute_that_agrees_to_tls_and_does_not_speak_it(front: Front) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:

        def serve() -> None:
            connection, _ = listener.accept()
            with connection:
                assert connection.recv(8) == SSL_REQUEST
                connection.sendall(b"S")
                connection.recv(1)
                connection.sendall(b"no TLS, no TLS")

        served = pool.submit(serve)
        front.plane.endpoints["ep-strange"] = FakeEndpoint(listener.getsockname()[1])
        with pytest.raises(psycopg.OperationalError, match="Couldn't connect to compute node"):
            psycopg.connect(front.connstr("ep-strange", sslnegotiation="direct"))
        served.result()


def test_a_compute_that_stops_before_our_tls_handshake_is_asked_for_again(front: Front) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        endpoint = front.plane.endpoints["ep-stopping"] = FakeEndpoint(listener.getsockname()[1])

        def serve() -> None:
            with listener, listener.accept()[0] as proxy:
                proxy.recv(8)
                endpoint.port = front.server.port
                proxy.sendall(b"S")
                proxy.recv(1)

        served = pool.submit(serve)
        with psycopg.connect(front.connstr("ep-stopping", sslnegotiation="direct")) as session:
            assert session.execute("select 1").fetchone() == (1,)
        served.result()


@pytest.mark.parametrize("options", [{}, {"sslnegotiation": "direct"}], ids=["passed through", "ended here"])
def test_hosts_that_vanish_are_noticed(front: Front, options: dict[str, str]) -> None:
    """The kernel asks both sides whether they are still there."""

    def connections(local: int | None, remote: int | None) -> list[str]:
        """Timers of established connections; 02 is that of keepalive."""
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
        port = lambda address: int(address.split(":")[1], 16)  # noqa: E731
        return [r[5][:2] for r in rows if r[3] == "01" and local in (None, port(r[1])) and remote in (None, port(r[2]))]

    with psycopg.connect(front.connstr(**options)):
        wait_until(lambda: connections(front.port, None) == ["02"], "the client to be watched", 5)
        wait_until(lambda: connections(None, front.server.port) == ["02"], "the compute to be watched", 5)


# -- a proxy with other options


def test_limits_hold_before_anything_is_woken(front: Front) -> None:
    options = ["--endpoint-max-sessions", "2", "--endpoint-rps-limit", "1@30s", "--client-max-connections", "3"]
    with another_proxy(front, [front.plane.port], *options) as limited:
        front.plane.endpoints |= {
            "ep-limited": FakeEndpoint(front.server.port),
            "ep-often": FakeEndpoint(front.server.port, status=406),
        }
        with psycopg.connect(limited.connstr("ep-limited")), psycopg.connect(limited.connstr("ep-limited")):
            assert "Too many connections to this endpoint" in limited.psql("select 1", "ep-limited")
            limited.wait_for_connections(2)
            with psycopg.connect(limited.connstr()), pytest.raises(psycopg.OperationalError):
                psycopg.connect(limited.connstr())
        assert front.plane.wakes("ep-limited") == 1
        for attempt in range(31):
            limited.wait_for_connections(0)
            words = "endpoint is disabled" if attempt < 30 else "Too many connections to this endpoint"
            with pytest.raises(psycopg.OperationalError, match=words):
                psycopg.connect(limited.connstr("ep-often"))
        assert front.plane.wakes("ep-often") == 30


def test_whoever_may_not_connect_does_not_use_up_the_limits_of_an_endpoint(front: Front) -> None:
    front.plane.endpoints["ep-fenced"] = FakeEndpoint(front.server.port, allowed_ips=["127.0.0.1"])
    tls = client_context(front.authority.ca_file)
    with another_proxy(front, [front.plane.port], "--endpoint-rps-limit", "1@30s") as limited:
        for _ in range(31):
            stranger = socket.create_connection(("127.0.0.1", limited.port), source_address=("127.0.0.2", 0))
            stranger.sendall(SSL_REQUEST)
            assert stranger.recv(1) == b"S"
            with tls.wrap_socket(stranger, server_hostname=f"ep-fenced.{ZONE}") as session:
                startup = struct.pack("!ii", 16, 3 << 16) + b"user\0a\0\0"
                session.sendall(startup)
                assert b"127.0.0.2 is not allowed" in session.recv(1000)
        assert limited.psql("select 1", "ep-fenced") == "1"


def test_a_dead_control_plane_beside_a_living_one(front: Front) -> None:
    with another_proxy(front, [free_port(), front.plane.port]) as other:
        assert other.psql("select 1") == "1"
