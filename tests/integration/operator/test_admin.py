"""``neon-admin`` against real services on loopback, with the commands of the manual."""

import contextlib
import json
import shutil
import signal
import subprocess
import sys
import urllib.error

import psycopg
import pytest

from neon_services import __version__
from neon_services.admin import reports
from neon_services.admin.client import Client
from neon_services.admin.cluster import Cluster
from neon_services.ground.ids import TimelineId
from neon_services.ground.net import parse_endpoint
from neon_services.local import services
from neon_services.local.processes import AS_USER, SCRIPTS, make_directory
from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.releases import RELEASES, released_tree
from tests.support.api_support import ApiProject
from tests.support.cluster import free_port, http
from tests.support.compute_fixture import running_stock
from tests.support.control_plane_support import Project, restart

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster, pytest.mark.quick]


@pytest.fixture(scope="module")
def shell(whole):
    """Has the neon-admin of a control plane's host."""
    make_directory(whole.base / "operator")
    shell = Shell(whole.base / "operator", http_proxy="http://127.0.0.1:9")
    options = ("--signing-key", whole.tokens.signing_key, "--control-plane", whole.control.url)
    shell.install("neon-admin", SCRIPTS / "neon-admin", *options)
    return shell


@pytest.fixture(scope="module")
def shop(whole):
    project = ApiProject(whole, name="shop")
    project.query("create table orders as select generate_series(1, 1000) as id")
    return project


def rows(shell, command):
    return json.loads(shell.run(f"{command} --json"))["rows"]


def placement(shell, project="shop"):
    return next(row for row in rows(shell, "neon-admin timelines") if row["project"] == project)


@contextlib.contextmanager
def second_pageserver(whole):
    other, ports = whole.base / "second", (free_port(), free_port())
    services.write_pageserver_config(other, *ports, whole.broker_port, whole.control.port, whole.tokens)
    (other / "pageserver/identity.toml").write_text("id = 2\n")
    (other / "remote").symlink_to(whole.base / "remote")
    process = services.pageserver(other)
    process.start()
    try:
        wait_until(lambda: len(whole.control.operate("GET", "/node")) == 2, "the second pageserver to register")
        yield process
    finally:
        process.kill()


def test_help_version_and_wrong_usage(tmp_path):
    shell = Shell(tmp_path)
    assert "drain" in shell.run(documented("neon-admin --help"))
    assert shell.run("neon-admin --version") == f"neon-admin {__version__}\n"
    assert shell.run("control_plane api-key --remote-storage '{}' --version") == f"neon-api-key {__version__}\n"
    assert "add --local" in shell.run("neon-admin status", status=2)
    assert "state.json: No such file" in shell.run("neon-admin --data . status", status=2)
    assert "'x' is not a whole number" in shell.run("neon-admin move timeline t --to 1,x", status=2)
    said = shell.run(f"neon-admin --control-plane 127.0.0.1:{free_port()} nodes", status=1)
    assert said.startswith("error: the control plane at") and said.count("\n") == 1


def test_status_names_what_is_down(whole, shell, shop):
    assert shell.run(documented("sudo neon-admin status")).endswith("Tenants: 1, timelines: 1. Healthy.\n")
    assert shell.run(documented("sudo neon-admin nodes")).split()[:4] == ["KIND", "ID", "ADDRESS", "ZONE"]
    loads = {(row["kind"], row["id"]): row["load"] for row in rows(shell, "neon-admin nodes")}
    safekeepers = {("safekeeper", number): int(number < 4) for number in (1, 2, 3, 4)}
    assert loads == {("pageserver", 1): 1, ("compute-host", "compute1"): 1} | safekeepers
    tenant, timeline = whole.branch_of(shop.path, shop.main)
    listed = shell.run(documented("sudo neon-admin timelines")).splitlines()[1].split()
    assert listed == ["shop", shop.path.rpartition("/")[2], "main", tenant, timeline, "1", "1,2,3", "ready"]
    whole.safekeepers[1].process.kill()
    try:
        said = json.loads(shell.run("neon-admin --json status", status=3))
        assert {"kind": "safekeeper", "up": 3, "down": 1, "draining": 0} in said["rows"]
        assert [problem.partition(":")[0] for problem in said["problems"]] == ["safekeeper 2 is down"]
        assert "all members must answer" in shell.run("neon-admin copy shop/main", status=1)
    finally:
        restart(whole.safekeepers[1])


def test_the_status_agrees_across_releases(whole, shell, shop, monkeypatch):
    """The neon-admin of 0.6.0 with this control plane, and this neon-admin when it has to judge by itself."""

    def essence(said):
        return said["rows"], said["message"], [problem.partition(":")[0] for problem in said["problems"]]

    cluster = Cluster(Client(whole.tokens.signing_key, {}), parse_endpoint(whole.control.url, what="the control plane"))
    report = cluster.report
    monkeypatch.setattr(cluster, "report", lambda path: report(path.replace("/health", "/no-such-route")))
    options = ["--signing-key", whole.tokens.signing_key, "--control-plane", whole.control.url, "--json"]
    whole.safekeepers[1].process.kill()
    try:
        for command in ("status", "nodes"):
            ours = essence(json.loads(shell.run(f"neon-admin --json {command}", status=3)))
            argv = [sys.executable, "-m", "neon_services.admin.main", *options, command]
            released = subprocess.run(argv, cwd=released_tree(RELEASES["0.6.0"]), stdout=subprocess.PIPE, check=False)
            assert ours == essence(json.loads(released.stdout)) == essence(vars(getattr(reports, command)(cluster)))
            assert ours[2] == ["safekeeper 2 is down"]
    finally:
        restart(whole.safekeepers[1])


def test_a_token_opens_its_scope_only(whole, shell):
    token = shell.run(documented("sudo neon-admin token infra")).strip()
    assert len(http("GET", f"{whole.control.url}/control/v1/safekeeper", token=token)) == 4
    with pytest.raises(urllib.error.HTTPError, match="403"):
        http("GET", f"{whole.pageserver_api}/v1/tenant", token=token)
    http("GET", f"{whole.pageserver_api}/v1/tenant", token=shell.run("neon-admin token pageserverapi").strip())
    assert "status 401" in shell.run(f"{SCRIPTS}/neon-admin --control-plane {whole.control.url} status", status=1)


def test_refusals_change_nothing(whole, shell, shop):
    before = whole.control.operate("GET", "/node"), whole.control.operate("GET", "/project")
    for command, status, text in (
        ("drain pageserver 1", 2, "no other pageserver can take"),
        ("drain safekeeper 9", 2, "there are: 1, 2, 3, 4"),
        ("move tenant nope --to 1", 2, "there is no tenant 'nope'"),
        ("move timeline shop/main --to 4", 2, "name 3 different safekeepers"),
        ("deregister safekeeper 1", 1, "depends on safekeeper 1"),
        ("purge shop", 2, "requires the project id"),
        (f"purge {shop.path.rpartition('/')[2]}", 1, "is in use"),
        ("import shop", 1, "cannot be unpacked"),
        ("export shop/main --lsn 0/10", 1, "0/10"),
        ("export shop/main --lsn FF/0", 2, "beyond the end of the timeline"),
        ("copy shop/main --from 9", 2, "not on 9"),
    ):
        said = shell.run(f"neon-admin {command}", status=status)
        assert said.startswith("error: ") and text in said
    assert (whole.control.operate("GET", "/node"), whole.control.operate("GET", "/project")) == before


@pytest.mark.long
def test_export_to_stock_postgres_and_import_from_it(whole, shell, shop):
    tenant, timeline = whole.branch_of(shop.path, shop.main)
    shop.configure(timezone="Asia/Tokyo")
    password = shop.add_role("exporter", superuser=True)
    shop.sql("alter system set search_path = 'x', public", "alter system set archive_command = 'false'", role="exporter")
    shell.run(documented("sudo neon-admin export TIMELINE >", {"TIMELINE": timeline}))
    shell.run(documented("mkdir -m 700 pgdata"), **AS_USER)
    port = free_port()
    with (shell.directory / "pgdata/postgresql.conf").open("a") as conf:
        conf.write(f"port = {port}\nunix_socket_directories = ''\n")
    shell.run(f"{whole.binary('pg_ctl')} -D pgdata -l postgres.log start", **AS_USER)
    try:
        with psycopg.connect(f"host=127.0.0.1 port={port} user=exporter dbname=neondb", password=password) as stock:
            assert stock.execute("select count(*) from orders").fetchall() == [(1000,)]
            shown = "select current_setting('timezone'), current_setting('search_path')"
            assert stock.execute(shown).fetchall() == [("Asia/Tokyo", "x, public")]
            assert stock.execute("select from pg_file_settings where name = 'archive_command'").fetchall() == []
        with pytest.raises(psycopg.OperationalError, match="password"):
            psycopg.connect(f"host=127.0.0.1 port={port} user=cloud_admin dbname=neondb")
    finally:
        shell.run(f"{whole.binary('pg_ctl')} -D pgdata stop -m immediate", **AS_USER)

    with running_stock(whole.base / "old") as old:
        old.query("create role postgres superuser login")
        old.query("create table moved as select 42 as answer")
        command = documented("pg_basebackup -h", {"old-server": old.sockets, "TENANT": "shop"})
        said = shell.run(f"export PGPORT={old.port}; {command}")
    _, imported, major = said.splitlines()[1].split()
    assert int(major) == whole.major
    whole.tenant = tenant
    whole.create_timeline(TimelineId.parse(imported))
    compute = whole.make_compute("imported", TimelineId.parse(imported))
    compute.start()
    assert compute.query("table moved") == [(42,)]
    compute.kill_everything()


@pytest.mark.long
def test_a_pageserver_is_drained_and_gets_a_tenant_again(whole, shell, shop):
    with second_pageserver(whole):
        assert "is on pageserver 2" in shell.run(documented("sudo neon-admin move tenant", {"TENANT": "shop"}))
        assert placement(shell)["pageserver"] == 2
        shell.run("neon-admin move tenant shop --to 1")
        shell.run(documented("sudo neon-admin drain pageserver"))
        assert (placement(shell)["pageserver"], placement(shell)["state"]) == (2, "ready")
        assert shop.query("select count(*) from orders") == [(1000,)]
        assert "is draining" in shell.run("neon-admin move tenant shop --to 1", status=2)
        shell.run(documented("sudo neon-admin activate pageserver"))
        shell.run("neon-admin drain pageserver 2")
        assert placement(shell)["pageserver"] == 1
        shell.run("neon-admin deregister pageserver 2")
    assert shop.query("select count(*) from orders") == [(1000,)]


@pytest.mark.long
def test_a_timeline_moves_and_a_safekeeper_is_drained(whole, shell, shop):
    tenant, timeline = whole.branch_of(shop.path, shop.main)
    shell.run(documented("sudo neon-admin move timeline", {"TIMELINE": timeline}))
    assert whole.members(tenant, timeline) == [1, 2, 4]
    shell.run("neon-admin move timeline shop/main --to 1,2,3")
    shell.run(documented("sudo neon-admin drain safekeeper"))
    assert whole.members(tenant, timeline) == [1, 2, 4]
    assert "no other safekeeper can take" in shell.run("neon-admin drain safekeeper 4", status=2)
    shell.run(documented("sudo neon-admin deregister"))
    assert [node["id"] for node in whole.control.operate("GET", "/safekeeper")] == [1, 2, 4]
    assert shop.query("insert into orders values (0) returning id") == [(0,)]


@pytest.mark.long
def test_scrub_recover_and_purge(whole, shell):
    project = Project(whole, "lost")
    project.query("create table t as select 1 as n")
    tenant, timeline = whole.branch_of(project.path, project.main)
    whole.ask_pageserver("PUT", f"/v1/tenant/{tenant}/timeline/{timeline}/checkpoint?wait_until_uploaded=true")
    layer = next((whole.base / "remote/tenants" / tenant / "timelines" / timeline).glob("0*"))
    good = layer.read_bytes()
    child = project.api("POST", f"{project.path}/branches", {"branch": {"name": "child"}})["branch"]["id"]
    for name in (timeline, "lost/child"):  # the child reads its parent's layers
        layer.write_bytes(good[:100] + bytes(100) + good[200:])
        assert "corrupt files: 1" in shell.run(documented("sudo neon-admin scrub", {"TIMELINE": name}))
        assert layer.read_bytes() == good
    project.api("DELETE", f"{project.path}/branches/{child}")

    project.api("POST", f"{project.path}/endpoints/{project.endpoint()['id']}/suspend")
    members = [whole.safekeepers[number - 1] for number in whole.members(tenant, timeline)]
    for member in members:
        member.process.stop()
    for member in members:
        shutil.rmtree(member.process.directory / tenant)
        restart(member)
    assert f"lacks timeline {timeline} of lost" in shell.run("neon-admin status", status=3)
    assert "no safekeeper has the timeline" in shell.run("neon-admin copy lost/main", status=1)
    assert "Branches restored: 1" in shell.run(documented("sudo neon-admin recover"))
    assert project.query("table t") == [(1,)]

    project.api("DELETE", project.path)
    assert placement(shell, "lost")["state"] == "deleted"
    shell.run(documented("sudo neon-admin purge", {"PROJECT_ID": project.path.rpartition("/")[2]}))
    wait_until(lambda: not layer.exists(), "its layers to go")


@pytest.mark.long
def test_a_pageserver_comes_back_from_an_emptied_directory(whole, shell):
    project = Project(whole, "cached")
    project.query("create table t as select generate_series(1, 5000) as n")
    process, config = whole.pageserver, whole.base / "pageserver-config"
    process.stop()
    make_directory(config)
    for name in ("identity.toml", "pageserver.toml", "metadata.json"):
        (process.directory / name).rename(config / name)
    process.argv += ["--config-dir", str(config)]
    process.start()
    project.query("insert into t values (0)")
    tenant, timeline = whole.branch_of(project.path, project.main)
    project.api("POST", f"{project.path}/endpoints/{project.endpoint()['id']}/suspend")
    wait_until(lambda: whole.ask_pageserver("GET", f"/v1/tenant/{tenant}/timeline/{timeline}"), "the timeline")

    process.signal(signal.SIGSTOP)  # so that it writes nothing while the directory is emptied
    shutil.rmtree(process.directory)
    make_directory(process.directory)
    process.signal(signal.SIGCONT)
    assert process.popen.wait(60) == 1 and "was emptied" in process.tail(1)
    process.start()
    assert project.query("select count(*) from t") == [(5001,)]
    assert whole.branch_of(project.path, project.main) == (tenant, timeline)
