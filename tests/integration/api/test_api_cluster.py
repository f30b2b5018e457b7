"""The operators' view of the nodes, drains, and two control planes at the same schedule."""

import subprocess
import sys
import time
import urllib.error
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from module_utils.neon_endpoint_moves import move_endpoints
from module_utils.neon_http import Api
from neon_services.ground.auth import Scope
from neon_services.local import services
from neon_services.local.processes import AS_USER, LIBRARIES, SCRIPTS, Process, make_directory
from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.support.cluster import free_port
from tests.support.failover_support import Served, running_redundant

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture(scope="module")
def whole():
    with running_redundant("api-cluster", offline_s=30) as running:
        yield running


@pytest.fixture(scope="module", autouse=True)
def second(whole):
    """The URL of another control plane."""
    address = f"127.0.0.1:{free_port()}"
    make_directory(whole.base / "second-control")
    process = Process("second-control", [*whole.control.process.argv, "--listen", address], whole.base / "second-control", {})
    process.start()
    try:
        services.wait_ready(process, f"http://{address}/status")
        yield f"http://{address}/api/v2"
    finally:
        process.kill()


def node(whole, kind, node_id):
    return next(
        one for one in whole.control.call("GET", "/cluster")["nodes"] if (one["kind"], one["id"]) == (kind, str(node_id))
    )


def test_the_nodes_show_their_backlog_and_the_last_drill(whole, new_project):
    project = new_project()
    project.sql("create table t as select repeat('x', 500) from generate_series(1, 4000)")
    tenant, timeline = whole.branch_of(project.path, project.main)
    cluster = project.api("GET", "/cluster")
    assert cluster["recovery_drill"] is None
    assert [one["assigned"] for one in cluster["nodes"]] == [1, 1, 1, 1, 0, 1, 0]
    assert all(one["reachable"] and 0 < one["disk_free_bytes"] < one["disk_total_bytes"] for one in cluster["nodes"])
    wait_until(lambda: node(whole, "pageserver", 1)["backlog_bytes"] > 2_000_000, "the pageserver's backlog", 30)
    wait_until(
        lambda: not project.sql("insert into t values ('')") and node(whole, "safekeeper", 1)["backlog_bytes"], "WAL", 30
    )
    project.work("suspend")
    wait_until(lambda: node(whole, "pageserver", 1)["lag_bytes"] == 0, "ingest", 30)
    whole.ask_pageserver("PUT", f"/v1/tenant/{tenant}/timeline/{timeline}/checkpoint?wait_until_uploaded=true")
    assert node(whole, "pageserver", 1)["backlog_bytes"] == 0
    wait_until(lambda: node(whole, "safekeeper", 1)["backlog_bytes"] == 0, "the upload of WAL", 90)

    def drill():
        options = ["--pageserver", "pageserver", "--directory", whole.base / "drill"]
        options += ["--token-file", whole.tokens.file(Scope.PAGESERVER_API)]
        argv = [sys.executable, "-m", "neon_services.local.recovery_drill", *options]
        done = subprocess.run(argv, timeout=300, check=False, env={"NEON_LIB_DIR": str(LIBRARIES)}, cwd=whole.base, **AS_USER)
        cluster = project.api("GET", "/cluster")
        assert sum("recovery drill failed" in one["message"] for one in cluster["problems"]) == done.returncode
        return done.returncode, cluster["recovery_drill"]

    status, result = drill()
    assert (status, result["passed"]) == (0, True) and timeline in result["summary"]
    for layer in (whole.base / "remote").glob(f"**/{timeline}/*__*"):
        layer.write_bytes(bytes(layer.stat().st_size))
    status, result = drill()
    assert (status, result["passed"]) == (1, False)

    whole.pageservers[1].freeze()
    try:
        lost = node(whole, "pageserver", 1)
    finally:
        whole.pageservers[1].thaw()
    assert (lost["reachable"], lost["assigned"], lost["lag_bytes"], lost["disk_free_bytes"]) == (False, 1, None, None)


def test_storage_is_drained_only_with_a_substitute_and_a_full_key(whole, new_project):
    project = new_project()
    first, other, _ = whole.members(*whole.branch_of(project.path, project.main))
    scoped = project.api("POST", "/api_keys", {"key_name": "scoped", "project_id": project.id})["key"]
    reader = project.api("POST", "/api_keys", {"key_name": "reader", "read_only": True})["key"]
    assert project.refused("GET", "/cluster", key=scoped)[0] == 403
    assert {project.refused("POST", "/cluster/nodes/safekeeper/1/drain", key=key)[0] for key in (scoped, reader)} == {403}
    assert project.refused("POST", "/cluster/nodes/safekeeper/x/drain")[0] == 404
    status, message = project.refused("POST", "/cluster/nodes/pageserver/1/drain")
    assert status == 409 and "add one to the inventory" in message
    project.api("POST", f"/cluster/nodes/safekeeper/{first}/drain")
    assert project.refused("POST", f"/cluster/nodes/safekeeper/{other}/drain")[0] == 409
    wait_until(lambda: node(whole, "safekeeper", first)["assigned"] == 0, "the drain", 120)
    project.api("POST", f"/cluster/nodes/safekeeper/{first}/activate")
    assert node(whole, "safekeeper", first)["scheduling"] == "active"


@pytest.mark.parametrize("standby", [False, True])
def test_endpoints_leave_a_drained_host_after_a_clean_stop(whole, tmp_path, standby):
    project = Served(whole, "drained", standby=standby)
    project.query("create unlogged table scratch as select 1 as one")
    project.wait_until_watched()
    idle = [project.make_branch(name) for name in ("a", "b")]
    left = project.host.name
    (other,) = whole.hosts.keys() - {left}
    shell = Shell(tmp_path)
    options = ("--signing-key", whole.tokens.signing_key, "--control-plane", whole.control.url)
    shell.install("neon-admin", SCRIPTS / "neon-admin", *options)

    log = whole.base / f"{project.endpoint_id}.log"
    log.hardlink_to(project.host.directory / log.name)  # which goes with the endpoint

    def reconnect():
        with pytest.raises(psycopg.OperationalError):
            session.execute("select pg_sleep(120)")
        return project.query("table scratch", uri=project.address)

    with psycopg.connect(project.address, autocommit=True) as session, ThreadPoolExecutor() as pool:
        client = pool.submit(reconnect)
        shell.run(documented("sudo neon-admin drain compute-host", {"compute1": left}))
        assert client.result() == [(1,)]
    said = log.read_text()
    assert "checkpoint complete" in said.rpartition("received fast shutdown")[0], "clients have waited for all dirty buffers"
    assert project.host.name == other and node(whole, "compute_host", left)["assigned"] == 0
    with pytest.raises(urllib.error.HTTPError, match="no other compute host"):
        project.api("POST", f"/cluster/nodes/compute_host/{other}/drain")

    shell.run(f"neon-admin activate compute-host {left}")
    project.api("POST", f"/cluster/nodes/compute_host/{other}/drain")
    wait_until(lambda: node(whole, "compute_host", other)["assigned"] == 0, "the second drain", 60)
    wait_until(lambda: project.endpoint()["current_state"] == "active", "a start without a client", 60)
    assert project.query("table scratch") == [(1,)]
    assert [project.endpoint(branch)["current_state"] for branch in idle] == ["idle", "idle"]
    project.api("POST", f"/cluster/nodes/compute_host/{other}/activate")
    project.api("DELETE", project.path)


def test_two_control_planes_take_one_snapshot_and_count_once(whole, second, new_project):
    project = new_project()
    project.sql("create table t as select 1 as n", "select repeat('x', 1000000)")
    project.work("suspend")
    schedule = {"schedule": [{"frequency": "daily", "hour": (time.gmtime().tm_hour + 12) % 24, "retention_seconds": 7200}]}
    project.api("PUT", f"{project.of()}/backup_schedule", schedule)

    def snapshots():
        return project.api("GET", f"{project.path}/snapshots")["snapshots"]

    def sent_mb(url):
        return services.http("GET", url + project.path, token=whole.control.key)["project"]["data_transfer_bytes"] // 1_000_000

    wait_until(lambda: sent_mb(second) == sent_mb(f"{whole.control.url}/api/v2") == 1, "the same count at both", 30)
    assert snapshots() == []
    whole.decide(lambda state: setattr(state.project(project.id).branch(project.main), "scheduled_until", 1))
    wait_until(lambda: snapshots() and all(t.ready for t in whole.state().project(project.id).timelines.values()), "it", 60)
    assert project.endpoint()["current_state"] == "idle"
    project.sql("drop table t")
    restored = project.api("POST", f"{project.path}/snapshots/{snapshots()[0]['id']}/restore", {})["branch"]["id"]
    project.add_endpoint(restored)
    assert project.sql("table t", branch=restored) == [(1,)]
    assert [snapshot["manual"] for snapshot in snapshots()] == [False]

    kept = project.preserve(source=restored)
    assert project.api("GET", f"{project.of()}/backup_schedule") == schedule
    assert project.api("GET", f"{project.of(kept)}/backup_schedule") == {"schedule": []}


def test_a_drain_for_a_reboot_ends_when_the_endpoint_runs_elsewhere(whole):
    def host():
        (found,) = (one for one in whole.control.operate("GET", "/compute_host") if one["id"] == left)
        return found.get("scheduling", "active"), found.get("until_restart", False)

    def drain(name):
        tokens = {"proxy": whole.token(Scope.PROXY), "compute_agent": whole.token(Scope.COMPUTE_AGENT, compute_host=name)}
        return move_endpoints(Api(whole.control.url, token=whole.token(Scope.INFRA)), name, tokens, warnings.append)

    project, warnings = Served(whole, "rebooted", standby=False), []
    project.query("select 1")
    left = project.host.name
    (other,) = whole.hosts.keys() - {left}
    assert drain(left) and warnings == []
    assert (project.host.name, project.endpoint()["current_state"]) == (other, "active")
    assert not drain(other), "the last host takes no drain"
    (known,) = (one for one in whole.control.operate("GET", "/compute_host") if one["id"] == left)
    whole.control.operate("POST", f"/compute_host/{left}", {name: known[name] for name in ("url", "pg_versions")})
    assert host() == ("draining", True)
    for scheduling in ("Draining", "PauseForRestart"):
        whole.control.operate("PUT", f"/compute_host/{left}/config", {"scheduling": scheduling})
        assert host() == ("draining", False), "an operator's drain stays"
    whole.control.operate("PUT", f"/compute_host/{left}/config", {"scheduling": "Active"})
    project.api("DELETE", project.path)
