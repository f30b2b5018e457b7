"""Major upgrades with real processes. They need several majors: see the shard ``major-upgrades``."""

import asyncio
import json
import re
import urllib.error
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from neon_services.control_plane.nodes.client import Tokens
from neon_services.control_plane.state.log import ControlLog
from neon_services.ground.auth import Scope
from neon_services.ground.remote_storage import LocalFsStorage
from neon_services.local.services import http
from tests.harness.manual.shell import Shell
from tests.harness.manual.transcript import transcript
from tests.harness.waiting import wait_until
from tests.support.control_plane_support import running_whole
from tests.support.histories import Clients
from tests.support.upgrade_support import Upgradable, UpgradeFailed

pytestmark = [pytest.mark.long, pytest.mark.quick]

_DATA = """
create table t (id serial primary key, v int, tags int[], place point, body text);
insert into t (v, tags, place) select g, array[g % 7, g % 11], point(g, g) from generate_series(1, 20000) g;
create index on t using gin (tags); create index on t using gist (place); create index on t using hash (v);
update t set body = (select string_agg(md5(g::text), '') from generate_series(1, 500) g) where id < 5;
delete from t where id % 10 = 0;
select lo_from_bytea(4711, 'a large object');
create unlogged table scratch (id serial primary key); insert into scratch select from generate_series(1, 500);
create role app; create table dropped as select 1 as one; drop table dropped;
alter database neondb set default_transaction_isolation = 'repeatable read'
"""
_ANSWERS = """select count(*), sum(v), md5(string_agg(body, '' order by id)), (select count(*) from t where tags @> '{3}'),
(select count(*) from t where place <@ box '(0,0),(99,99)'), (select id from t where v = 77), lo_get(4711) from t"""


@pytest.fixture(scope="module")
def whole():
    with running_whole("upgrade", agent_options=()) as running:
        yield running


def stored(project):
    return asyncio.run(ControlLog(LocalFsStorage(project.whole.base / "remote"), writer="tests").read()).project(project.id)


def tokens(whole):
    return Tokens(load_pem_private_key(whole.tokens.signing_key.read_bytes(), None))


def test_the_example_prints_what_the_manual_shows(whole, tmp_path):
    api = {"NEON_API_HOST": f"{whole.control.url}/api/v2", "NEON_API_KEY": whole.control.key}
    transcript("use/major-upgrade.md", Shell(tmp_path, PROJECT=Upgradable(whole).id, **api))


def test_a_rehearsal_has_the_committed_data_and_leaves_its_parent_alone(whole):
    project = Upgradable(whole)
    project.query(_DATA)
    project.query("vacuum full pg_class, pg_proc, pg_attrdef, pg_largeobject")
    before = project.query(_ANSWERS)
    with psycopg.connect(project.uri()) as open_transaction:
        open_transaction.execute("update t set v = 0; create table unfinished as select 1 as one")
        project.query("create table later ()")  # flushes the WAL of the open transaction, too
        rehearsal = project.upgrade(17)
        assert open_transaction.execute("select sum(v) from t").fetchall() == [(0,)]
    assert {name: branch["pg_version"] for name, branch in project.branches().items()} == {"main": 15, "main_pg17": 17}
    assert (project.major(), project.major(rehearsal), project.query(_ANSWERS, rehearsal)) == (15, 17, before)
    assert project.query("select count(*), to_regclass('unfinished') from scratch", rehearsal) == [(0, None)]
    project.query("update t set v = v + 1 where id > 100; insert into t (v) values (1)", rehearsal)
    changed, child = project.query(_ANSWERS, rehearsal), project.make_branch("child", parent_id=rehearsal)
    assert (project.major(child), project.query(_ANSWERS, child)) == (17, changed) != (17, before)
    project.api("POST", f"{project.of(child)}/restore", {"source_branch_id": project.main})
    assert (project.major(child), project.query("select sum(v) from t", child)) == (15, [(0,)])


def test_finalize_under_load_keeps_the_name_every_commit_the_history_and_a_way_back(whole):
    project = Upgradable(whole)
    project.query(_DATA.replace("repeatable read", "read committed"))
    uri, replica, before = project.uri(), project.endpoint_uri(project.add_replica()), project.query(_ANSWERS)
    ((lsn, moment),) = project.query("select pg_current_wal_flush_lsn()::text, now()")
    assert project.major(uri=replica) == 15
    clients = Clients(lambda: psycopg.connect(uri, autocommit=True, connect_timeout=90), 1, bankers=1, appenders=1)
    clients.prepare()
    clients.start()
    try:
        assert project.upgrade(17, finalize=True) == project.main
        done = clients.history.acknowledged
        wait_until(lambda: clients.history.acknowledged > done + 50, "commits on the new major", 90)
    finally:
        clients.stop()
    project.work("restart")
    assert done > 0 and clients.verdict() == []
    assert (project.major(uri=uri), project.major(uri=replica), project.query(_ANSWERS, uri=uri)) == (17, 17, before)
    assert project.api("GET", project.path)["project"]["pg_version"] == 17
    assert project.query("select count(*), nextval('scratch_id_seq'), nextval('t_id_seq') from scratch") == [(500, 501, 20001)]
    project.query("alter role app login; drop role app; truncate t")
    assert project.add_role("later") and project.roles() == ["later", "neondb_owner"]

    past = project.uri(options=f"neon_lsn:{lsn}").replace(project.endpoint()["id"], project.main)
    earlier = project.make_branch("earlier", parent_timestamp=moment.isoformat())
    assert (project.major(uri=past), project.query(_ANSWERS, uri=past)) == (15, before)
    assert (project.major(earlier), project.query(_ANSWERS, earlier)) == (15, before)
    back = {"source_branch_id": project.branches()["main_pg15"]["id"], "preserve_under_name": "given_up"}
    project.api("POST", f"{project.of()}/restore", back)
    assert (project.major(uri=uri), project.query(_ANSWERS, uri=uri)) == (15, before)


@pytest.mark.parametrize(
    ("statement", "named"),
    [
        ("create table acl (item aclitem)", r"(?s)aclitem.*neondb.*public\.acl\.item"),
        ("begin; create table t (); prepare transaction 'p'", "prepared transactions"),
        ("select pg_create_logical_replication_slot('feed', 'pgoutput')", "replication slot feed"),
        ("create view v as select checkpoints_timed from pg_stat_bgwriter", "checkpoints_timed.* does not exist"),
    ],
)
def test_an_objection_is_reported_before_a_session_ends(whole, statement, named):
    defaults = {"pg_settings": {"max_prepared_transactions": "2"}}
    project = Upgradable(whole, settings={"enable_logical_replication": True}, default_endpoint_settings=defaults)
    with psycopg.connect(project.uri(), autocommit=True) as session:
        session.execute(statement)
        with pytest.raises(UpgradeFailed):
            project.upgrade(17, finalize=True)
        session.execute("create table still_here ()")
    (error,) = [operation.error for operation in stored(project).operations.values() if operation.error]
    assert re.search(named, error), error
    assert list(project.branches()) == ["main"] and project.major() == 15
    wait_until(lambda: not list(whole.control.agent.directory.glob("upgrade-*")), "the removal of the job's files")


def test_bad_requests_are_refused_at_once(whole):
    project = Upgradable(whole, default_endpoint_settings={"pg_settings": {"vacuum_defer_cleanup_age": "1"}})
    path = f"{project.of()}/upgrade"
    for body, status, words in (
        ({"pg_version": 15}, 422, "not newer"),
        ({"pg_version": 99}, 422, "no compute host has both Postgres 15 and 99"),
        ({"pg_version": 17, "finalise": True}, 422, "finalise"),
        ({"pg_version": 17, "name": "main"}, 409, "already exists"),
        ({"pg_version": 17, "name": "x", "finalize": True}, 422, "preserve_under_name"),
        ({"pg_version": 17}, 422, "vacuum_defer_cleanup_age"),
    ):
        refusal = project.refused("POST", path, body)
        assert refusal[0] == status and words in refusal[1], refusal
    key = project.api("POST", "/api_keys", {"key_name": "one", "project_id": project.id})["key"]
    assert project.refused("POST", path, {"pg_version": 17}, key)[0] == 403
    assert len(stored(project).timelines) == 1


@pytest.mark.parametrize("victim", ["control plane", "agent", "pageserver"])
def test_after_a_kill_while_writes_are_paused_the_old_branch_serves(whole, victim):
    project, control = Upgradable(whole), whole.control
    project.query("create table t as select 1 as n")
    process = {"control plane": control.process, "agent": control.agent, "pageserver": whole.pageserver}[victim]

    def runs_pg_upgrade():
        upgrade = stored(project).upgrade
        return upgrade and upgrade.paused and (control.agent.directory / upgrade.job_id / "up/new").exists()

    with ThreadPoolExecutor(1) as thread:
        upgrading = thread.submit(project.upgrade, 17, finalize=True)
        wait_until(runs_pg_upgrade, "the second pg_upgrade", 600)
        process.kill()
        if victim != "control plane":
            wait_until(lambda: stored(project).upgrade is None, "the failure", 600)
        process.start()
        with pytest.raises(UpgradeFailed):
            upgrading.result()
    wait_until(lambda: project.query("update t set n = 2 returning n"), "a commit", 120)
    assert list(project.branches()) == ["main"] and project.major() == 15
    wait_until(lambda: sum(not t.deleted_at for t in stored(project).timelines.values()) == 1, "the deletion of the rest")
    wait_until(lambda: not list(control.agent.directory.glob("upgrade-*")), "the removal of the job's files")


def test_a_stale_request_does_not_start_a_primary_on_the_old_timeline(whole):
    project, control = Upgradable(whole), whole.control
    endpoint_id = project.endpoint()["id"]
    project.query("select 1")
    stale = json.loads((control.agent.directory / f"{endpoint_id}.json").read_text())["compute_agent"]
    project.upgrade(17, finalize=True)
    token = tokens(whole).for_service(Scope.COMPUTE_AGENT, "compute1")
    with pytest.raises(urllib.error.HTTPError, match="423"):
        http("PUT", f"{control._agent_url}/v1/endpoint/{endpoint_id}", stale, token=token)
    assert project.major() == 17


def test_a_computes_token_creates_no_upgraded_timeline(whole):
    project = Upgradable(whole)
    tenant, timeline = whole.branch_of(project.path, project.main)
    token = tokens(whole).for_compute(tenant, timeline)
    login = {"host": "127.0.0.1", "port": whole.ps_pg_port, "user": "x", "password": token, "sslmode": "disable"}
    with psycopg.connect(**login, autocommit=True) as session, pytest.raises(psycopg.Error, match="another timeline"):
        session.execute(f"upgrade {tenant} {'1' * 32} {timeline} {project.at_pageserver('GET')['last_record_lsn']} 17")
