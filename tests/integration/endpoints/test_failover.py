"""Failover of endpoints and pageservers, with real processes. ``bench_failover`` has the times."""

import asyncio
import json
import random
import re
import urllib.error

import psycopg
import pytest

from neon_services.admin.client import Client
from neon_services.admin.cluster import Cluster
from neon_services.admin.reports import status
from neon_services.control_plane.reconcile.running_notes import read_running
from neon_services.ground.net import parse_endpoint
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.local import services
from tests.support.cluster import descendants, wait_until
from tests.support.failover_support import Served, metric, running_redundant
from tests.support.freezing import frozen
from tests.support.histories import Clients

_TABLES = """
create table t (id int primary key, v int, pad text);
insert into t select g, 0, repeat('x', 200) from generate_series(1, 40000) g;
create unlogged table scratch as select 1 as one;
create sequence numbers
"""
_SUMS = "select count(*), sum(v) from t"


@pytest.fixture
def whole():
    """More patient than the default, so that a busy machine causes no failovers besides the expected ones."""
    with running_redundant("failover", offline_s=7) as running:
        yield running


@pytest.fixture
def with_defaults():
    with running_redundant("failovers") as running:
        yield running


def fetched_pages(project):
    port = re.search(r"&port=(\d+)", project.direct_uri())[1]
    return services.http("GET", f"http://{project.host.address}:{int(port) + 1}/status")["figures"]["fetched_pages"]


def test_a_standby_and_a_new_branch_fetch_what_a_running_primary_has_read(whole):
    project = Served(whole, "hot", standby=False)
    # The standby's own choice, the smallest relations, then has no room for the table.
    settings = {"neon.hot_pages_interval": "1s", "effective_cache_size": "24MB"}
    project.change(settings={"pg_settings": settings})
    for table, rows in (("t", 80_000), ("a", 70_000), ("b", 70_000)):
        project.query(f"create table {table} as select g as v, repeat('x', 200) from generate_series(1, {rows}) g")
    project.query("vacuum")
    project.change(settings={"pg_settings": settings | {"effective_cache_size": "8MB"}})
    project.api("POST", f"{project.path}/endpoints/{project.endpoint_id}/restart")
    project.change(standby=True, settings={"pg_settings": settings})
    project.wait_until_watched()
    (other,) = set(whole.hosts.values()) - {project.host}
    ((path,),) = project.query("select replace(pg_relation_filepath('t'), 'base', 'base.neon')")

    def cached(endpoint, hosts):
        return sum(file.stat().st_blocks * 512 for host in hosts for file in host.directory.glob(f"{endpoint}/*/{path}"))

    wait_until(lambda: "prewarmed" in (other.directory / f"{project.endpoint_id}.log").read_text(), "the standby's start")
    assert cached(project.endpoint_id, [other]) < 15e6
    project.query(_SUMS)
    wait_until(lambda: cached(project.endpoint_id, [other]) > 15e6, "the standby to follow the primary's reads")
    project.query("select 1", branch := project.make_branch("child"))
    wait_until(lambda: cached(project.endpoint(branch)["id"], whole.hosts.values()) > 15e6, "the branch's prewarming")


def test_a_standby_is_promoted_with_its_cache_and_dead_sessions_end(whole):
    project = Served(whole, "standby", standby=False)
    project.query(_TABLES)
    assert project.change(standby=True)["standby"]
    project.wait_until_watched()
    lost = project.host
    (other,) = set(whole.hosts.values()) - {lost}
    standby_log = other.directory / f"{project.endpoint_id}.log"
    wait_until(lambda: "prewarmed the local cache" in standby_log.read_text(), "the standby's prewarming")
    with psycopg.connect(project.address, autocommit=True) as session, psycopg.connect(project.address) as unfinished:
        # with no checkpoint after them, these pages are only in the standby's buffers
        session.execute("update t set v = id where id % 3 = 0; create table late as select * from t where id < 5000")
        unfinished.execute("update t set v = -1 where id % 3 = 1")
        number = session.execute("select nextval('numbers')").fetchone()[0]
        session.execute("delete from t where id > 39000 and id % 3 = 2")
        expected = session.execute(_SUMS).fetchall()
        lost.freeze()
        with pytest.raises(psycopg.OperationalError):
            session.execute("select 1")  # only the proxy can end this wait
        with pytest.raises(psycopg.OperationalError):
            unfinished.commit()
    assert project.query(_SUMS) == expected
    assert project.host is other and "running on parked files" in project.log()
    assert fetched_pages(project) < 300  # the table has 1,200
    assert project.query("select count(*), (select count(*) from scratch) from late") == [(4999, 0)]
    assert project.query("select nextval('numbers')")[0][0] > number

    lost.thaw()
    project.wait_until_watched()
    assert json.loads((lost.directory / f"{project.endpoint_id}.json").read_text())["spec"]["standby"]
    project.query("update t set v = v + 1")
    project.api("POST", f"{project.path}/endpoints/{project.endpoint_id}/restart")  # the storage agrees with that cache
    assert project.query(_SUMS) == [(expected[0][0], sum(expected[0]))]

    assert "standby_state" not in project.change(standby=False)
    wait_until(lambda: not (lost.directory / f"{project.endpoint_id}.json").exists(), "the standby's removal")


def test_the_standby_of_a_frozen_postgres_is_promoted(whole):
    project = Served(whole, "hung", standby=True)
    project.query("create table t as select 1 as one")
    project.wait_until_watched()
    first = project.host
    postmaster = int((first.directory / project.endpoint_id / "pgdata/postmaster.pid").read_text().split()[0])
    with frozen(postmaster, *descendants(postmaster)):
        wait_until(lambda: runs_elsewhere(project, first), "the failover", 120)
    assert "which has a hung compute" in whole.control.process.tail(200)
    assert "promoting the standby" in project.host.process.tail(200)
    assert project.query("table t") == [(1,)]
    project.wait_until_watched()  # the old host has the next standby


def test_running_endpoints_leave_a_dead_host_without_a_client(whole):
    projects = [Served(whole, f"p{number}", standby=False) for number in range(3)]
    running, sleeping = next((a, b) for a in projects for b in projects if a is not b and a.host is b.host)
    running.query("create table t as select 7 as v")
    sleeping.api("POST", f"{sleeping.path}/endpoints/{sleeping.endpoint_id}/suspend")
    running.wait_until_watched()
    lost = running.host
    lost.kill()
    wait_until(lambda: runs_elsewhere(running, lost), "the failover", 60)
    assert sleeping.host is lost
    assert running.query("table t") == [(7,)] and sleeping.query("select 1") == [(1,)]
    assert metric(f"{whole.control.url}/metrics", 'control_plane_failovers_total{kind="endpoint"}') == 2


def test_after_a_false_alarm_the_old_primary_commits_nothing(whole):
    project = Served(whole, "alarm", standby=True)
    project.query("create table t (v int)")
    project.wait_until_watched()
    hidden = project.host
    with psycopg.connect(project.direct_uri(), autocommit=True) as stale:
        stale.execute("insert into t values (1)")
        hidden.hide()
        wait_until(lambda: runs_elsewhere(project, hidden), "the failover", 60)
        with pytest.raises(psycopg.OperationalError):
            stale.execute("insert into t values (2)")
    assert project.query("table t") == [(1,)]
    with pytest.raises(urllib.error.HTTPError, match="422"):
        project.add_replica(standby=True)


def test_a_start_that_arrives_after_the_partition_does_not_fence_the_new_primary(whole):
    project = Served(whole, "late", standby=True)
    project.wait_until_watched()
    hidden = project.host
    hidden.hide()
    project.api("POST", f"{project.path}/endpoints/{project.endpoint_id}/start")  # it ends on the other host
    assert project.host is not hidden
    wait_until(lambda: "the compute was stopped" in hidden.process.tail(50), "the old primary's end", 60)
    with psycopg.connect(project.address, autocommit=True) as session:
        hidden.link.heal()
        project.wait_until_watched()
        session.execute("create table t ()")


def test_a_control_plane_that_starts_after_the_loss_promotes_the_standby(whole):
    project = Served(whole, "restart", standby=True)
    project.wait_until_watched()
    lost = project.host
    whole.control.process.kill()
    lost.freeze()
    whole.control.process.start()
    wait_until(lambda: project.host is not lost, "the failover", 50)


def runs_elsewhere(project, lost):
    """By the agent's own list, which wakes nothing."""
    return project.host is not lost and project.endpoint()["current_state"] == "active"


def test_a_control_plane_that_starts_after_the_loss_moves_what_was_noted_as_running(whole):
    project = Served(whole, "noted", standby=False)
    lost, bucket = project.host, LocalFsStorage(whole.base / "remote")
    wait_until(lambda: asyncio.run(read_running(bucket)) == {lost.name: [project.endpoint_id]}, "the note", 60)
    whole.control.process.kill()
    lost.kill()
    whole.control.process.start()
    wait_until(lambda: project.host is not lost, "the failover", 60)
    wait_until(lambda: runs_elsewhere(project, lost), "the start", 60)


def test_an_endpoint_whose_new_host_is_lost_before_it_runs_moves_again(whole):
    project = Served(whole, "twice", standby=False)
    project.wait_until_watched()
    first = project.host
    (second,) = set(whole.hosts.values()) - {first}
    first.kill()
    with frozen(whole.pageserver.popen.pid):  # no start can end
        wait_until(lambda: (second.directory / f"{project.endpoint_id}.json").exists(), "the start on the second host", 60)
        second.kill()
    wait_until(lambda: f"failover of endpoint {project.endpoint_id}" in whole.control.process.tail(200), "its failure", 60)
    admin = Cluster(Client(whole.tokens.signing_key, {}), parse_endpoint(whole.control.url, what="the control plane"))
    reason = f"endpoint {project.endpoint_id} waits for its failover: no other compute host answers"
    wait_until(lambda: reason in status(admin).problems, "the reason in neon-admin's status", 60)
    assert whole.control.process.tail(500).count(reason) == 1
    first.start()
    wait_until(lambda: runs_elsewhere(project, second), "the second failover", 60)


def test_a_control_plane_that_restarts_between_the_move_and_the_start_starts_the_endpoint(whole):
    project = Served(whole, "between", standby=False)
    project.wait_until_watched()
    lost = project.host
    (other,) = set(whole.hosts.values()) - {lost}
    blocker = other.directory / f"{project.endpoint_id}.new"
    blocker.mkdir()  # the agent cannot write the endpoint's file
    lost.kill()
    wait_until(lambda: f"failover of endpoint {project.endpoint_id}" in whole.control.process.tail(200), "a failed start", 60)
    whole.control.process.kill()
    blocker.rmdir()
    whole.control.process.start()
    wait_until(lambda: metric(f"{whole.control.url}/metrics", "control_plane_probe_rounds_total"), "the control plane", 60)
    wait_until(lambda: runs_elsewhere(project, lost), "the start", 30)
    wait_until(lambda: not project.stored().endpoints[project.endpoint_id].start_until, "the end of the retries", 30)


def test_a_failover_starts_no_suspended_endpoint(whole):
    """One has a standby that is still there. The other is suspended while its start after the move cannot succeed."""
    projects = [Served(whole, f"p{number}", standby=False) for number in range(3)]
    early, late = next((a, b) for a in projects for b in projects if a is not b and a.host is b.host)
    early.change(standby=True)
    early.wait_until_watched()
    early.api("POST", f"{early.path}/endpoints/{early.endpoint_id}/suspend")
    whole.wait_for_probes(14)
    lost = early.host
    (other,) = set(whole.hosts.values()) - {lost}
    blocker = other.directory / f"{late.endpoint_id}.new"
    blocker.mkdir()  # the agent cannot write the endpoint's file
    lost.kill()
    wait_until(lambda: f"failover of endpoint {late.endpoint_id}" in whole.control.process.tail(200), "a failed start", 60)
    late.api("POST", f"{late.path}/endpoints/{late.endpoint_id}/suspend")
    whole.wait_for_probes(4)  # for an attempt that was under way
    blocker.rmdir()
    whole.wait_for_probes(10)
    assert (early.host, late.host) == (lost, other) and late.endpoint()["current_state"] == "idle"


def test_a_host_and_a_pageserver_are_lost_together_while_a_client_connects(whole):
    project = Served(whole, "both", standby=True)
    project.query("create table t as select 7 as v")
    whole.add_pageserver()
    project.wait_until_watched()
    whole.pageservers[1].kill()
    project.host.kill()
    assert project.query("table t", uri=project.address) == [(7,)]
    assert "running on parked files" in project.log()


def test_a_secondary_takes_over_with_the_layers_that_it_has_kept(whole):
    project = Served(whole, "pages", standby=False)
    project.query(_TABLES)
    project.api("POST", f"{project.path}/endpoints/{project.endpoint_id}/restart")
    tenant, timeline = whole.branch_of(project.path, project.main)
    whole.ask_pageserver("PUT", f"/v1/tenant/{tenant}/timeline/{timeline}/checkpoint?wait_until_uploaded=true")
    whole.add_pageserver()
    there, here = (whole.base / base / f"pageserver/tenants/{tenant}/timelines/{timeline}" for base in (".", "second"))

    def files(directory):
        return {path.name: path.stat().st_ino for path in directory.glob("*-v1-????????")}

    wait_until(lambda: files(there) and files(here).keys() == files(there).keys(), "the copies", 90)
    copies = files(here)
    with psycopg.connect(project.address, autocommit=True) as session:
        whole.pageservers[1].kill()
        assert session.execute(_SUMS).fetchall() == [(40000, 0)]  # none of it is in the compute's cache
    assert project.stored().pageserver == 2 and copies.items() <= files(here).items()

    whole.pageservers[1].start()
    wait_until(lambda: project.stored().secondary == 1, "the old pageserver as the secondary", 90)


@pytest.mark.long
def test_fifty_failovers_under_load_lose_nothing(with_defaults):
    """Some clients go past the proxy and stay with a replaced compute, where a second writer would show in the history."""
    rng, project = random.Random(50), Served(with_defaults, "fifty", standby=True)
    direct = [project.direct_uri()]
    clients = Clients(lambda: psycopg.connect(rng.choice([project.address, *direct]), autocommit=True, connect_timeout=20), 50)
    direct.clear()
    clients.prepare()
    project.query("create table rounds (n int)")
    clients.start()
    for number, fault in enumerate(["power loss", "pause", "false alarm", "crash", "power loss"] * 10):
        project.change(standby=number % 7 != 6)
        project.wait_until_watched()
        direct[:] = [project.direct_uri()]
        done, lost = clients.history.acknowledged, project.host
        wait_until(lambda done=done: clients.history.acknowledged > done + 50, "commits", 60)
        {"false alarm": lost.hide, "crash": lost.kill}.get(fault, lost.freeze)()
        wait_until(lambda lost=lost: project.host is not lost, f"failover {number} after a {fault}", 60)
        if fault == "pause":
            lost.thaw()  # while its successor starts
        wait_until(lambda number=number: _commits(project, number), "a commit", 60)
        if fault in ("power loss", "crash"):
            lost.kill()
            lost.start()
        lost.link.heal()
    direct.clear()
    clients.stop()
    assert clients.verdict() == []
    assert project.query("select count(distinct n) from rounds") == [(50,)]
    assert project.stored().endpoints[project.endpoint_id].moves >= 50
    project.api("POST", f"{project.path}/endpoints/{project.endpoint_id}/restart")
    assert clients.verdict() == []  # also from the storage alone


def _commits(project, number):
    try:
        project.query(f"insert into rounds values ({number})", uri=project.address)
    except psycopg.OperationalError:  # the proxy had not heard of the failover yet
        return False
    return True
