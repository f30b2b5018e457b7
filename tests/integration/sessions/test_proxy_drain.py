"""A proxy that stops closes each session between two transactions, whichever way the session takes through it."""

import signal
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from neon_services.local.services import wait_ready
from neon_services.protocols.pgwire import query
from tests.harness.waiting import wait_until
from tests.support.failover_support import running_redundant
from tests.support.kept_sessions import Keeping

GOODBYE = [("E", "57P01"), ("", b"")]
SLEEPING = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"


@contextmanager
def restarted(whole, timeout):
    proxy = whole.control.proxy

    def restart(argv):
        assert proxy.stop() == 0
        proxy.argv = argv
        proxy.start()
        wait_ready(proxy, f"http://{argv[argv.index('--http') + 1]}/status")

    usual = proxy.argv
    restart([*usual, "--drain-timeout", timeout])
    yield proxy
    restart(usual)


def begin_drain(project, proxy):
    def refuses():
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", project.whole.control.proxy_port)) != 0

    proxy.signal(signal.SIGTERM)
    wait_until(refuses, "the drain")


@pytest.fixture(params=["kept", "pooled"])
def uri(request, project):
    project.sql("drop table if exists drained; create table drained (n int)")
    pooled = project.root.replace(project.endpoint_id, f"{project.endpoint_id}-pooler")
    return pooled if request.param == "pooled" else project.root


def test_an_open_transaction_ends_first(whole, project, uri):
    with restarted(whole, "120s") as proxy, project.connect(uri) as idle, project.connect(uri) as working:
        working.ask("begin; insert into drained values (1)")
        idle.value("select 1")
        begin_drain(project, proxy)
        assert idle.answer() == GOODBYE and "connect again" in idle.error
        assert working.ask("select pg_sleep(3)")[-1] == ("Z", b"T")  # into the last stage
        assert working.ask("commit")[-1] == ("Z", b"I")
        assert working.answer() == GOODBYE
        assert proxy.popen.wait(60) == 0
    assert project.sql("select count(*) from drained") == "1"


def test_a_client_without_pauses_loses_only_a_request_that_was_not_executed(whole, project, uri):
    def work(_):
        with project.connect(uri) as session:
            working.append(session)
            for committed in range(1_000_000):
                if session.ask("begin; insert into drained values (1)") == GOODBYE:
                    return committed
                assert session.ask("commit")[-1] == ("Z", b"I")
        raise AssertionError("the proxy has not closed the session")

    working = []
    with restarted(whole, "120s") as proxy, ThreadPoolExecutor(4) as threads:
        counts = threads.map(work, range(4))
        wait_until(lambda: len(working) == 4, "the clients")
        begin_drain(project, proxy)
        committed = sum(counts)
    assert project.sql("select count(*) from drained") == str(committed)


def test_a_kept_session_finishes_its_pipeline(whole, project):
    with restarted(whole, "120s") as proxy, project.connect() as session:
        session.send(query("select pg_sleep(3)") + query("select pg_sleep(1)"))
        wait_until(lambda: project.sql(SLEEPING) == "1", "the first statement")
        begin_drain(project, proxy)
        assert [session.answer()[-1] for _ in range(2)] == [("Z", b"I")] * 2
        assert session.answer() == GOODBYE


def test_a_session_without_a_backend_is_closed(whole, project):
    with restarted(whole, "120s") as proxy, project.connect() as session:
        session.value("select 1")
        project.suspend()
        begin_drain(project, proxy)
        assert session.answer() == GOODBYE


@pytest.fixture
def with_certificates():
    """A cluster whose computes have a certificate, so that TLS passes through the proxy."""
    with running_redundant("passed-through") as running:
        tls = running.base / "tls"
        for host in running.hosts.values():
            host.kill()
            host.process.argv += ["--tls-certificate", str(tls / "server.crt"), "--tls-key", str(tls / "server.key")]
            host.start()
        yield running


@pytest.mark.parametrize(("cluster", "end"), [("whole", GOODBYE), ("with_certificates", [("", b"")])])
def test_a_session_that_is_not_kept_gets_its_answer(request, cluster, end):
    whole = request.getfixturevalue(cluster)
    project = Keeping(whole, "not kept", keep_sessions=False)
    with restarted(whole, "120s") as proxy, project.connect() as session:
        session.send("select pg_sleep(4)")
        wait_until(lambda: project.sql(SLEEPING) == "1", "the statement")
        begin_drain(project, proxy)
        assert session.answer()[-1] == ("Z", b"I")
        assert session.answer() == end
        assert proxy.popen.wait(60) == 0


def test_a_forgotten_transaction_is_cut_off_at_the_limit(whole, project):
    with restarted(whole, "1s") as proxy, project.connect() as session:
        session.ask("begin")
        assert proxy.stop() == 0
        assert "1 connections were not idle within 1 s" in proxy.tail()
