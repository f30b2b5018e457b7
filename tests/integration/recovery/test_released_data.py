"""What the released commits have stored opens whole, and their wrong counters are corrected."""

import json
import os
import re
import signal
import subprocess
from types import SimpleNamespace

import psycopg
import pytest

from neon_services.local.processes import LIBRARIES, SCRIPTS
from neon_services.local.services import http
from neon_services.local.state import PORTS
from tests.harness.ports import free_port
from tests.oracles.extensions.samples import SAMPLES
from tests.releases import RELEASES, released_python
from tests.support.api_support import OWNER, ApiProject, now
from tests.support.local_support import local as local

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

#: The last subtransactions write no WAL, and cross a multiple of 1024, up to which the releases rounded their counter.
SILENT_SUBTRANSACTIONS = (
    "do $$ begin while txid_current() % 1024 <> 1015 loop commit; end loop; end $$",
    "do $$ begin create temp table scratch (i int) on commit drop; for i in 1..40 loop"
    " begin insert into scratch values (i); exception when others then null; end; end loop; end $$",
)
RUM, IN_RUMS_SCHEMA = SAMPLES["rum"], "set search_path = rum, public"
NEXT_XID = "select pg_snapshot_xmax(pg_current_snapshot())::text::bigint"
#: Runs with the release's own test cluster, which then starts the working tree's programs with the release's arguments.
FIRST_RELEASE = """
import json, sys, tempfile
from pathlib import Path
from tests.integration.cluster import Cluster

scripts, libraries, statements, question = json.loads(sys.argv[1])
with tempfile.TemporaryDirectory(prefix="neon-released-") as base:
    Path(base).chmod(0o777)
    cluster = Cluster(Path(base) / "cluster")
    try:
        cluster.start()
        compute = cluster.make_compute("main")
        compute.start()
        for statement in statements:
            compute.query(statement)
        answers = [compute.query(question)]
        compute.process.stop()
        services = [cluster.pageserver, *(member.process for member in cluster.safekeepers), cluster.broker]
        for process in services:
            process.stop()
        for process in (*services, compute.process):
            process.argv[0] = f"{scripts}/{Path(process.argv[0]).name}"
            process.environment |= {"NEON_LIB_DIR": libraries, "PATH": f"{scripts}:/usr/bin:/bin"}
        for process in services:
            process.start()
        cluster.wait_services()
        compute.start()
        print(json.dumps([*answers, compute.query(question)]))
    finally:
        cluster.close()
"""


#: ``make local`` on ports of this test. Two that choose among the usual ports at the same moment would choose the same ones.
LOCAL_ON_OWN_PORTS = """
import json, runpy, sys
from neon_services.local.state import PORTS

ports = json.loads(sys.argv.pop(1))
PORTS.update({name: ports[name] for name in PORTS})
runpy.run_module("neon_services.local", run_name="__main__", alter_sys=True)
"""


def without_our_libraries():
    return {name: value for name, value in os.environ.items() if name not in ("NEON_LIB_DIR", "PYTHONPATH")}


def test_storage_of_76b59c7():
    statements = ["create table t as select generate_series(1, 10000) n", *SILENT_SUBTRANSACTIONS]
    arguments = [str(SCRIPTS), str(LIBRARIES), statements, f"{NEXT_XID}, sum(n) from t"]
    command = [released_python("76b59c7"), "-c", FIRST_RELEASE, json.dumps(arguments)]
    output = subprocess.run(command, cwd="/", env=without_our_libraries(), check=True, stdout=subprocess.PIPE).stdout
    ((xid_before, sum_before),), ((xid_after, sum_after),) = json.loads(output)
    assert sum_after == sum_before == 50005000
    assert xid_after >= xid_before


def start(local):
    """What ApiProject needs of a running ``make local``."""
    uri = local.start()
    host, key = re.search(r"NEON_API_HOST=(\S+)", local.text)[1], (local.data / "api-key").read_text().strip()
    port = psycopg.conninfo.conninfo_to_dict(uri).get("port", 5432)

    def call(method, path, body=None):
        return http(method, host + path, body, token=key)

    return SimpleNamespace(control=SimpleNamespace(call=call, proxy_port=port, url=host.removesuffix("/api/v2"), key=key))


def stop(local):
    local.signal(signal.SIGINT)
    assert local.wait() == 0


@pytest.mark.parametrize("commit", [commit for version, commit in RELEASES.items() if version != "0.1.0"])
def test_local_directory(local, monkeypatch, commit):
    def rows(branch=None):
        return [n for (n,) in project.sql("select n from t order by n", branch=branch)]

    local.argv[1:3] = ["-c", LOCAL_ON_OWN_PORTS, json.dumps({name: free_port() for name in PORTS})]
    with monkeypatch.context() as release:
        release.delenv("NEON_LIB_DIR")
        release.chdir("/")
        release.setattr(local, "argv", [released_python(commit), *local.argv[1:]])
        project = ApiProject(start(local), settings={"enable_logical_replication": True})
    passwords = {OWNER: project.password(), "root": project.add_role("root", superuser=True)}
    project.sql("create role by_sql login password 'its own'", role="root")
    project.sql("create table t (n int)", "insert into t values (1)")
    first = now()
    project.sql("insert into t values (2)")
    second = now()
    project.sql("create table later ()")
    project.restore(source_timestamp=first, preserve_under_name="kept")
    child = project.make_branch("child")
    subscribe = "create subscription own connection 'host=/nonexistent' publication p with (connect = false)"
    project.sql(subscribe, role="root", branch=child)
    project.sql("create extension rum", "create schema rum", IN_RUMS_SCHEMA, RUM.setup, role="root")
    ((next_xid,),) = project.sql(*SILENT_SUBTRANSACTIONS, NEXT_XID)
    project.work("suspend")
    waiting = project.add_role("added_while_asleep")
    stop(local)

    project.whole = start(local)
    project._open(project.whole, project.id)
    assert project.roles() == ["added_while_asleep", "by_sql", OWNER, "root"]
    assert project.sql(NEXT_XID)[0][0] >= next_xid
    assert {role: project.password(role) for role in passwords} == passwords
    assert project.logs_in("by_sql", "its own") and project.logs_in("added_while_asleep", waiting)
    assert rows() == rows(child) == [1]
    assert project.sql("select subslotname from pg_subscription", branch=child) == [("own",)]
    cold = project.make_branch("cold")
    found = project.sql(IN_RUMS_SCHEMA, "set enable_seqscan = off", RUM.query, role="root", branch=cold)
    assert found == [(int(RUM.answer),)], "the releases logged RUM's new pages without their images"
    project.api("DELETE", project.of(cold) + "?hard_delete=true")
    project.sql("create role reader in role pg_read_all_data", "create publication everything for all tables")
    project.api("DELETE", project.of(child))
    project.restore(source_timestamp=second, preserve_under_name="kept again")  # a time that the release's restore undid
    assert rows() == [1, 2]
    for name in ("kept", "kept again"):
        project.api("DELETE", project.of(project.branches()[name]["id"]) + "?hard_delete=true")
    assert (list(project.branches()), rows()) == (["main"], [1, 2])
    stop(local)
