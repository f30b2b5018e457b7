"""Read replicas, and connections to the past."""

import os
import re
import signal
import urllib.error
import urllib.parse
import urllib.request

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.compute_agent.agent import PAST_MAX
from neon_services.ground.auth import Scope
from neon_services.local.processes import descendants, kill
from tests.harness.waiting import wait_until
from tests.support.cluster import http, titled
from tests.support.control_plane_support import Project
from tests.support.io_methods import each_io_method

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster(agent_options=("--cache-limit-mb", "24"))]

ROWS = "select g as id, 0 as n, repeat(md5(g::text), 28) as filler from generate_series(1, {}) g"  # 8 to a page


@pytest.fixture
def project(whole, request):
    made = Project(whole, request.node.name[:40])
    yield made
    made.api("DELETE", made.path)


class Replica:
    def __init__(self, project, branch=None, **wish):
        self.project, self.id = project, project.add_replica(branch, **wish)
        self.uri = project.endpoint_uri(self.id)

    def query(self, sql):
        return self.project.query(sql, uri=self.uri)

    def gets(self, sql, rows):
        wait_until(lambda: self.query(sql) == rows, f"{rows} at the replica")

    def call(self, method, path="", body=None):
        return self.project.api(method, f"{self.project.path}/endpoints/{self.id}{path}", body)["endpoint"]


def primary(project, method, path="", body=None):
    return project.api(method, f"{project.path}/endpoints/{project.endpoint()['id']}{path}", body)["endpoint"]


def metric(whole, replica, name):
    replica.call("GET")  # the agent asks its computes
    with urllib.request.urlopen(f"{whole.control._agent_url}/metrics") as answer:
        return float(re.search(rf'endpoint_{name}{{endpoint_id="{replica.id}"}} (\S+)', answer.read().decode())[1])


def crash(whole, endpoint_id):
    pid = int((whole.base / "compute_agent" / endpoint_id / "pgdata.lock").read_text())
    kill([pid, *descendants(pid)])


def test_replicas_follow_their_branch_through_restarts_of_the_primary(whole, project):
    project.query("create table t (i int primary key); insert into t values (0)")
    one, other = Replica(project), Replica(project)
    assert (one.call("GET")["type"], project.endpoint()["type"]) == ("read_only", "read_write")
    assert one.query("select pg_is_in_recovery(), count(*) from t") == [(True, 1)]
    started = one.query("select pg_postmaster_start_time()")
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        one.query("insert into t values (1)")
    for number, step in enumerate(("suspend", "crash", "suspend", "switch"), 1):
        if step == "switch":
            project.query("select pg_logical_emit_message(false, 'fill', repeat('x', 17000000))")  # into the next segment
        elif step == "crash":
            crash(whole, project.endpoint()["id"])
        else:
            primary(project, "POST", "/suspend")
        assert other.query("select count(*) from t") == [(number,)], "one that starts has every acknowledged commit"
        if step == "suspend":
            assert primary(project, "GET")["current_state"] == "idle"
        wait_until(lambda n=number: project.query(f"insert into t values ({n}) on conflict do nothing") == [], "a commit")
        for replica in (one, other):
            replica.gets("select count(*) from t", [(number + 1,)])
        other.call("POST", "/suspend")
    assert one.query("select pg_postmaster_start_time()") == started
    wait_until(lambda: metric(whole, one, "replica_lag_bytes") == metric(whole, one, "replica_lag_seconds") == 0, "no lag")


def test_a_replica_prefetches(project):
    project.query(f"create table t as {ROWS.format(30_000)}; create index on t (id); create index on t (hashint4(id)); analyze")
    with psycopg.connect(Replica(project).uri) as session:
        session.execute("set enable_seqscan = off; set enable_mergejoin = off; set enable_hashjoin = off")
        keys = "unnest(array(select g * 7919 % 30000 from generate_series(1, 200) g))"  # a computed key is not prefetched
        for rows in ("t order by hashint4(id) limit 300", f"{keys} k join t on id = k"):
            ((counts,),) = session.execute(f"explain (analyze, prefetch, format json) select n from {rows}").fetchone()
            assert counts["Prefetch Hits"] > 100 and counts["Round Trips"] <= 30


def test_transactions_that_are_open_at_the_start_of_a_replica(project):
    primary(project, "PATCH", body={"endpoint": {"settings": {"pg_settings": {"max_prepared_transactions": "2"}}}})
    project.query("create table t (what text)")
    project.query("begin; insert into t values ('prepared'); prepare transaction 'p'")
    with psycopg.connect(project.uri()) as commits, psycopg.connect(project.uri()) as aborts:
        aborts.execute("insert into t values ('aborted')")
        for _ in range(100):  # more subtransactions than a snapshot lists
            commits.execute("savepoint s; insert into t values ('committed')")
        project.query("insert into t values ('before')")
        replica = Replica(project)
        with psycopg.connect(replica.uri) as old:
            old.execute("set transaction isolation level repeatable read")
            assert old.execute("table t").fetchall() == [("before",)]
            commits.commit()
            aborts.rollback()
            project.query("commit prepared 'p'")
            project.query("insert into t values ('after')")
            counts = [("after", 1), ("before", 1), ("committed", 100), ("prepared", 1)]
            replica.gets("select what, count(*) from t group by 1 order by 1", counts)
            assert old.execute("table t").fetchall() == [("before",)]


@each_io_method
def test_a_replica_with_a_small_cache_replays_a_large_load(whole, project, io_settings):
    root = project.api("POST", f"{project.path}/branches/{project.main}/roles", {"role": {"name": "root", "superuser": True}})
    as_root = psycopg.conninfo.make_conninfo(project.uri(), user="root", password=root["role"]["password"])
    for name, value in io_settings.items():
        project.query(f"alter system set {name} = {value}", uri=as_root)
    project.query(f"create table t as {ROWS.format(20_000)}; create index on t (id)")
    replica = Replica(project, settings={"pg_settings": {"shared_buffers": "1MB"}})
    assert {name: replica.query(f"show {name}")[0][0] for name in io_settings} == io_settings
    assert replica.query("select count(*) from t") == [(20_000,)]
    project.query(f"insert into t {ROWS.format(50_000)}")
    project.query("update t set n = 1 where id % 100 = 0; delete from t where id > 40000")
    project.query("vacuum t")
    project.query("create table done ()")
    replica.gets("select to_regclass('done') is not null", [(True,)])
    assert replica.query("select count(*), sum(n) from t") == [(60_000, 600)]
    assert replica.query("select count(*) from t where id between 19999 and 20002") == [(6,)]
    assert metric(whole, replica, "evicted_pages") > 3000


def test_replay_that_waits_for_room_in_the_middle_of_a_record_goes_on(whole, project):
    """Eviction needs the end of that record before it can move the horizon."""
    project.query("create table t (id int, n int, filler text)")
    replica = Replica(project, settings={"pg_settings": {"shared_buffers": "1MB"}})
    replica.gets("select count(*) from t", [(0,)])
    pgdata = whole.base / "compute_agent" / replica.id / "pgdata"
    postmaster = int((pgdata / "postmaster.pid").read_text().split()[0])
    (worker,) = titled(descendants(postmaster), b"neon cache")
    for loads in (1, 2):
        os.kill(worker, signal.SIGSTOP)
        try:
            project.query(f"insert into t {ROWS.format(40_000)}")
            wait_until(lambda: read_cache_state(pgdata / MAP_FILE).cached_bytes >= 24 << 20, "a full cache")
        finally:
            os.kill(worker, signal.SIGCONT)
        replica.gets("select count(*) from t", [(loads * 40_000,)])


def test_a_branch_with_only_a_replica_has_its_own_passwords(project):
    project.query("create table t as select 1 as i")
    parents = project.uri()
    project.api("PATCH", f"{project.path}/branches/{project.main}", {"branch": {"protected": True}})
    wish = {"branch": {"name": "report"}, "endpoints": [{"type": "read_only"}]}
    made = project.api("POST", f"{project.path}/branches", wish)
    uri = project.uri(made["branch"]["id"])
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        project.query("table t", uri=make_conninfo(parents, host=made["endpoints"][0]["host"]))
    assert project.query("table t", uri=uri) == [(1,)]
    project.api("PATCH", f"{project.path}/branches/{project.main}", {"branch": {"protected": False}})

    plain = project.api("POST", f"{project.path}/branches", {"branch": {"name": "plain"}})["branch"]["id"]
    replica = Replica(project, plain)
    assert replica.query("table t") == [(1,)]
    project.api("POST", f"{project.path}/endpoints", {"endpoint": {"branch_id": plain, "type": "read_write"}})
    project.query("insert into t values (2)", plain)
    replica.gets("select sum(i) from t", [(3,)])


def test_a_replica_follows_a_restore_and_larger_settings(project):
    project.query("create table t as select 1 as i")
    ((lsn,),) = project.query("select pg_current_wal_flush_lsn()::text")
    replica = Replica(project)
    assert replica.query("table t") == [(1,)]
    primary(project, "PATCH", body={"endpoint": {"settings": {"pg_settings": {"max_connections": "600"}}}})
    project.query("update t set i = 2")
    replica.gets("select i, current_setting('max_connections') from t", [(2, "600")])
    wish = {"source_branch_id": project.main, "source_lsn": lsn, "preserve_under_name": "old"}
    project.api("POST", f"{project.path}/branches/{project.main}/restore", wish)
    assert replica.query("table t") == [(1,)]


def test_a_replica_leaves_a_safekeeper_that_hangs(whole, project):
    project.query("create table t (i int)")
    replica = Replica(project)
    ((port,),) = wait_until(
        lambda: replica.query("select sender_port from pg_stat_wal_receiver where status = 'streaming'"), "WAL"
    )
    (hanging,) = (member.process for member in whole.safekeepers if member.pg_port == port)
    hanging.signal(signal.SIGSTOP)
    try:
        project.query("insert into t values (1)")
        wait_until(lambda: replica.query("table t") == [(1,)], "the row, before wal_receiver_timeout", 45)
    finally:
        hanging.signal(signal.SIGCONT)


def test_feedback_keeps_rows_for_a_query_and_without_it_the_query_is_cancelled(project):
    project.query("create table t as select generate_series(1, 1000) as i")
    replica = Replica(project, settings={"pg_settings": {"hot_standby_feedback": "on", "max_standby_streaming_delay": "100ms"}})
    held = "select xmin is not null from pg_replication_slots"
    for feedback in (True, False):
        with psycopg.connect(replica.uri) as reader:
            reader.execute("set transaction isolation level repeatable read")
            before = reader.execute("select count(*) from t").fetchone()
            wait_until(lambda on=feedback: ((True,) in project.query(held)) == on, "the feedback to reach the primary")
            project.query(f"delete from t where i % 2 = {int(feedback)}")
            project.query("vacuum (truncate off) t")
            project.query(f"create table done_{feedback} ()")
            replica.gets(f"select to_regclass('done_{feedback}') is not null", [(True,)])
            if feedback:
                assert reader.execute("select count(*) from t").fetchone() == before
            else:
                with pytest.raises(psycopg.OperationalError, match="conflict with recovery"):
                    reader.execute("select count(*) from t")
                reader.close()
        replica.call("PATCH", body={"endpoint": {"settings": {"pg_settings": {"max_standby_streaming_delay": "100ms"}}}})


def past(project, uri, word):
    """As neonctl makes it: the branch's id in the place of the endpoint's."""
    return make_conninfo(uri.replace(project.endpoint()["id"], project.main), options=word)


def running_pasts(whole):
    return list((whole.base / "compute_agent").glob("past-*.json"))


def test_the_past_by_lsn_and_by_time(whole, project):
    project.query("create table t as select 1 as i")
    with psycopg.connect(project.uri()) as unfinished:
        unfinished.execute("insert into t values (100)")
        project.query("insert into t values (2)")
        ((lsn, time),) = project.query("select pg_current_wal_flush_lsn()::text, to_json(clock_timestamp()) #>> '{}'")
    project.query("drop table t")
    primary(project, "POST", "/suspend")
    for word in (f"neon_lsn:{lsn}", f"neon_timestamp:{time}"):
        uri = past(project, project.uri(), word)
        assert project.query("select sum(i) from t", uri=uri) == [(3,)]
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            project.query("delete from t", uri=uri)
    assert primary(project, "GET")["current_state"] == "idle"
    assert len(project.api("GET", f"{project.path}/branches")["branches"]) == 1
    assert len(project.api("GET", f"{project.path}/endpoints")["endpoints"]) == 1
    refusals = {
        "neon_lsn:FF/0": "not written yet",
        "neon_lsn:x": "not an LSN",
        "neon_timestamp:noon": "time",
        "": "is a branch",
    }
    for word, reason in refusals.items():
        with pytest.raises(psycopg.OperationalError, match=reason):
            project.query("select", uri=past(project, project.uri(), word))


def test_the_past_takes_the_present_password(project):
    project.query("create table t as select 1 as i")
    old, ((lsn,),) = project.uri(), project.query("select pg_current_wal_flush_lsn()::text")
    assert project.query("table t", uri=past(project, old, f"neon_lsn:{lsn}")) == [(1,)]
    project.api("POST", f"{project.path}/branches/{project.main}/roles/neondb_owner/reset_password")
    uri = make_conninfo(past(project, project.uri(), f"neon_lsn:{lsn}"), channel_binding="require")
    assert project.query("table t", uri=uri) == [(1,)]
    for wrong in (past(project, old, f"neon_lsn:{lsn}"), make_conninfo(uri, user="cloud_admin"), make_conninfo(uri, user="x")):
        with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
            project.query("table t", uri=wrong)


def test_computes_of_the_past_are_few_and_go_with_their_project(whole):
    project = Project(whole, "moments")
    wait_until(lambda: not running_pasts(whole), "those of deleted projects to go")
    project.query("create table t (i int)")
    uris = []
    for number in range(PAST_MAX + 1):
        project.query(f"insert into t values ({number})")
        uris.append(past(project, project.uri(), f"neon_lsn:{project.query('select pg_current_wal_flush_lsn()::text')[0][0]}"))
    sessions = [psycopg.connect(uri) for uri in uris[:-1]]
    assert [session.execute("select count(*) from t").fetchone() for session in sessions] == [(1,), (2,), (3,), (4,)]
    with pytest.raises(psycopg.OperationalError, match="moments of this project are being read"):
        psycopg.connect(uris[-1])
    query = urllib.parse.urlencode({"endpointish": project.main, "options": conninfo_to_dict(uris[-1])["options"]})
    with pytest.raises(urllib.error.HTTPError, match='"code": "TOO_MANY_PAST_READS"'):
        http("GET", f"{whole.control.url}/proxy/api/v1/wake_compute?{query}", token=whole.token(Scope.PROXY))
    sessions.pop().close()
    wait_until(lambda: project.query("select count(*) from t", uri=uris[-1]) == [(PAST_MAX + 1,)], "an idle one to give way")
    assert sessions[0].execute("select count(*) from t").fetchone() == (1,)
    project.api("DELETE", project.path)
    wait_until(lambda: not running_pasts(whole), "them to go")
    for session in sessions:
        session.close()


def test_not_even_a_superuser_promotes_a_replica(new_project):
    project = new_project()
    replica = Replica(project)
    as_root = make_conninfo(replica.uri, user="root", password=project.password("root"))
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="cannot be promoted"):
        project.query("select pg_promote()", uri=as_root)
    assert replica.query("select pg_is_in_recovery()") == [(True,)]


def test_a_replica_refuses_a_slot_that_it_would_lose(new_project):
    project = new_project()
    as_root = make_conninfo(Replica(project).uri, user="root", password=project.password("root"))
    with psycopg.connect(as_root, autocommit=True) as session:
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="only temporary replication slots"):
            session.execute("select pg_create_physical_replication_slot('kept', true)")
        session.execute("select pg_create_physical_replication_slot('kept', true, temporary => true)")
        assert session.execute("select slot_name, temporary from pg_replication_slots").fetchall() == [("kept", True)]
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="only temporary replication slots"):
            session.execute("select pg_copy_physical_replication_slot('kept', 'copy', temporary => false)")
