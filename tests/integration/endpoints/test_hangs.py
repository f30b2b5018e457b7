"""A process that hangs is a failure like one that dies, and holds up no stop."""

import contextlib
import re
import subprocess
import urllib.request
from pathlib import Path

import psycopg
import pytest

from neon_services.ground.auth import Scope
from neon_services.local.processes import descendants
from neon_services.local.services import http
from tests.harness.waiting import wait_until
from tests.support.api_support import ApiProject
from tests.support.freezing import frozen

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster, pytest.mark.long]


def directory(whole, project):
    return whole.base / "compute_agent" / project.endpoint()["id"]


def postmaster(whole, project):
    return int((directory(whole, project) / "pgdata/postmaster.pid").read_text().split()[0])


def test_a_frozen_postgres_is_replaced_and_one_without_a_free_connection_is_not(whole):
    hung, full = ApiProject(whole), ApiProject(whole)
    hung.sql("create table t as select 1 as one")
    full.configure(max_connections="20")
    with contextlib.ExitStack() as sessions:
        first = sessions.enter_context(full.connect())
        with pytest.raises(psycopg.OperationalError, match=r"connection slots|too many clients"):
            for _ in range(30):
                sessions.enter_context(full.connect())
        pid, log = postmaster(whole, hung), directory(whole, hung).with_suffix(".log")
        with frozen(pid, *descendants(pid)):
            wait_until(lambda: not Path(f"/proc/{pid}").exists(), "the end of the frozen Postgres")
        assert hung.sql("table t") == [(1,)]
        assert "Postgres hangs and is killed" in log.read_text()
        assert first.execute("select 1").fetchall() == [(1,)]


def test_a_frozen_agent_of_the_only_host_blocks_no_session(whole):
    project = ApiProject(whole)
    project.sql("select 1")
    path = f"/proxy/api/v1/wake_compute?endpointish={project.endpoint()['id']}"

    def address():
        return http("GET", f"{whole.control.url}{path}", token=whole.token(Scope.PROXY))["address"]

    def probe_rounds():
        metrics = urllib.request.urlopen(f"{whole.control.url}/metrics").read().decode()
        return float(re.search(r"(?m)^control_plane_probe_rounds_total (\S+)", metrics)[1])

    expected, rounds = address(), probe_rounds()
    wait_until(lambda: probe_rounds() > rounds + 8, "a probe to list the endpoint")
    with frozen(whole.control.agent.popen.pid):
        assert address() == expected


def test_a_replication_client_that_confirms_nothing_does_not_turn_a_suspension_into_a_crash(whole):
    project = ApiProject(whole, settings={"enable_logical_replication": True})
    project.sql(
        "create unlogged table u as select 1 as one", "select pg_create_logical_replication_slot('cdc', 'test_decoding')"
    )
    argv = [whole.binary("pg_recvlogical"), "-d", project.conninfo(), "-S", "cdc", "--start", "--no-loop", "-f", "/dev/null"]
    with subprocess.Popen(argv) as reader:
        try:
            wait_until(
                lambda: project.sql("select 1 from pg_replication_slots where active and slot_name = 'cdc'"), "the reader"
            )
            with frozen(reader.pid):
                project.sql("create table t as select 1")
                project.work("suspend")
        finally:
            reader.kill()
    assert project.sql("table u") == [(1,)]


def test_a_suspension_says_what_it_has_dropped(whole):
    project = ApiProject(whole)
    path = f"{project.path}/endpoints/{project.endpoint()['id']}/suspend"
    project.sql("create unlogged table u as select 1")
    (pgdata,) = whole.base.glob(f"**/{project.endpoint()['id']}/pgdata")
    with (pgdata / "autoprewarm.blocks").open("wb") as file:
        file.truncate(17 << 20)
    (operation,) = whole.control.call("POST", path)["operations"]
    assert operation["status"] == "finished" and operation["warning"].startswith("autoprewarm.blocks will be empty")
    assert project.sql("select count(*) from u") == [(1,)]
    assert "warning" not in whole.control.call("POST", path)["operations"][0]


def test_an_endpoint_that_cannot_start_is_a_problem_until_it_starts(whole):
    project = ApiProject(whole)
    project.work("start")
    project.work("suspend")
    endpoint = project.endpoint()["id"]
    obstacle = directory(whole, project).with_suffix(".new")  # where the agent stages the endpoint's file
    obstacle.mkdir()
    project.refused("POST", f"{project.path}/endpoints/{endpoint}/start")
    (problem,) = whole.control.operate("GET", "/diagnosis")["problems"]
    assert problem.startswith(f"endpoint {endpoint} on compute1: it cannot start")
    obstacle.rmdir()
    project.work("start")
    assert whole.control.operate("GET", "/diagnosis")["problems"] == []


def test_a_suspension_without_the_bucket_succeeds(whole):
    project = ApiProject(whole)
    project.sql("select 1")
    endpoint, log = project.endpoint()["id"], whole.base / "remote/control/log"
    log.chmod(0)
    try:
        answer = project.api("POST", f"{project.path}/endpoints/{endpoint}/suspend")
    finally:
        log.chmod(0o755)
    assert (answer["endpoint"]["current_state"], answer["operations"]) == ("idle", [])
