"""Drains and probes of a compute host whose endpoints serve while its agent does not answer."""

import contextlib
import signal

import pytest

from tests.harness.waiting import wait_until
from tests.support.failover_support import Served, running_redundant

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture(scope="module")
def whole():
    # The control plane probes endpoints at their agent's address.
    with running_redundant("absent-agent", agent_options=("--advertise-host", "127.0.0.1"), offline_s=20) as running:
        yield running


@pytest.fixture
def project(whole):
    project = Served(whole, "served", standby=False)
    project.query("create unlogged table scratch as select 1 as one")
    project.wait_until_watched()
    yield project
    for host in whole.hosts.values():
        schedule(whole, host, "Active")
    project.api("DELETE", project.path)


def schedule(whole, host, scheduling):
    whole.control.operate("PUT", f"/compute_host/{host.name}/config", {"scheduling": scheduling})


@contextlib.contextmanager
def stalled(host):
    host.process.popen.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        host.process.popen.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def crashed(host):
    host.process.popen.kill()
    host.process.popen.wait()
    try:
        yield
    finally:
        host.start()


def test_probes_leave_no_error_in_the_log_of_an_endpoint(whole, project):
    host = project.host
    with stalled(host):
        whole.wait_for_probes(8)
    project.query("do $$ begin raise log 'after the probes'; end $$")
    wait_until(lambda: "after the probes" in project.log(), "the log", 30)
    assert "could not accept" not in project.log() and "GSS" not in project.log()


@pytest.mark.parametrize("absent", [stalled, crashed])
def test_a_drain_waits_for_the_agent_to_stop_the_endpoint_cleanly(whole, project, absent):
    left, failure = project.host, f"draining endpoint {project.endpoint_id}: GET"
    with absent(left):
        schedule(whole, left, "Draining")
        wait_until(lambda: project.host is not left or failure in whole.control.process.log.read_text(), "an attempt", 40)
        assert project.host is left
    wait_until(lambda: project.host is not left, "the move", 60)
    assert project.query("table scratch") == [(1,)]


def test_a_drain_ends_although_the_agent_stays_away(whole, project):
    left = project.host
    project.query("create table kept as select 1 as one")
    with stalled(left):
        schedule(whole, left, "Draining")
        wait_until(lambda: project.host is not left, "the move", 150)
        assert project.query("table kept") == [(1,)]
