"""Planned work under load. ``bench_sessions`` has the pauses."""

import subprocess
import urllib.error
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from neon_services.admin.client import Client
from neon_services.admin.cluster import Cluster
from neon_services.admin.placement import switch_over
from neon_services.ground.errors import NeonError
from neon_services.ground.net import parse_endpoint
from tests.harness.waiting import wait_until
from tests.support.wire import SYNC, parse, run


@pytest.mark.parametrize("event", ["restart", "switch_over", "drain_host"])
def test_64_busy_clients_lose_and_double_nothing(project, event):
    project.sql("drop table if exists counts; create table counts as select generate_series(0, 63) as who, 0 as n")
    counts, is_over = [0] * 64, False

    def work(who):
        with project.connect() as session:
            session.value(parse("add", f"update counts set n = n + 1 where who = {who} returning n") + SYNC)
            while not is_over:
                session.value("begin" if who % 2 else "select pg_sleep(0.02)")
                assert session.value(run("add")) == str(counts[who] + 1)
                session.value("commit")
                counts[who] += 1

    with ThreadPoolExecutor(64) as threads:
        clients = [threads.submit(work, who) for who in range(64)]
        try:
            wait_until(lambda: all(counts), "all clients", 60)
            getattr(project, event)()
            most = list(counts)
            wait_until(lambda: all(c.done() or counts[i] > most[i] + 1 for i, c in enumerate(clients)), "more commits", 60)
        finally:
            is_over = True
        for client in clients:
            client.result()
    assert project.sql("select sum(n) from counts") == str(sum(counts))
    assert "running on parked files" in project.log()
    assert project.stored().endpoints[project.endpoint_id].standby_host == ""


def test_a_transaction_that_stays_open_fails_alone(project):
    with project.connect() as idle, project.ending("in_flight", "in progress") as stubborn:
        stubborn.value("begin; create table unfinished ()")
        project.switch_over()
        assert idle.value("select to_regclass('unfinished')") is None


def test_the_command_names_its_target_or_the_mistake(project):
    whole, first = project.whole, project.host.name
    cluster = Cluster(Client(whole.base / "tokens/signing.pem", {}), parse_endpoint(whole.control.url, what="test"))
    with project.connect() as session:
        backend = session.value("select pg_backend_pid()")
        assert f"stays on {first}. It has a new compute" in switch_over(cluster, project.endpoint_id, first).message
        assert session.value("select pg_backend_pid()") != backend
        assert f"from {first} to" in switch_over(cluster, project.endpoint_id, None).message
    for endpoint_id, host, text in (("ep-none", None, "ep-none"), (project.endpoint_id, "host9", "choose one of host1")):
        with pytest.raises(NeonError, match=text):
            switch_over(cluster, endpoint_id, host)
    with pytest.raises(urllib.error.HTTPError, match="404"):
        whole.control.operate("POST", "/compute_host/host9/renew")
    assert whole.control.operate("POST", f"/compute_host/{project.host.name}/renew") == {"endpoints": []}


def test_a_new_proxy_refuses_no_connection_and_the_old_one_ends_with_its_sessions(project):
    proxy = project.whole.control.proxy
    old = proxy.popen
    with psycopg.connect(project.root, autocommit=True) as session, ThreadPoolExecutor(2) as threads:
        broken = subprocess.run([*proxy.argv, "--detach", "--tls-key=/nonexistent"], capture_output=True, text=True)
        assert broken.returncode == 1 and "/nonexistent" in broken.stderr
        sleeping = threads.submit(session.execute, "select pg_sleep(100)")
        replacing = threads.submit(lambda: [project.replace_proxy() for _ in range(2)])
        while not replacing.done():
            assert project.sql("select 1") == "1"
        replacing.result()
        session.cancel()
        assert isinstance(sleeping.exception(), psycopg.errors.QueryCanceled)
        project.switch_over()
        assert session.execute("select 1").fetchone() == (1,) and old.poll() is None
    assert old.wait(60) == 0
