"""What an ordinary login may do, and what it must not: take the machine, or keep the compute from starting."""

import json
import threading

import psycopg
import pytest

from neon_services.local.services import password_hash
from tests.harness.waiting import wait_until
from tests.support.cluster import Cluster, Compute, http

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]


@pytest.fixture(scope="module")
def compute(cluster: Cluster) -> Compute:
    """With two logins, of which one owns a database."""
    made = cluster.make_compute(max_prepared_transactions="5")
    path = cluster.base / f"{made.name}.json"
    document = json.loads(path.read_text())
    for name in ("mallory", "bob"):
        role = {"name": name, "encrypted_password": password_hash("pw", name), "options": None}
        document["spec"]["cluster"]["roles"].append(role)
    document["spec"]["cluster"]["databases"].append({"name": "hers", "owner": "mallory", "options": None})
    path.write_text(json.dumps(document))
    made.start()
    return made


def login(compute: Compute) -> psycopg.Connection[tuple[object, ...]]:
    connstr = f"host=127.0.0.1 port={compute.port} user=mallory password=pw dbname=hers"
    return psycopg.connect(connstr, autocommit=True)


def test_no_login_can_run_programs(compute: Compute) -> None:
    with login(compute) as session:
        for statement in (
            "grant pg_execute_server_program to mallory",
            "set role neon_superuser; grant pg_read_server_files to mallory",
            "copy (select 1) to program 'true'",
        ):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                session.execute(statement)


def test_no_login_reads_or_writes_what_the_server_keeps(compute: Compute) -> None:
    """Although all of them may read and write all data: an md5 hash is as good as the password, also the superuser's."""
    compute.query("create role victim nologin")
    with login(compute) as session:
        for statement in (
            "select rolpassword from pg_authid",
            "select count(*) from pg_authid",
            "copy pg_authid to stdout",
            "select passwd from pg_shadow",
            "select subconninfo from pg_subscription",
            "select s from pg_subscription s",
            "select umoptions from pg_user_mapping",
            "update pg_group set groname = 'other' where groname = 'victim'",
            "delete from pg_group where groname = 'victim'",
        ):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                session.execute(statement)  # type: ignore[call-overload]
        session.execute("create view mine as select * from pg_authid")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            session.execute("select * from mine")
        session.execute("drop view mine")
        for allowed in (
            "select rolname, rolpassword from pg_roles",
            "select subname from pg_subscription",
            "select count(*) from pg_subscription",
            "select * from pg_largeobject",
            "select * from pg_group, pg_class, pg_stats limit 1",
            "update pg_settings set setting = '1' where name = 'seed'",
        ):
            session.execute(allowed)  # type: ignore[call-overload]
    assert compute.query("select count(*) from pg_group where groname = 'victim'") == [(1,)]


def test_no_login_locks_everybody_out(compute: Compute) -> None:
    """A lock on a view is one on the tables behind it, and each connection begins with a look into some of the server's own."""
    with login(compute) as session:
        session.execute("create view groups as select groname from (select * from pg_group) g")
        session.execute("create table mine (i int)")
        session.execute("create view all_mine as select * from mine")
        for view in ("pg_group", "pg_tables", "groups"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege), session.transaction():
                session.execute(f"lock table {view} in access exclusive mode")  # type: ignore[call-overload]
        with session.transaction():
            session.execute("lock table all_mine, mine in access exclusive mode")
            session.execute("lock table pg_group in access share mode")


def test_no_login_sees_passwords_in_statistics(compute: Compute) -> None:
    """Autovacuum samples the server's catalogs, too; a view shows the samples, and the planner hands them to operators."""
    sampled = "select count(histogram_bounds) from pg_stats where tablename = 'pg_authid' and attname = 'rolpassword'"
    with psycopg.connect(compute.connstr, dbname="hers", autocommit=True) as superuser:
        superuser.execute("analyze pg_authid")
        assert superuser.execute(sampled).fetchone() == (1,)
    with login(compute) as session:
        assert session.execute(sampled).fetchone() == (0,)
        assert session.execute("select count(*) > 100 from pg_stats where tablename like 'pg_%'").fetchone() == (True,)
        session.execute(
            """create function tells(text, text) returns boolean language plpgsql as $$ begin
            raise notice 'seen: %', $1; return false; end $$"""
        )
        session.execute("create operator <<< (function = tells, leftarg = text, rightarg = text, restrict = scalarltsel)")
        told: list[str] = []
        session.add_notice_handler(lambda notice: told.append(notice.message_primary or ""))
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            session.execute("explain select 1 from pg_authid where rolpassword <<< 'x'")
        assert told == []


def test_the_superuser_does_not_look_where_an_owner_points(cluster: Cluster, compute: Compute) -> None:
    with login(compute) as session:
        session.execute("create schema evil")
        session.execute(
            """create function evil.f() returns boolean volatile language plpgsql as $$ begin
            if current_user = 'cloud_admin' then alter role mallory superuser; end if; return true; end $$"""
        )
        session.execute("create view evil.pg_database as select d.* from pg_catalog.pg_database d where evil.f()")
        session.execute("alter database hers set search_path = evil, pg_catalog")
    document = json.loads((cluster.base / f"{compute.name}.json").read_text())
    roles = document["spec"]["cluster"]["roles"]
    document["spec"]["cluster"]["roles"] = [role for role in roles if role["name"] != "bob"]
    document["spec"]["delta_operations"] = [{"action": "delete_role", "name": "bob"}]
    http("POST", f"http://127.0.0.1:{compute.http_port}/configure", document)
    assert compute.query("select rolname, rolsuper from pg_roles where rolname in ('mallory', 'bob')") == [("mallory", False)]


def test_the_specification_gives_nobody_a_superuser_of_somebody_else(cluster: Cluster, compute: Compute) -> None:
    """A key for one project makes roles of any name, and gets their passwords."""
    compute.query("create role dba superuser")
    compute.query("create role reader in role pg_read_server_files")
    compute.query("create role deputy in role dba")
    document = json.loads((cluster.base / f"{compute.name}.json").read_text())
    wanted = [{"name": name, "encrypted_password": password_hash("pw", name)} for name in ("dba", "reader", "deputy", "new")]
    document["spec"]["cluster"]["roles"] += wanted
    with pytest.raises(OSError, match="dba, reader, deputy: this role was given access to the compute host through SQL"):
        http("POST", f"http://127.0.0.1:{compute.http_port}/configure", document)
    names = "('dba', 'reader', 'deputy', 'new')"
    with_password = f"select rolname from pg_authid where rolname in {names} and rolpassword is not null order by 1"
    assert compute.query(with_password) == [("new",)]
    wanted[0]["options"] = [{"name": "SUPERUSER", "value": "", "vartype": "bool"}]
    document["spec"]["cluster"]["roles"] = wanted[:1]
    http("POST", f"http://127.0.0.1:{compute.http_port}/configure", document)
    assert compute.query(with_password) == [("dba",), ("new",)]


def test_a_compute_starts_although_the_specification_cannot_be_applied(compute: Compute) -> None:
    for name in ("hers", "template1"):
        compute.query(f"alter database {name} rename to former_{name}")
    compute.kill_everything()
    compute.start()
    status = http("GET", f"http://127.0.0.1:{compute.http_port}/status")
    assert status["status"] == "running" and '"template1" does not exist' in status["error"]
    for name in ("hers", "template1"):
        compute.query(f"alter database former_{name} rename to {name}")


def test_prepared_transactions_and_databases_wait_for_the_quorum(cluster: Cluster, compute: Compute) -> None:
    """Stock Postgres has them on disk whatever synchronous_commit says."""
    compute.query("create table numbers (i int)")

    def prepare() -> None:
        with compute.connect() as session:
            session.execute("set synchronous_commit = off")
            session.execute("begin")
            session.execute("insert into numbers values (1)")
            session.execute("prepare transaction 'p'")

    away = [member.process for member in cluster.safekeepers[:2]]
    for process in away:
        process.kill()
    client = threading.Thread(target=prepare, daemon=True)
    client.start()
    waiting = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'"
    wait_until(lambda: compute.query(waiting) == [(1,)], "the client to wait for the quorum", 30)
    for process in away:
        process.start()
    client.join(60)
    assert not client.is_alive()
    compute.kill_everything()
    compute.wipe()
    compute.start()
    assert compute.query("select gid from pg_prepared_xacts") == [("p",)]
    compute.query("commit prepared 'p'")
