"""A project's owner has event triggers, and they never run with more rights than the owner's."""

import psycopg
import pytest

from neon_services.local.services import SUPERUSER
from tests.support.owner_support import owner_fixture, project_fixture  # noqa: F401 - fixtures

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

_NOTE = "begin insert into public.fired values (current_user, tg_event, tg_tag); end"
_EVENTS = ("ddl_command_start", "ddl_command_end", "sql_drop", "table_rewrite")
_DDL = "create table t (i int); alter table t alter i type text; drop table t"


@pytest.fixture(params=["", "security definer", "set search_path = public"])
def fired(project, owner, request):
    """The owner has a trigger on each event. Returns who has run them since the last call, and for what."""
    owner.run("create table fired (who text, event text, tag text); grant all on fired to public")
    owner.run("grant all on schema public to public")
    owner.run(f"create function note() returns event_trigger language plpgsql {request.param} as '{_NOTE}'")
    for event in _EVENTS:
        owner.run(
            f"create event trigger on_{event} on {event} execute function note(); alter event trigger on_{event} enable always"
        )
    yield lambda: owner.run("delete from fired returning *")
    project.admin("drop function note() cascade; drop table fired")


def test_the_owner_manages_triggers_that_fire_as_in_stock_postgres(project, owner, fired):
    owner.run(_DDL)
    found = fired()
    assert {who for who, _, _ in found} == {"owner"} and {event for _, event, _ in found} == set(_EVENTS)
    assert owner.run("select distinct evtowner::regrole::text from pg_event_trigger") == [("owner",)]
    owner.run("alter event trigger on_sql_drop rename to other; comment on event trigger other is 'x'")
    owner.run("alter event trigger other owner to owner; alter event trigger other disable; drop event trigger other")
    with project.session("colleague") as colleague:
        colleague.run(_DDL)
        assert {event for _, event, _ in fired()} == set(_EVENTS) - {"sql_drop"}
        colleague.denied("drop event trigger on_table_rewrite", "alter event trigger on_table_rewrite owner to colleague")
        colleague.denied("reassign owned by owner to colleague")


@pytest.mark.parametrize("before", ["select", "set role owner", "set session authorization owner"])
def test_none_fires_in_a_superusers_session(project, fired, before):
    with project.session(SUPERUSER) as session:
        notices = []
        session.connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        session.run(f"{before}; {_DDL}")
    assert fired() == []
    assert 'skipping event trigger function "note"' in notices


@pytest.mark.parametrize("fired", ["set role = owner", "set session_authorization = owner"], indirect=True)
def test_a_function_cannot_hide_the_superuser_by_its_settings(project, fired):
    project.admin(_DDL)
    assert fired() == []


def test_none_fires_in_a_superusers_function_or_an_extensions_script(project, owner, fired):
    project.admin(f"create function migrate() returns void language plpgsql security definer as 'begin {_DDL}; end'")
    owner.run("select migrate()")
    project.admin("drop function migrate()")
    assert fired() == []
    owner.run("create extension hstore; create extension postgres_fdw; drop extension hstore, postgres_fdw")
    assert {(who, tag) for who, _, tag in fired()} == {("owner", "CREATE EXTENSION"), ("owner", "DROP EXTENSION")}


@pytest.mark.parametrize("power", ["in role pg_execute_server_program", f"noinherit in role {SUPERUSER}", "replication"])
def test_none_fires_for_a_role_that_reaches_the_host(project, fired, power):
    project.admin(f"create role strong login password 'pw' {power}; create role plain login password 'pw'")
    try:
        for role, fires in (("strong", False), ("plain", True)):
            with project.session(role) as session:
                session.run(f"set neon.event_triggers = off; {_DDL}")
            assert bool(fired()) == fires
    finally:
        project.admin("drop role strong, plain")


def test_a_superuser_owning_one_half_does_not_make_it_fire(project, owner, fired):
    owner.run(f"alter event trigger on_sql_drop owner to {SUPERUSER}")
    project.admin(f"{_DDL}; alter function note() owner to {SUPERUSER}; {_DDL}")
    assert fired() == []


def test_a_superusers_own_trigger_is_as_in_stock_postgres(project, owner):
    project.admin("create function veto() returns event_trigger language plpgsql as $$ begin raise 'vetoed'; end $$")
    project.admin("create event trigger veto on ddl_command_start when tag in ('CREATE TABLE') execute function veto()")
    try:
        owner.denied("create event trigger mine on sql_drop execute function veto()", match="A superuser owns")
        owner.denied("alter event trigger veto owner to owner", "drop event trigger veto")
        owner.run("set neon.event_triggers = off")
        for run in (owner.run, project.admin):
            with pytest.raises(psycopg.errors.RaiseException, match="vetoed"):
                run("create table t ()")
    finally:
        project.admin("drop function veto() cascade")


def test_other_roles_create_none(project, owner, fired):
    owner.run("create role plain login password 'pw'; grant create on database app to plain")
    try:
        with project.session("plain") as session:
            session.denied("create event trigger mine on sql_drop execute function note()")
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction), owner.connection.transaction():
            owner.run("set transaction read only; create event trigger mine on sql_drop execute function note()")
    finally:
        project.admin("drop owned by plain; drop role plain")


def test_a_trigger_cannot_install_an_extension_inside_another_installation(project, owner):
    """The inner statement would miss the checks that are made once for the outer one."""
    with owner.connection.transaction(force_rollback=True):
        owner.run("create function nest() returns event_trigger language plpgsql as 'begin create extension bloom; end'")
        owner.run("create event trigger nest on ddl_command_end when tag in ('CREATE EXTENSION') execute function nest()")
        owner.denied("create extension moddatetime", match="while another")


def test_a_login_trigger_locks_out_neither_the_superuser_nor_the_owner(project, owner):
    owner.run("create function shut() returns event_trigger language plpgsql as $$ begin raise 'shut'; end $$")
    statement = "create event trigger shut on login execute function shut()"
    try:
        if project.major < 17:
            with pytest.raises(psycopg.errors.SyntaxError, match="unrecognized event name"):
                owner.run(statement)
            return
        owner.run(statement)
        with pytest.raises(psycopg.OperationalError, match="shut"), project.session():
            pass
        assert project.admin("select 1") == [(1,)]
        with project.session(options="-c neon.event_triggers=off") as session:
            session.run("drop event trigger shut")
    finally:
        owner.run("drop function shut() cascade")


def test_explain_takes_the_options_of_neon(owner):
    (plan,) = owner.value("explain (analyze, verbose, buffers, filecache, prefetch off, format json) select 1")
    assert plan["Plan"]["Actual Rows"] == 1
    with pytest.raises(psycopg.errors.SyntaxError, match="Boolean"):
        owner.run("explain (filecache maybe) select 1")
    with pytest.raises(psycopg.errors.SyntaxError, match="unrecognized"):
        owner.run("explain (filecash) select 1")
