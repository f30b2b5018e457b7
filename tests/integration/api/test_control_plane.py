"""The whole system as its users see it: ``/api/v2``, endpoints that sleep and wake, and one front door; and what happens when
parts die."""

import contextlib
import datetime
import functools
import shutil
import signal
import subprocess
import threading
import time
import urllib.error

import psycopg
import pytest

from neon_services.ground.lsn import parse_lsn
from neon_services.local import services
from neon_services.local.processes import kill, write_private
from tests.support.cluster import descendants, free_port, wait_until
from tests.support.control_plane_support import Project, Whole

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]

DEAD_PAGESERVER_S = 30.0  # until the first page comes from another one


def test_a_branch_has_every_commit_that_was_acknowledged_before(whole: Whole) -> None:
    project = Project(whole, "commits")
    project.query("create table t (n int)")
    with psycopg.connect(project.uri(), autocommit=True) as session:
        for n in range(5):
            session.execute("insert into t values (%s)", (n,))
            branch = project.make_branch(f"after {n}")
            assert project.query("select max(n), count(*) from t", branch) == [(n, n + 1)]
            project.api("DELETE", f"{project.path}/branches/{branch}")
    assert [branch["name"] for branch in project.api("GET", f"{project.path}/branches")["branches"]] == ["main"]


def test_a_first_api_key_does_not_enter_a_log_that_has_entries(whole: Whole) -> None:
    control, key = whole.control, "a-key-that-may-have-been-revoked"
    write_private(control.base / "first-key", key)
    control.process.stop()
    control.process.argv += [f"--first-api-key-file={control.base / 'first-key'}"]
    control.process.start()
    control.wait_for(control.process)
    with pytest.raises(urllib.error.HTTPError, match="401"):
        services.http("GET", f"{control.url}/api/v2/projects", token=key)


def test_a_branch_has_what_its_pageserver_has_yet_to_receive(whole: Whole) -> None:
    project = Project(whole, "behind")
    project.query("create table t (n int)")
    tenant, timeline = whole.branch_of(project.path, project.main)
    with psycopg.connect(project.uri(), autocommit=True) as session:
        for n in range(3):
            session.execute("insert into t values (%s)", (n,))
            branch = project.make_branch(f"moment {n}", parent_timestamp=datetime.datetime.now(datetime.UTC).isoformat())
            assert project.query("select max(n) from t", branch) == [(n,)]
        for n in range(3, 5):  # the first start may find a safekeeper in time
            whole.pageserver.kill()
            session.execute("insert into t values (%s)", (n,))
            whole.pageserver.start()
            path = f"/v1/tenant/{tenant}/timeline/{timeline}"
            wait_until(functools.partial(whole.ask_pageserver, "GET", path), "the pageserver to have the branch", 60)
            branch = project.make_branch(f"start {n}")
            assert project.query("select max(n) from t", branch) == [(n,)]


def test_a_pageserver_takes_tenants_again_when_it_has_been_restarted(whole: Whole) -> None:
    def scheduling() -> str:
        (node,) = whole.control.operate("GET", "/node")
        return str(node.get("scheduling", "active"))

    whole.control.operate("PUT", "/node/1/config", {"scheduling": "PauseForRestart"})
    assert scheduling() == "draining"
    whole.pageserver.kill()
    whole.pageserver.start()
    wait_until(lambda: scheduling() == "active", "the pageserver to take tenants", 30)


def test_a_snapshot_is_of_now_or_refused(whole: Whole) -> None:
    project = Project(whole, "now")
    assert whole.pageserver.popen is not None
    whole.pageserver.popen.send_signal(signal.SIGSTOP)
    try:
        with pytest.raises(Exception, match=r"503.*no answer in time"):
            project.api("POST", f"{project.path}/branches/{project.main}/snapshot")
    finally:
        whole.pageserver.popen.send_signal(signal.SIGCONT)
    assert project.api("GET", f"{project.path}/snapshots")["snapshots"] == []


def test_a_branch_cannot_begin_before_its_parent_does(whole: Whole) -> None:
    project = Project(whole, "early")
    project.query("create table t (n int)")
    ((lsn,),) = project.query("select pg_current_wal_flush_lsn()::text")
    project.query("insert into t values (1)")
    branch = project.make_branch("dev")
    with pytest.raises(Exception, match="the branch begins at"):
        project.make_branch("earlier", parent_id=branch, parent_lsn=lsn)
    assert project.query("select n from t", project.make_branch("another")) == [(1,)]


def test_what_is_needed_does_not_expire(whole: Whole) -> None:
    project = Project(whole, "expiry")
    tomorrow = (datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)).isoformat()
    snapshot = project.api("POST", f"{project.path}/branches/{project.main}/snapshot")["snapshot"]["id"]
    looks = []
    for target in (project.main, project.make_branch("staging")):
        body = {"name": f"look {target}", "target_branch_id": target}
        look = project.api("POST", f"{project.path}/snapshots/{snapshot}/restore", body)["branch"]["id"]
        project.api("PATCH", f"{project.path}/branches/{look}", {"branch": {"expires_at": tomorrow}})
        with pytest.raises(Exception, match="422"):
            project.api("POST", f"{project.path}/branches/{look}/set_as_default")
        with pytest.raises(Exception, match="422"):
            project.api("PATCH", f"{project.path}/branches/{look}", {"branch": {"protected": True}})
        project.api("POST", f"{project.path}/branches/{look}/finalize_restore")
        looks.append(look)
    assert not any(project.api("GET", f"{project.path}/branches/{look}")["branch"].get("expires_at") for look in looks)


def test_an_endpoint_sleeps_and_wakes_when_somebody_connects(whole: Whole) -> None:
    project = Project(whole, "sleeper")
    assert project.endpoint()["current_state"] == "idle"
    project.query("create table t as select 7 as n")
    assert project.endpoint()["current_state"] == "active"
    endpoint = f"{project.path}/endpoints/{project.endpoint()['id']}"
    woken = []
    for _ in range(5):
        assert project.api("POST", f"{endpoint}/suspend")["endpoint"]["current_state"] == "idle"
        uri, began = project.uri(), time.monotonic()
        with psycopg.connect(uri) as session:
            assert session.execute("select n from t").fetchall() == [(7,)]
        woken.append(time.monotonic() - began)
    print(f"asleep to first answer: {', '.join(f'{s * 1000:.0f} ms' for s in sorted(woken))}")
    project.api("PATCH", endpoint, {"endpoint": {"disabled": True}})
    with pytest.raises(psycopg.OperationalError, match="disabled"):
        project.query("select 1")


def test_restoring_keeps_the_address_and_what_was_there(whole: Whole) -> None:
    project = Project(whole, "restored")
    project.query("create table t as select 1 as n")
    time.sleep(1.1)  # the API's times have whole seconds
    moment = datetime.datetime.now(datetime.UTC).isoformat()
    uri = project.uri()
    project.query("drop table t")
    restore = f"{project.path}/branches/{project.main}/restore"
    body = {"source_branch_id": project.main, "source_timestamp": moment, "preserve_under_name": "oops"}
    branch = project.api("POST", restore, body)["branch"]
    assert project.uri() == uri
    assert project.query("select n from t") == [(1,)]
    assert "parent_id" not in branch
    assert "oops" in [kept["name"] for kept in project.api("GET", f"{project.path}/branches")["branches"]]
    for nonsense in ("2001-01-01T00:00:00Z", "yesterday"):
        with pytest.raises(Exception, match="422"):
            project.api("POST", restore, body | {"source_timestamp": nonsense, "preserve_under_name": "never"})


def test_a_snapshot_is_looked_at_and_then_takes_the_place_of_its_branch(whole: Whole) -> None:
    project = Project(whole, "snapshots")
    project.query("create table t as select 1 as n")
    snapshot = project.api("POST", f"{project.path}/branches/{project.main}/snapshot?name=before")["snapshot"]["id"]
    uri = project.uri()
    project.query("drop table t")
    preview = project.api("POST", f"{project.path}/snapshots/{snapshot}/restore", {"name": "look"})["branch"]["id"]
    project.api("POST", f"{project.path}/endpoints", {"endpoint": {"branch_id": preview, "type": "read_write"}})
    assert project.query("select n from t", preview) == [(1,)]
    project.api("POST", f"{project.path}/branches/{preview}/finalize_restore", {"name": "without t"})
    with psycopg.connect(uri) as session:
        assert session.execute("select n from t").fetchall() == [(1,)]
    branches = {branch["name"]: branch for branch in project.api("GET", f"{project.path}/branches")["branches"]}
    assert branches["main"]["id"] == preview and branches["main"]["default"] and not branches["without t"]["default"]
    project.api("DELETE", f"{project.path}/snapshots/{snapshot}")
    assert project.api("GET", f"{project.path}/snapshots")["snapshots"] == []


def test_roles_and_databases(whole: Whole) -> None:
    project = Project(whole, "catalog")
    branch = f"{project.path}/branches/{project.main}"
    role = project.api("POST", f"{branch}/roles", {"role": {"name": "it's me"}})["role"]
    project.api("POST", f"{branch}/databases", {"database": {"name": "a b", "owner_name": "it's me"}})
    query = "database_name=a%20b&role_name=it%27s%20me"
    uri = project.api("GET", f"{project.path}/connection_uri?{query}")["uri"]
    with psycopg.connect(f"{uri}&hostaddr=127.0.0.1") as session:
        assert session.execute("select current_user, current_database()").fetchall() == [("it's me", "a b")]
    again = project.api("POST", f"{branch}/roles/it%27s%20me/reset_password")["role"]
    assert again["password"] != role["password"]
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        psycopg.connect(f"{uri}&hostaddr=127.0.0.1")
    project.api("POST", f"{branch}/roles", {"role": {"name": "root", "superuser": True}})
    project.api("POST", f"{branch}/roles", {"role": {"name": "group", "no_login": True}})
    root = project.api("GET", f"{project.path}/connection_uri?database_name=neondb&role_name=root")["uri"]
    with psycopg.connect(f"{root}&hostaddr=127.0.0.1") as session:
        session.execute("create extension file_fdw")
        found = session.execute("select rolname, rolcanlogin, rolsuper from pg_roles where rolname in ('root', 'group')")
        assert set(found.fetchall()) == {("root", True, True), ("group", False, False)}
    for name in ("root", "group"):
        project.api("DELETE", f"{branch}/roles/{name}")
    with pytest.raises(Exception, match="owns database"):
        project.api("DELETE", f"{branch}/roles/it%27s%20me")
    project.api("DELETE", f"{branch}/databases/a%20b")
    project.api("DELETE", f"{branch}/roles/it%27s%20me")
    assert [role["name"] for role in project.api("GET", f"{branch}/roles")["roles"]] == ["neondb_owner"]


class Writer(threading.Thread):
    """Notes what was acknowledged, and goes on with a new connection when one ends."""

    def __init__(self, project: Project) -> None:
        super().__init__(daemon=True)
        self.uri = project.uri()
        self.ended = threading.Event()
        self.acknowledged: list[int] = []
        self.connections = 0

    def run(self) -> None:
        n = 0
        while not self.ended.is_set():
            with contextlib.suppress(psycopg.Error), psycopg.connect(self.uri, autocommit=True, connect_timeout=30) as session:
                self.connections += 1
                while not self.ended.is_set():
                    n += 1
                    session.execute("insert into written values (%s)", (n,))
                    self.acknowledged.append(n)

    def goes_on(self, timeout: float) -> float:
        """Wait for the next acknowledgements; how long they took."""
        count, began = len(self.acknowledged), time.monotonic()
        wait_until(lambda: len(self.acknowledged) > count + 5, "commits to go on", timeout)
        return time.monotonic() - began


@pytest.mark.long
def test_a_timeline_leaves_a_safekeeper_while_clients_write(whole: Whole) -> None:
    project = Project(whole, "mover")
    project.query("create table written (n int)")
    writer = Writer(project)
    writer.start()
    writer.goes_on(60)

    def started_at():  # absent while a busy host does not answer in time
        return wait_until(lambda: project.endpoint().get("started_at"), "the host to list the endpoint")

    before = started_at()
    tenant, timeline = whole.branch_of(project.path, project.main)
    leaving = whole.members(tenant, timeline)[0]
    path = f"/safekeeper/{leaving}/scheduling_policy"
    whole.control.operate("POST", path, {"scheduling_policy": "decomissioned"})
    try:
        wait_until(lambda: leaving not in whole.members(tenant, timeline), "the members to change", 60)
        took = writer.goes_on(30)
        whole.safekeepers[leaving - 1].process.kill()  # nobody needs it any more
        other = next(member for member in whole.safekeepers if member.id in whole.members(tenant, timeline))
        other.process.kill()  # so that the new member's voice counts
        took = max(took, writer.goes_on(30))
        writer.ended.set()
        writer.join(60)
        assert writer.connections == 1, "the session outlives the change"
        assert started_at() == before
        assert {n for (n,) in project.query("select n from written")} == set(writer.acknowledged)
        print(f"{len(writer.acknowledged)} commits; they went on within {took:.1f} s")
        other.process.start()  # but the one that has left is gone for good
        project.api("DELETE", project.path)
        whole.control.operate("DELETE", project.path.replace("/projects/", "/project/"))  # the purge
        wait_until(lambda: not list((whole.base / "remote").rglob(f"{timeline}/index_part*")), "the project's data to go", 60)
    finally:
        whole.control.operate("POST", path, {"scheduling_policy": "active"})
        for member in whole.safekeepers:
            if not member.process.running:
                member.process.start()


@pytest.mark.long
def test_everything_is_gone_but_the_bucket(whole: Whole) -> None:
    project = Project(whole, "lost")
    project.query("create table kept as select n from generate_series(1, 1000) n")
    branch = project.make_branch("dev")
    project.query("delete from kept where n > 10", branch)
    for branch_id in (project.main, branch):
        ((end,),) = project.query("select pg_current_wal_flush_lsn()::text", branch_id)
        project.api("POST", f"{project.path}/endpoints/{project.endpoint(branch_id)['id']}/suspend")
        wait_until(lambda i=branch_id, end=end: whole.offloaded(project.path, i) >= parse_lsn(end), "WAL in the bucket", 60)
    uri, control = project.uri(), whole.control
    promised: dict[int, int] = {}  # numbers by an LSN behind their commits, which may not have come to the bucket
    with psycopg.connect(uri, autocommit=True, connect_timeout=60) as session:
        for n in range(1001, 1101):
            session.execute("insert into kept values (%s)", (n,))
            promised[n] = parse_lsn(session.execute("select pg_current_wal_insert_lsn()::text").fetchall()[0][0])
    wait_until(lambda: whole.noted(project.path, project.main) >= promised[1099], "a note of the commits", 60)
    processes = [control.proxy, control.agent, control.process, *reversed(whole.services)]
    for process in processes:
        process.stop()
    for process in whole.services:
        subprocess.run(["rm", "-rf", str(process.directory)], check=True)
    subprocess.run(["rm", "-rf", str(control.agent.directory)], check=True)
    control.start()
    control.register(whole)
    whole.start_services()
    with pytest.raises(Exception, match="still answers as node 1"):
        body = {"host": services.HOST, "port": 1, "http_port": 2}
        control.operate("POST", "/safekeeper/1", body)
    recovered = control.operate("POST", "/recover", {}, timeout=300)["branches"]
    ours = {entry["branch"]: entry for entry in recovered if entry["project"] == "lost"}
    assert ours.keys() == {"main", "dev"} and all(entry["restored"] for entry in ours.values())
    kept_lsn = parse_lsn(ours["main"]["lsn"])
    assert (
        kept_lsn + ours["main"]["lost_bytes"] >= promised[1099] and ours["dev"]["noted_lsn"] and not ours["dev"]["lost_bytes"]
    )
    with psycopg.connect(uri, connect_timeout=60) as session:
        there = {n for (n,) in session.execute("select n from kept")}
        assert there >= {*range(1, 1001)} | {n for n, lsn in promised.items() if lsn <= kept_lsn}
        session.execute("insert into kept values (0)")
    assert project.query("select count(*) from kept", branch) == [(10,)]
    again = control.operate("POST", "/recover", {})["branches"]
    # what is written since does not count as kept: who was cut off before he read the answer gets the same one
    assert [entry | {"restored": True} for entry in again] == recovered and not any(entry["restored"] for entry in again)


@pytest.mark.long
def test_a_majority_is_lost_and_the_survivor_had_lagged(whole: Whole) -> None:
    project = Project(whole, "lagged")
    project.query("create table kept as select n from generate_series(1, 1000) n")
    tenant, timeline = whole.branch_of(project.path, project.main)
    *lost, survivor = [member for member in whole.safekeepers if member.id in whole.members(tenant, timeline)]
    survivor.process.kill()
    project.query("insert into kept select n from generate_series(1001, 3000) n")
    ((end,),) = project.query("select pg_current_wal_flush_lsn()::text")
    project.api("POST", f"{project.path}/endpoints/{project.endpoint()['id']}/suspend")
    wait_until(lambda: whole.offloaded(project.path, project.main) >= parse_lsn(end), "WAL in the bucket", 60)
    for member in lost:
        member.process.kill()
        shutil.rmtree(member.process.directory / tenant / timeline)
    for member in (survivor, *lost):
        member.process.start()
    whole.wait_services()
    recovered = whole.control.operate("POST", "/recover", {}, timeout=300)["branches"]
    (ours,) = [entry for entry in recovered if entry["project"] == "lagged"]
    assert ours["restored"] and parse_lsn(ours["lsn"]) >= parse_lsn(end)
    assert [entry for entry in recovered if entry["restored"]] == [ours], "the others had a majority"
    assert project.query("select count(*), max(n) from kept") == [(3000, 3000)]


@pytest.mark.long
def test_everything_dies_in_turn_and_nothing_acknowledged_is_lost(whole: Whole) -> None:
    project = Project(whole, "survivor")
    project.query("create table written (n int)")
    project.query("create table wide as select g as id, repeat('x', 300) as filler from generate_series(1, 50000) g")
    writer = Writer(project)
    writer.start()
    times = {"at first": writer.goes_on(60)}
    control = whole.control

    control.process.kill()  # nobody needs it who is connected, nor who comes again soon
    times["without a control plane"] = writer.goes_on(10)
    with psycopg.connect(writer.uri, connect_timeout=10) as session:
        assert session.execute("select 1").fetchone() == (1,)
    control.process.start()
    services.wait_ready(control.process, f"{control.url}/status")

    control.proxy.kill()
    control.proxy.start()
    times["another proxy"] = writer.goes_on(30)

    assert control.agent.popen is not None
    pids = descendants(control.agent.popen.pid)
    control.agent.kill()
    kill(pids)
    control.agent.start()
    times["the compute host restarts"] = writer.goes_on(60)

    pg_port, http_port = free_port(), free_port()
    other = whole.base / "second"
    services.make_directory(other)
    services.write_pageserver_config(other, pg_port, http_port, whole.broker_port, control.port, whole.tokens)
    (other / "pageserver" / "identity.toml").write_text("id = 2\n")
    (other / "remote").symlink_to(whole.base / "remote")
    second = services.pageserver(other)
    second.start()
    try:
        services.wait_ready(second, f"http://{services.HOST}:{http_port}/v1/status")
        wait_until(lambda: len(control.operate("GET", "/node")) == 2, "the second pageserver to register", 30)
        endpoint = f"{project.path}/endpoints/{project.endpoint()['id']}"
        project.api("POST", f"{endpoint}/suspend")  # so that pages must be fetched
        writer.goes_on(60)
        began = time.monotonic()
        whole.pageserver.kill()
        with psycopg.connect(writer.uri, connect_timeout=60) as session:
            assert session.execute("select count(*), sum(length(filler)) from wide").fetchone() == (50000, 15_000_000)
        times["a pageserver is gone"] = time.monotonic() - began
        writer.goes_on(30)
        writer.ended.set()
        writer.join(60)
        found = {n for (n,) in project.query("select n from written")}
        assert not set(writer.acknowledged) - found
        print(f"{len(writer.acknowledged)} commits, {writer.connections} connections;", times)
        assert times["a pageserver is gone"] < DEAD_PAGESERVER_S
    finally:
        second.kill()
