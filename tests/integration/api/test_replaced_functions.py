"""A function that the library has replaced is replaced on every path by which Postgres can call it."""

import struct

import pytest

from neon_services.local.services import SUPERUSER
from tests.harness.profile import EVERYTHING_COMPILED, EVERYTHING_INLINED, MAY_LACK_JIT
from tests.support.owner_support import owner_fixture, project_fixture  # noqa: F401 - fixtures
from tests.support.wire import Wire, message

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

HIDDEN = "<insufficient privilege>"


@pytest.fixture(params=[{}, EVERYTHING_COMPILED, EVERYTHING_INLINED], ids=["interpreted", "compiled", "inlined"])
def session(owner, request):
    assert MAY_LACK_JIT or owner.value("select pg_jit_available()")
    for name, value in request.param.items():
        owner.run(f"set {name} = {value}")
    return owner


@pytest.fixture
def secretive(project):
    """The FROM clause that finds the backend of a superuser whose last statement has a password."""
    with project.session(SUPERUSER) as admin:
        admin.run(
            "create or replace function alias(int) returns text language internal stable strict parallel safe"
            " as 'pg_stat_get_backend_activity'"
        )
        admin.run("select 'password=hunter2'")
        yield f"from pg_stat_get_backend_idset() id where pg_stat_get_backend_pid(id) = {admin.connection.info.backend_pid}"


def force_workers(project, session):
    session.run(f"set {'force_parallel_mode' if project.major < 16 else 'debug_parallel_query'} = on")


@pytest.mark.parametrize("function", ["pg_stat_get_backend_activity", "alias"])
def test_a_password_stays_hidden(session, secretive, function):
    assert session.value(f"select {function}(id) {secretive}") == HIDDEN


def test_a_password_stays_hidden_in_a_parallel_worker(project, session, secretive):
    session.run("create table ids as select generate_series(0, 300) id")
    force_workers(project, session)
    query = "select string_agg(alias(id), '') from ids"
    plan, texts = session.run(f"explain analyze {query}"), session.value(query)
    session.run("drop table ids")
    assert "Workers Launched: 1" in str(plan) and HIDDEN in texts and "hunter2" not in texts


def test_a_password_stays_hidden_on_the_fast_path(project, secretive):
    project.admin("set password_encryption = 'scram-sha-256'; alter role colleague password 'pw'")  # Wire speaks no MD5
    with Wire(project.conninfo("colleague")) as wire:
        wire.value("begin")  # the backends keep their numbers within a transaction
        function = int(wire.value("select 'pg_stat_get_backend_activity'::regproc::oid"))
        backend = int(wire.value(f"select id {secretive}"))
        answer = wire.ask(message(b"F", struct.pack("!IHHHiiH", function, 1, 1, 1, 4, backend, 0)))
    assert dict(answer)["V"].endswith(HIDDEN.encode())


@pytest.mark.parametrize("call", ["pg_drop_replication_slot(slot_name)", "pg_replication_slot_advance(slot_name, '0/1')"])
def test_the_slot_of_the_walproposer_stays_guarded(session, call):
    session.denied(f"select {call} from pg_replication_slots")


def test_the_samples_of_a_secret_catalog_stay_hidden(project, session):
    project.admin("analyze pg_authid")
    query = "select count(*) from pg_stats where tablename = 'pg_authid'"
    assert project.admin(query) != [(0,)] and session.value(query) == 0


def test_the_functions_of_pg_cron_stay_wrapped(session):
    with session.connection.transaction(force_rollback=True):
        session.run("create extension pg_cron")
        session.run("select cron.alter_job(cron.schedule('@yearly', 'select'), active => false)")
        session.run("select cron.schedule('named', '@yearly', 'select')")
        assert session.run("select username, active from cron.job order by jobid") == [("owner", False), ("owner", True)]


def test_a_script_does_not_leave_its_guards_behind_in_a_parallel_worker(project):
    """An event trigger stands in for a script that calls a parallel-safe function."""
    with project.session(SUPERUSER) as admin, admin.connection.transaction(force_rollback=True):
        force_workers(project, admin)
        workers = admin.value("show max_parallel_workers")
        admin.run("set session authorization owner; create extension insert_username")
        assert admin.value("show max_parallel_workers") == workers
        admin.run("reset session authorization")
        admin.run(
            """create function helper() returns text language plpgsql stable parallel safe
                as $$ begin return pg_read_file('PG_VERSION'); end $$;
            create function stand_in() returns event_trigger language plpgsql
                as $$ begin perform public.helper() from pg_am; end $$;
            create event trigger stand_in on ddl_command_start when tag in ('CREATE FUNCTION') execute function stand_in()"""
        )
        admin.run("set session authorization owner")
        admin.denied("create extension moddatetime", match="may not execute this function")
