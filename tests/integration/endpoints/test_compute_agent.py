"""The compute agent with a real cluster: endpoints wake, sleep, crash, and keep what was written."""

import os
import signal
import socket
import ssl
import struct
import threading
import time
import urllib.error
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest
from cryptography import x509

from neon_services.ground.ids import TimelineId
from neon_services.local import services
from neon_services.local.processes import give_to_services, make_directory
from tests.harness.credentials import Authority, TokenKey
from tests.harness.waiting import is_running
from tests.support.cluster import PASSWORD, Cluster, descendants, free_port, http, wait_until
from tests.support.endpoint_support import Agent, query

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.quick]


@pytest.fixture(scope="module")
def running_agent(cluster: Cluster) -> Iterator[Agent]:
    made = Agent(cluster)
    made.start()
    yield made
    assert made.process.stop(90) == 0, made.process.tail()


@pytest.fixture
def agent(running_agent: Agent) -> Iterator[Agent]:
    if not running_agent.process.running:
        running_agent.start()
    yield running_agent
    for endpoint in http("GET", f"{running_agent.url}/endpoint")["endpoints"]:
        running_agent.delete(endpoint["endpoint_id"])


def test_a_doubtful_or_late_request_starts_nothing(agent: Agent) -> None:
    config = services.compute_config(agent.cluster.storage_of(agent.cluster.timeline), PASSWORD, {})
    body, url = {"config": config, "pg_version": agent.cluster.major}, f"{agent.url}/endpoint/ep-doubt"
    with pytest.raises(urllib.error.HTTPError, match="NOT_RUNNING"):
        http("PUT", url, body | {"only_if_running": True})
    with pytest.raises(urllib.error.HTTPError, match="408"):
        http("POST", f"{url}/follow", body | {"request": {}, "sent_at": 0.0})
    assert http("GET", f"{agent.url}/running")["ports"] == {}
    port = agent.wake("ep-doubt")["port"]
    assert http("PUT", url, body | {"only_if_running": True})["port"] == port


def test_an_endpoint_takes_orders_from_its_agent_only(agent: Agent) -> None:
    """Every user of the machine reaches its port."""
    port = agent.wake("ep-obeys")["port"] + 1
    for order in ("terminate", "configure", "check_writability"):
        with pytest.raises(urllib.error.HTTPError) as refused:
            http("POST", f"http://127.0.0.1:{port}/{order}", {})
        assert refused.value.code == 403
    assert http("GET", f"http://127.0.0.1:{port}/status")["status"] == "running"


def test_data_written_before_a_suspension_is_there_after_the_wake(agent: Agent) -> None:
    first = agent.wake("ep-one")
    assert (first["state"], first["cold"], first["error"]) == ("active", True, None)
    query(first, "create table kept as select generate_series(1, 1000) g")
    assert agent.wake("ep-one")["cold"] is False
    asleep = agent.suspend("ep-one")
    assert (asleep["state"], asleep["error"], asleep.pop("warning")) == ("idle", None, "")
    assert http("GET", f"{agent.url}/endpoint")["endpoints"] == [asleep]
    assert agent.process.popen is not None
    pid = agent.process.popen.pid
    wait_until(lambda: not list(agent.process.directory.glob("*/pgdata")), "its files to be deleted", 20)
    wait_until(lambda: len(descendants(pid)) == 1, "all but the template of the next start to end", 20)
    again = agent.wake("ep-one")
    assert (again["cold"], again["port"]) == (True, first["port"])
    assert query(again, "select count(*) from kept") == [(1000,)]


def test_a_compute_of_the_past_is_forgotten_when_it_is_idle(agent: Agent) -> None:
    lsn = agent.cluster.timeline_detail()["last_record_lsn"]
    assert agent.wake("past-one", timeout_s=1, storage={"mode": {"Static": lsn}})["state"] == "active"
    wait_until(lambda: not list(agent.process.directory.glob("*past-one*")), "its files to go", 30)
    assert http("GET", f"{agent.url}/endpoint")["endpoints"] == []


def test_many_wakes_at_once_start_it_once(agent: Agent) -> None:
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda _: agent.wake("ep-many"), range(8)))
        assert sorted(answer["cold"] for answer in answers) == [False] * 7 + [True]
        assert {query(answer, "select 1")[0][0] for answer in answers} == {1}
        # of two endpoints on one timeline the newer one wins, so a second endpoint gets a branch
        branch = TimelineId.generate()
        agent.cluster.create_timeline(branch, ancestor=agent.cluster.timeline)
        other = agent.wake("ep-other", branch)
        assert other["port"] != answers[0]["port"]
        assert query(other, "select 1") == query(answers[0], "select 1")


def test_an_unused_endpoint_goes_to_sleep_and_a_used_one_does_not(agent: Agent) -> None:
    endpoint = agent.wake("ep-idle", timeout_s=2)
    address = {"host": endpoint["host"], "port": endpoint["port"], "user": services.SUPERUSER, "password": PASSWORD}
    with psycopg.connect(**address, dbname="postgres", autocommit=True) as session:
        session.execute("select pg_sleep(6)")
        for _ in range(5):  # whoever decides by it sees the latest use, not that of a second ago
            before = datetime.now(UTC)
            session.execute("select 1")
            status = http("GET", f"http://127.0.0.1:{endpoint['http_port']}/status?look")
            assert datetime.fromisoformat(status["last_active"]) >= before
    assert agent.look("ep-idle")["state"] == "active"
    wait_until(lambda: agent.look("ep-idle")["state"] == "idle", "the endpoint to be suspended", 20)
    assert agent.look("ep-idle")["error"] is None


def test_no_statement_begins_between_the_decision_to_suspend_and_the_stop(agent: Agent) -> None:
    def seal() -> bool:
        with socket.socket(socket.AF_UNIX) as api:
            api.connect(str(agent.directory("ep-sealed") / "api"))
            api.sendall(b"POST /seal?idle_ms=0 HTTP/1.0\r\n\r\n")
            with api.makefile("rb") as answer:
                return answer.read().endswith(b"true")

    endpoint = agent.wake("ep-sealed")
    address = {"host": endpoint["host"], "port": endpoint["port"], "user": services.SUPERUSER, "password": PASSWORD}
    with psycopg.connect(**address, dbname="postgres", autocommit=True) as session, ThreadPoolExecutor(1) as thread:
        session.execute("create table sealed (n int)")
        wait_until(seal, "the seal")
        began = time.monotonic()
        session.execute("select")  # no stop follows, so the seal is lifted
        assert time.monotonic() > began + 3
        wait_until(seal, "the seal")
        insert = thread.submit(session.execute, "insert into sealed values (1)")
        agent.suspend("ep-sealed")
        assert isinstance(insert.exception(), psycopg.OperationalError)
    assert query(agent.wake("ep-sealed"), "table sealed") == []


def test_whoever_is_told_active_can_use_it_even_while_it_is_being_suspended(agent: Agent) -> None:
    """Wakes against suspensions: the next wake after a refused connection must mend it."""
    agent.wake("ep-race")
    ended = threading.Event()

    def suspend() -> int:
        count = 0
        while not ended.is_set():
            agent.suspend("ep-race")
            count += 1
        return count

    with ThreadPoolExecutor(1) as pool:
        suspending = pool.submit(suspend)
        try:
            starts = sum(agent.wake("ep-race")["cold"] for _ in range(6))
        finally:
            ended.set()
        assert suspending.result() >= starts > 1
    assert query(agent.wake("ep-race"), "select 1") == [(1,)]


@pytest.mark.parametrize("victim", ["compute_ctl", "postgres"])
def test_a_crashed_compute_is_idle_with_its_error_and_wakes(agent: Agent, victim: str) -> None:
    endpoint = agent.wake("ep-crash")
    query(endpoint, "create table if not exists crashed (id int)")
    query(endpoint, "insert into crashed values (1)")
    before = query(endpoint, "select count(*) from crashed")
    os.kill(agent.pids("ep-crash")[("compute_ctl", "postgres").index(victim)], signal.SIGKILL)
    wait_until(lambda: agent.look("ep-crash")["state"] == "idle", "the crash to be noticed", 10)
    wait_until(lambda: "killed" in (agent.look("ep-crash")["error"] or ""), "the reason of the crash", 10)
    again = agent.wake("ep-crash")
    assert (again["cold"], again["error"]) == (True, None)
    assert query(again, "select count(*) from crashed") == before


def test_a_compute_that_is_asked_twice_stops_in_order(agent: Agent) -> None:
    query(agent.wake("ep-twice"), "create unlogged table twice as select 9 as value")
    os.kill(agent.pids("ep-twice")[0], signal.SIGTERM)  # as from the kernel, when the agent was killed
    wait_until(lambda: "SIGTERM" in agent.directory("ep-twice.log").read_text(), "the first signal", 10)
    agent.suspend("ep-twice")
    assert query(agent.wake("ep-twice"), "select value from twice") == [(9,)]


def test_a_killed_template_of_computes_is_replaced(agent: Agent) -> None:
    query(agent.wake("ep-forked"), "create unlogged table forked as select 8 as value")
    assert agent.process.popen is not None
    os.kill(descendants(agent.process.popen.pid)[0], signal.SIGKILL)  # the kernel asks its computes to stop
    wait_until(lambda: agent.look("ep-forked")["state"] == "idle", "the compute to stop", 20)
    assert query(agent.wake("ep-forked"), "select value from forked") == [(8,)]


def test_a_killed_agent_leaves_nothing_running_and_the_next_one_knows_its_endpoints(agent: Agent) -> None:
    endpoint = agent.wake("ep-orphan")
    query(endpoint, "create unlogged table orphaned as select 7 as value")  # only a stop in order keeps it
    pids = agent.pids("ep-orphan")
    agent.process.kill()
    agent.start()
    again = agent.wake("ep-orphan")  # at once, while the old one is still stopping
    assert (again["cold"], again["port"]) == (True, endpoint["port"])
    assert query(again, "select value from orphaned") == [(7,)]
    assert not any(is_running(pid) for pid in pids)


def test_another_configuration_reaches_a_running_compute_or_restarts_it(agent: Agent) -> None:
    first = agent.wake("ep-conf", work_mem="8MB")
    second = agent.wake("ep-conf", work_mem="9MB")
    assert (second["cold"], second["started_at"]) == (False, first["started_at"])
    assert query(second, "show work_mem") == [("9MB",)]
    branch = TimelineId.generate()
    agent.cluster.create_timeline(branch, ancestor=agent.cluster.timeline)
    query(second, "create table only_on_the_first (id int)")
    third = agent.wake("ep-conf", branch)
    assert (third["cold"], third["port"]) == (True, first["port"])
    assert query(third, "select to_regclass('only_on_the_first')") == [(None,)]


def test_a_compute_does_not_go_back_to_former_safekeepers(agent: Agent) -> None:
    """A control plane may want that which has not read yet that they have changed."""
    first = agent.wake("ep-stays")
    former = {"safekeepers_generation": 0, "safekeeper_connstrings": [f"127.0.0.1:{free_port()}"]}
    second = agent.wake("ep-stays", storage=former)
    assert (second["cold"], second["started_at"]) == (False, first["started_at"])
    query(second, "create table goes_on (id int)")


@pytest.mark.parametrize("setting", ["track_activities = off", "application_name = compute_ctl"])
def test_no_setting_lets_the_idle_timer_suspend_a_running_query(agent: Agent, setting: str) -> None:
    endpoint = agent.wake("ep-busy", timeout_s=2, datestyle="German")
    assert query(endpoint, f"set {setting}; select pg_sleep(4)") == []
    wait_until(lambda: agent.look("ep-busy")["state"] == "idle", "the endpoint to be suspended", 20)


def test_failures_say_why_and_deletion_leaves_nothing(agent: Agent) -> None:
    with pytest.raises(urllib.error.HTTPError, match="Postgres cannot start: invalid value for parameter") as refused:
        agent.wake("ep-wrong", shared_buffers="none")
    assert refused.value.code == 422
    failed = agent.look("ep-wrong")
    assert failed["state"] == "idle"
    assert 'invalid value for parameter "shared_buffers": "none"' in failed["error"]
    agent.wake("ep-gone")
    for endpoint in ("ep-gone", "ep-wrong", "ep-never-was"):
        agent.delete(endpoint)
        assert not list(agent.process.directory.glob(f"{endpoint}*"))
        with pytest.raises(urllib.error.HTTPError) as missing:
            agent.look(endpoint)
        assert missing.value.code == 404


def test_one_silent_compute_does_not_make_the_host_silent(agent: Agent) -> None:
    agent.wake("ep-silent")
    compute_ctl, _ = agent.pids("ep-silent")
    os.kill(compute_ctl, signal.SIGSTOP)
    try:
        assert len(http("GET", f"{agent.url}/endpoint", timeout=10)["endpoints"]) == 1
    finally:
        os.kill(compute_ctl, signal.SIGCONT)


def test_a_port_that_proxies_may_remember_is_given_to_nobody(agent: Agent) -> None:
    """A name always prefers the same port."""
    first = agent.wake("ep-port")["port"]
    agent.suspend("ep-port")
    with socket.create_server(("127.0.0.1", first)):
        second = agent.wake("ep-port")["port"]
    agent.delete("ep-port")
    assert len({first, second, agent.wake("ep-port")["port"]}) == 3


def test_a_restarted_agent_keeps_ports_and_directories_that_are_not_its_own(agent: Agent) -> None:
    port = agent.wake("ep-older")["port"]
    agent.process.stop(90)
    make_directory(agent.directory("not-ours"))
    agent.start()
    assert agent.look("ep-older")["port"] == port
    assert agent.directory("not-ours").exists()


def serial_number(endpoint: dict[str, Any]) -> int:
    """Of the certificate that Postgres shows."""
    with socket.create_connection((endpoint["host"], endpoint["port"]), 10) as connection:
        connection.sendall(struct.pack("!II", 8, 80877103))  # SSLRequest
        assert connection.recv(1) == b"S"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with context.wrap_socket(connection) as encrypted:
            shown = encrypted.getpeercert(binary_form=True)
            assert shown is not None
            return x509.load_der_x509_certificate(shown).serial_number


def test_tokens_are_asked_for_and_a_renewed_certificate_reaches_running_endpoints(
    cluster: Cluster, running_agent: Agent
) -> None:
    if running_agent.process.running:
        running_agent.process.stop(90)  # the directory is for one agent at a time
    directory = cluster.base / "agent-keys"
    make_directory(directory)
    key, authority = TokenKey(), Authority(directory)
    (directory / "keys.pem").write_bytes(key.public_pem)

    def install() -> int:
        serial = authority.install(directory, "*.example.org")
        (directory / "server.key").chmod(0o600)
        give_to_services(directory / "server.key")
        return serial

    before = install()
    files = {"--tls-certificate": "server.crt", "--tls-key": "server.key", "--http-auth-public-key-path": "keys.pem"}
    options = [part for option, name in files.items() for part in (option, str(directory / name))]
    agent = Agent(
        cluster, *options, "--ssl-cert-reload-period", "200ms", token=key.token("compute_agent", compute_host="compute1")
    )
    agent.start()
    try:
        endpoint = agent.wake("ep-tls")
        assert serial_number(endpoint) == before
        after = install()
        wait_until(lambda: serial_number(endpoint) == after, "Postgres to show the new certificate", 20)
        for token, status in (
            (None, 401),
            (key.expired("admin"), 401),
            (key.token("safekeeperdata"), 403),
            (key.token("admin"), 403),
        ):
            agent.token = token
            with pytest.raises(urllib.error.HTTPError) as refused:
                agent.wake("ep-tls")
            assert refused.value.code == status
    finally:
        assert agent.process.stop(90) == 0, agent.process.tail()


def test_a_host_runs_only_so_many_endpoints_at_once(cluster: Cluster, running_agent: Agent) -> None:
    if running_agent.process.running:
        running_agent.process.stop(90)  # the directory is for one agent at a time
    branch = TimelineId.generate()
    cluster.create_timeline(branch, ancestor=cluster.timeline)
    agent = Agent(cluster, "--max-running", "1")
    agent.start()
    try:
        agent.wake("ep-first")
        with pytest.raises(urllib.error.HTTPError) as refused:
            agent.wake("ep-second", branch)
        assert (refused.value.code, agent.wake("ep-first")["cold"]) == (507, False)
        assert http("GET", f"{agent.url}/status")["running"] == 1
        agent.suspend("ep-first")
        assert agent.wake("ep-second", branch)["state"] == "active"
    finally:
        assert agent.process.stop(90) == 0, agent.process.tail()
