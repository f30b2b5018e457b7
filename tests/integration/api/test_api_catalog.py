"""The API lists what Postgres's catalogs have; a refused call changes nothing, and an accepted one is done."""

import contextlib

import psycopg
import pytest

from tests.support.api_support import OWNER, now
from tests.support.cluster import installed_major

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.smoke]


def test_lists_have_what_sql_has_committed_and_wake_nothing(new_project):
    project = new_project()
    project.sql("create role by_sql", "create database shop owner by_sql", "create role gone", "drop role gone", role="root")
    with project.connect("root") as locker, project.connect("root") as writer:
        locker.execute("begin; select from pg_authid for key share")  # so the update leaves a multixact
        writer.execute("alter role by_sql login")
        writer.execute("begin; create role uncommitted")
        assert project.roles() == ["by_sql", OWNER, "root"]
        assert project.api("GET", f"{project.of()}/roles/by_sql")["role"]["authentication_method"] == "password"
        writer.execute("rollback")
    project.sql("alter role by_sql rename to renamed", "vacuum full pg_authid", "vacuum full pg_database", role="root")
    project.work("suspend")
    assert (project.roles(), project.databases()) == ([OWNER, "renamed", "root"], {"neondb": OWNER, "shop": "renamed"})
    assert project.endpoint()["current_state"] == "idle"


def test_a_name_that_sql_has_taken_is_a_conflict(new_project):
    project = new_project()
    project.add_database("scratch")
    project.sql("create role app login password 'its own'", "create database shop", role="root")
    assert project.refused("POST", f"{project.of()}/roles", {"role": {"name": "app"}})[0] == 409
    assert project.refused("POST", f"{project.of()}/databases", {"database": {"name": "shop", "owner_name": OWNER}})[0] == 409
    assert project.refused("PATCH", f"{project.of()}/databases/scratch", {"database": {"name": "shop"}})[0] == 409
    assert project.logs_in("app", "its own")
    assert project.databases() == {"neondb": OWNER, "scratch": OWNER, "shop": "root"}
    project.api("PATCH", f"{project.of()}/databases/shop", {"database": {"name": "store", "owner_name": "app"}})
    assert project.sql("select datname, datdba::regrole::text from pg_database where datname like 's%o%'") == [("store", "app")]


def test_a_password_is_shown_only_while_it_logs_in(new_project):
    project = new_project()
    reveal, first = f"{project.of()}/roles/{OWNER}/reveal_password", project.password()
    project.sql(f"alter role {OWNER} password '{first}'")  # another salt
    assert project.password() == first
    for statement in ("password 'by sql'", "valid until '2020-01-01'"):
        project.sql(f"alter role {OWNER} {statement}", role="root")
        assert project.refused("GET", reveal)[0] == 412
        new = project.api("POST", f"{project.of()}/roles/{OWNER}/reset_password")["role"]["password"]
        assert project.password() == new and project.logs_in(OWNER, new)


def test_a_branch_of_the_past_lists_its_own_and_needs_no_endpoint_for_changes(new_project):
    project = new_project()
    project.sql("create database template is_template true", role="root")
    moment = now()
    project.add_role("later")
    project.api("PATCH", f"{project.of()}/databases/neondb", {"database": {"name": "renamed"}})
    made = project.api("POST", f"{project.path}/branches", {"branch": {"parent_timestamp": moment}})
    past = made["branch"]["id"]
    assert [found["name"] for found in made["databases"]] == list(project.databases(past)) == ["neondb", "template"]
    assert project.roles(past) == [OWNER, "root"]
    project.api("DELETE", f"{project.of(past)}/databases/template")
    password = project.add_role("shop", past)
    assert project.add_database("shop", past, "shop")["operations"][0]["status"] == "finished"
    assert project.api("GET", f"{project.of(past)}/endpoints")["endpoints"] == []
    assert project.databases(past) == {"neondb": OWNER, "shop": "shop"}
    project.add_endpoint(past)
    assert project.sql("select current_user", role="shop", branch=past, database="shop") == [("shop",)]
    assert project.password("shop", past) == password


def test_a_refusal_changes_nothing_and_blocks_nothing(new_project):
    project = new_project(default_endpoint_settings={"pg_settings": {"max_prepared_transactions": 2}})
    project.add_database("busy")
    password = project.add_role("app")
    project.sql("alter database busy is_template true", role="root")
    project.sql("begin", "create table t ()", "prepare transaction 'waits'", database="busy")
    status, message = project.refused("DELETE", f"{project.of()}/databases/busy")
    assert (status, "waits" in message) == (422, True)
    assert project.sql("select datistemplate from pg_database where datname = 'busy'") == [(True,)]
    with project.connect(database="busy"):
        assert (
            project.refused("PATCH", f"{project.of()}/databases/busy", {"database": {"name": "x", "owner_name": "app"}})[0]
            == 422
        )
    assert project.databases()["busy"] == OWNER and project.logs_in("app", password)
    project.sql("commit prepared 'waits'", database="busy")
    project.work("restart")
    assert "busy" in project.databases()  # the refused deletion is not tried again
    project.api("DELETE", f"{project.of()}/databases/busy")
    assert list(project.databases()) == ["neondb"]


def test_changes_work_whatever_users_have_set(new_project):
    project = new_project()
    project.add_role("app")
    for name in ("closed", "subscribed"):
        project.add_database(name)
    project.sql("create table owned ()", "alter table owned owner to app", role="root", database="closed")
    subscribe = "create subscription s connection 'host=/nonexistent' publication p with (connect = false)"
    project.sql(subscribe, role="root", database="subscribed")
    hostile = {
        "role": OWNER,
        "session_authorization": OWNER,
        "default_transaction_read_only": "on",
        "default_transaction_isolation": "serializable",
        "idle_session_timeout": "1ms",
        "idle_in_transaction_session_timeout": "1ms",
        "statement_timeout": "1ms",
        "session_preload_libraries": "missing",
        "standard_conforming_strings": "off" if installed_major() < 19 else "on",
        "datestyle": "German",
    }
    with project.connect("root") as session:
        if session.info.server_version >= 170000:
            hostile["transaction_timeout"] = "1ms"
        for database in ("postgres", "closed", "subscribed"):
            for name, value in hostile.items():
                session.execute(f"alter database {database} set {name} = '{value}'")
        session.execute("alter database closed allow_connections false")
    project.work("restart")
    assert "CREATE SUBSCRIPTION" in project.api("GET", f"{project.of()}/schema?db_name=subscribed")["sql"]
    project.api("DELETE", f"{project.of()}/roles/app")
    project.api("DELETE", f"{project.of()}/databases/subscribed")
    project.add_role("back\\slash's")
    assert project.sql("select current_user", role="back\\slash's") == [("back\\slash's",)]
    assert project.sql("select datname, datallowconn from pg_database where oid > 16384 order by 1") == [
        ("closed", False),
        ("neondb", True),
    ]


def test_deleting_a_role_gives_nothing_to_a_superuser_and_a_project_key_gets_no_superuser(new_project, whole):
    project = new_project()
    project.add_role("app")
    project.sql("create database of_root", role="root")
    project.sql("grant create on schema public to app", role="root", database="of_root")
    definer = "create function who() returns name security definer language sql as 'select current_user'"
    with project.connect("app", database="of_root") as session:
        session.execute(definer)
        project.api("DELETE", f"{project.of()}/roles/app")
        with pytest.raises(psycopg.OperationalError):
            session.execute("select 1")
    assert project.sql("select who()", database="of_root") == [("neon_superuser",)]

    key = whole.control.call("POST", "/api_keys", {"key_name": "scoped", "project_id": project.id})["key"]
    project.add_role("raised")
    project.sql("create role between_them in role pg_read_server_files", "grant between_them to raised", role="root")
    for method, path in (("GET", "raised/reveal_password"), ("POST", "raised/reset_password"), ("DELETE", "raised")):
        assert project.refused(method, f"{project.of()}/roles/{path}", key=key)[0] == 403


def test_a_role_cannot_block_its_own_deletion(new_project):
    project = new_project()
    project.add_role("app")
    project.sql("create schema app", "create table app.t ()", role="app")
    with contextlib.closing(project.connect("app")) as session:
        session.execute("begin; select from app.t")
        project.api("DELETE", f"{project.of()}/roles/app")
    assert project.sql("select tableowner from pg_tables where tablename = 't'") == [(OWNER,)]


def test_names_in_other_encodings(new_project):
    project = new_project()
    project.add_role("jürgen")
    project.sql("create database legacy template template0 encoding latin1 locale 'C'")
    project.sql("select lo_create(0)", role="jürgen", database="legacy")
    project.sql("""create role "rené" login password 'secret'""", database="legacy")
    project.api("DELETE", f"{project.of()}/roles/j%C3%BCrgen")
    hash_of_rene = "select rolpassword from pg_authid order by oid desc limit 1"
    ((before,),) = project.sql(hash_of_rene, role="root")
    project.restore(source_timestamp=now(), preserve_under_name="kept")
    assert project.sql(hash_of_rene, role="root") == [(before,)]
    assert project.sql(hash_of_rene, role="root", branch=project.make_branch("child")) not in ([(before,)], [(None,)])
    status, message = project.refused("DELETE", f"{project.of()}/roles/ren%EF%BF%BD")
    assert (status, "not UTF-8" in message, project.roles()) == (422, True, [OWNER, "ren\ufffd", "root"])


def test_a_deleted_roles_event_trigger_goes_to_its_heir(new_project):
    project = new_project()
    project.add_role("leaver")
    project.sql(
        "create schema mine",
        "create function mine.veto() returns event_trigger language plpgsql as $$ begin raise 'vetoed'; end $$",
        "create event trigger veto on ddl_command_start execute function mine.veto()",
        "alter event trigger veto enable always",
        role="leaver",
    )
    project.api("DELETE", f"{project.of()}/roles/leaver")
    assert project.sql("select evtowner::regrole::text from pg_event_trigger") == [("neondb_owner",)]
