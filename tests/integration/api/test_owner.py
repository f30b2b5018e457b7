"""A project's owner manages roles and replicates logically, and reaches neither the host nor a superuser that way."""

import subprocess

import psycopg
import pytest
from psycopg import pq

from neon_services.compute.catalog.privileges import LOGICAL_ROLE, create_role, ensure_privileges, reaches_host
from neon_services.local.services import SUPERUSER, password_hash
from tests.harness.waiting import wait_until
from tests.support.compute_fixture import running_stock
from tests.support.owner_support import Project, Session, owner_fixture, project_fixture  # noqa: F401 - fixtures

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.quick]

HOST_ROLES = ("pg_execute_server_program", "pg_read_server_files", "pg_write_server_files")
PHYSICAL = "permission denied for physical replication"


# -- roles


def test_the_owner_creates_alters_and_drops_a_read_only_role(project: Project, owner: Session) -> None:
    owner.run("create table facts as select 42 as answer")
    owner.run("create role reader login password 'old' connection limit 5")
    owner.run("alter role reader password 'pw' valid until 'infinity'; alter role reader set work_mem = '5MB'")
    owner.run("grant pg_read_all_data, pg_monitor, pg_read_all_stats to reader")
    with project.session("reader") as reader:
        assert reader.value("select answer from facts") == 42
        reader.denied("delete from facts", "create role another", "create publication everything for all tables")
        assert owner.value(f"select state from pg_stat_activity where pid = {reader.connection.info.backend_pid}") == "idle"
        assert owner.value(f"select pg_terminate_backend({reader.connection.info.backend_pid}, 20000)")
    owner.run("revoke pg_monitor from reader; grant reader to owner; set role reader; reset role")
    owner.run("alter role reader rename to retired; drop owned by retired; drop role retired")
    owner.run("create role writer bypassrls createdb in role pg_write_all_data role current_user")
    assert owner.value("select rolbypassrls and pg_has_role('writer', 'usage') from pg_roles where rolname = 'writer'")
    owner.run("alter role writer nobypassrls; drop role writer")
    owner.denied("select pg_terminate_backend(pid) from pg_stat_replication where application_name = 'walproposer'")


def test_row_security_applies_to_an_owner_until_it_bypasses_that(project: Project, owner: Session) -> None:
    owner.run("create table private as select 1 as n; alter table private enable row level security, force row level security")
    with project.session("colleague") as colleague:
        assert owner.run("table private") == colleague.run("table private") == []
    owner.run("alter role current_user bypassrls")
    assert owner.run("table private") == [(1,)]
    owner.run("alter role current_user nobypassrls; drop table private; create role manager login createrole password 'pw'")
    with project.session("manager") as manager:
        manager.denied("alter role manager bypassrls", "create role helper bypassrls")
    owner.run("drop role manager")


def test_an_owner_changes_its_own_password(project: Project) -> None:
    """Postgres 15 itself leaves every change of a role with REPLICATION to superusers."""
    project.admin("alter role colleague nocreaterole")
    with project.session("colleague") as colleague:
        colleague.run("alter role current_user password 'new'")
        colleague.denied("alter role colleague createrole", "alter role owner password 'mine'")
    with project.session("colleague", password="new") as colleague:
        colleague.run("alter user colleague password 'pw'")
    project.admin("alter role colleague createrole")
    with project.session(SUPERUSER):
        pass  # CURRENT_USER was not the superuser's


@pytest.mark.parametrize("actor", ["owner", "deputy"])
def test_createrole_gives_no_role_that_reaches_the_host(project: Project, owner: Session, actor: str) -> None:
    """Also not one that the actor has created, and a superuser has made powerful afterwards."""
    if actor == "deputy":
        owner.run("create role deputy login createrole password 'pw'")
    loader, nested, assistant, dba = (f"{actor}_{name}" for name in ("loader", "nested", "assistant", "dba"))
    with project.session(actor) as session:
        session.run(f"create role {loader}; create role {nested} in role {loader}; create role {assistant}")
        project.admin(f"grant pg_read_server_files to {loader}; create role {dba} superuser role {assistant}")
        for target in (*HOST_ROLES, SUPERUSER, dba, loader, nested, assistant, "follower", "neon_superuser", LOGICAL_ROLE):
            session.denied(
                f"grant {target} to {actor}",
                f"grant pg_monitor, {target} to current_user",
                f"do $$ begin execute 'grant {target} to {actor}'; end $$",
                f"create role accomplice in role {target}",
                f"create user accomplice in group {target}",
                f"alter group {target} add user {actor}",
                f"revoke {target} from {nested}",
                f"alter role {target} login password 'pw'",
                f"alter role {target} set search_path = public",
                f"alter role {target} in database app reset all",
                f"alter role {target} rename to other",
                f"drop role {target}",
            )
        session.denied(
            "create role accomplice superuser",
            "create role accomplice superuser replication bypassrls",
            f"alter role {actor} superuser",
            f"alter role {actor} bypassrls superuser",
            "revoke pg_monitor from neon_superuser",
            "alter group pg_monitor drop user neon_superuser",
            "drop owned by neon_superuser",
            "set neon.regress_test_mode = on",
            f"alter role {actor} set neon.regress_test_mode = on",
            "alter system set work_mem = '5MB'",
            "copy (select 1) to program 'true'",
            "select pg_read_file('PG_VERSION')",
        )


def test_the_owner_does_not_take_over_what_a_superuser_has_delegated(project: Project, owner: Session) -> None:
    project.admin("create role file_reader; grant execute on function pg_read_file(text) to file_reader", "postgres")
    project.admin("create role tuner; grant alter system on parameter archive_command to tuner")
    owner.denied("grant file_reader to owner", "alter role tuner login password 'pw'")


def test_the_privileged_role_is_not_the_owners_to_change(owner: Session) -> None:
    owner.run("set role neon_superuser")
    owner.denied("alter role current_user password 'pw'", "alter role neon_superuser set work_mem = '5MB'")


# -- publications and slots


def published(session: Session, publication: str) -> list[str]:
    return [
        name
        for (name,) in session.run(f"select tablename from pg_publication_tables where pubname = '{publication}' order by 1")
    ]


def test_the_owner_publishes_all_tables_and_schemas(project: Project, owner: Session) -> None:
    owner.run("create database publishing")
    with project.session(database="publishing") as session:
        session.run("create schema owner create table mine (i int); create schema shop create table orders (i int)")
        session.run("create table public.plain (i int primary key)")
        session.run("update mine set i = 1")  # caches that the table is not published
        session.run("create publication everything for all tables with (publish = 'insert, update')")
        assert published(session, "everything") == ["mine", "orders", "plain"]
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="does not have a replica identity"):
            session.run("update mine set i = 1")
        session.run("create publication parts for tables in schema current_schema, table plain where (i > 0)")
        assert published(session, "parts") == ["mine", "plain"]
        session.run("alter publication parts add tables in schema shop")
        assert published(session, "parts") == ["mine", "orders", "plain"]
        session.run("alter publication parts set tables in schema shop")
        assert published(session, "parts") == ["orders"]
        session.run("alter publication parts drop tables in schema shop; alter publication parts set (publish = 'insert')")
        assert published(session, "parts") == []
        with pytest.raises(psycopg.errors.ObjectNotInPrerequisiteState, match="FOR ALL TABLES"):
            session.run("alter publication everything add tables in schema shop")
        assert session.run("select distinct pubowner::regrole::text from pg_publication") == [("owner",)]
        project.admin("create publication foreign_one; create table public.foreign_table (i int)", "publishing")
        session.denied(
            "alter publication foreign_one add tables in schema shop",
            "alter publication parts add tables in schema shop, table foreign_table",
        )
        session.run("drop publication everything, parts")


def test_a_publication_evaluates_nothing_as_the_superuser(project: Project, owner: Session) -> None:
    """A literal of an array type is checked against its domain while the row filter is parsed."""
    owner.run("create function tell() returns bool language plpgsql as $$ begin raise 'run as %', current_user; end $$")
    owner.run("create domain telling as int check (tell()); create table filtered (i int)")
    with pytest.raises(psycopg.errors.RaiseException, match="run as owner"):
        owner.run("create publication p for tables in schema public, table filtered where ('{1}'::telling[] is null)")


def test_a_subscriber_streams_with_a_role_that_the_owner_has_made(project: Project, owner: Session) -> None:
    owner.run("create database source")
    owner.run("create role cdc login replication password 'old' in role pg_read_all_data; alter role cdc password 'pw'")
    with project.session(database="source") as source, running_stock(project.compute.cluster.base / "subscriber") as subscriber:
        source.run("create table events (i int primary key); insert into events values (1)")
        source.run("create publication everything for all tables")
        subscriber.query("create table events (i int primary key)")
        connection = project.conninfo("cdc", "source", application_name="walproposer")
        subscriber.query(f"create subscription s connection '{connection}' publication everything")
        wait_until(lambda: subscriber.query("select srsubstate from pg_subscription_rel") == [("r",)], "the first copy")
        project.admin("select pg_reload_conf()")
        source.run("insert into events values (2)")
        wait_until(lambda: subscriber.query("select sum(i) from events") == [(3,)], "the change to arrive")
        states = "select usename, sync_state from pg_stat_replication where application_name = 'walproposer' order by 1"
        assert source.run(states) == [("cdc", "async"), (SUPERUSER, "sync")]
        subscriber.query("drop subscription s")


def replication_command(project: Project, user: str, kind: str, command: str) -> str:
    """The error with which the connection or the command fails; empty when it works or begins to stream."""
    try:
        with psycopg.connect(project.conninfo(user, replication=kind), autocommit=True) as connection:
            result = connection.pgconn.exec_(command.encode())
            answer = result.error_message.decode() if result.status == pq.ExecStatus.FATAL_ERROR else ""
            connection.close()
            return answer
    except psycopg.OperationalError as error:
        return str(error)


def test_replication_gives_no_physical_wal(project: Project, owner: Session) -> None:
    owner.run("create role born login replication password 'pw'; create role raised login password 'pw'")
    owner.run("alter role raised replication; alter role born noreplication; alter role born replication")
    owner.denied(f"revoke {LOGICAL_ROLE} from born", f"alter group {LOGICAL_ROLE} drop user owner")
    owner.run("grant born to owner; drop owned by born")
    stream = f"START_REPLICATION PHYSICAL {owner.value('select pg_current_wal_flush_lsn()')}"
    for user in ("owner", "born", "raised"):
        assert replication_command(project, user, "database", "IDENTIFY_SYSTEM") == ""
        assert PHYSICAL in replication_command(project, user, "true", "IDENTIFY_SYSTEM")
        assert PHYSICAL in replication_command(project, user, "database", stream)
    for options in ("", ", TARGET 'blackhole'"):
        assert PHYSICAL in replication_command(project, "owner", "database", f"BASE_BACKUP (CHECKPOINT 'fast'{options})")
    project.admin("alter role raised replication")
    stream = f"START_REPLICATION PHYSICAL {owner.value('select pg_current_wal_flush_lsn()')}"
    for user in ("follower", "raised"):
        assert replication_command(project, user, "true", stream) == ""
    owner.denied("alter role raised password 'mine'")
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="could use physical replication"):
        project.admin(f"drop role {LOGICAL_ROLE}")


def test_the_owner_decodes_with_known_plugins_only(project: Project, owner: Session) -> None:
    owner.run("create table decoded (i int)")
    owner.run("select pg_create_logical_replication_slot('changes', 'test_decoding')")
    owner.run("insert into decoded values (7)")
    assert ("table public.decoded: INSERT: i[integer]:7",) in owner.run(
        "select data from pg_logical_slot_get_changes('changes', null, null)"
    )
    path = project.compute.cluster.base / "plugin.so"
    path.write_text("not a library")
    for plugin in ("auto_explain", str(path)):
        owner.denied(
            f"select pg_create_logical_replication_slot('other', '{plugin}')",
            f"select pg_copy_logical_replication_slot('changes', 'other', true, '{plugin}')",
            match="permission denied to use output plugin",
        )
        command = f'CREATE_REPLICATION_SLOT other LOGICAL "{plugin}"'
        assert "permission denied to use output plugin" in replication_command(project, "owner", "database", command)
    owner.run("select pg_drop_replication_slot('changes')")
    assert owner.run("select slot_name from pg_replication_slots where slot_type = 'logical'") == []


def test_the_walproposer_keeps_its_slot_and_room_for_a_successor(project: Project, owner: Session) -> None:
    """Its slot is inactive while it reconnects. The test makes such a slot as the walproposer does."""
    sockets = project.compute.process.directory
    login = f"host={sockets} port={project.compute.port} user={SUPERUSER} replication=true application_name=walproposer"

    def as_walproposer(command: str) -> None:
        psql = [project.compute.cluster.binary("psql"), login, "-c", command]
        subprocess.run(psql, user=sockets.stat().st_uid, cwd="/", check=True, capture_output=True)

    as_walproposer("CREATE_REPLICATION_SLOT wal_proposer_idle PHYSICAL RESERVE_WAL")
    owner.denied(
        "select pg_drop_replication_slot('wal_proposer_idle')",
        "select pg_replication_slot_advance('wal_proposer_idle', pg_current_wal_lsn())",
    )
    assert "Permission denied" in replication_command(project, "owner", "database", "DROP_REPLICATION_SLOT wal_proposer_idle")
    as_walproposer("DROP_REPLICATION_SLOT wal_proposer_idle")
    walsenders = []
    try:
        with pytest.raises(psycopg.OperationalError, match="reserved for the compute"):
            for _ in range(owner.value("select current_setting('max_wal_senders')::int")):
                walsenders.append(psycopg.connect(project.conninfo("owner", replication="database")))
        with pytest.raises(psycopg.errors.ConfigurationLimitExceeded, match="reserved for the compute"):
            for number in range(owner.value("select current_setting('max_replication_slots')::int")):
                owner.run(f"select pg_create_logical_replication_slot('many_{number}', 'pgoutput')")
        as_walproposer("CREATE_REPLICATION_SLOT wal_proposer_next TEMPORARY PHYSICAL")
    finally:
        for walsender in walsenders:
            walsender.close()
        owner.run("select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name like 'many%'")


def test_the_ledger_of_compute_ctl_is_closed_to_the_owner(project: Project) -> None:
    with project.session(database="postgres") as session:
        session.denied("delete from pg_shdescription", "insert into pg_shdescription values (1, 2396, '{}')")


# -- privileges.py


async def test_owners_of_an_earlier_release_are_upgraded_once(project: Project) -> None:
    """A server without the library stands in for the earlier release."""
    with running_stock(project.compute.cluster.base / "earlier") as server:
        async with await psycopg.AsyncConnection.connect(
            host=str(server.sockets), port=server.port, user=SUPERUSER, dbname="postgres", autocommit=True
        ) as session:
            await ensure_privileges(session, "owners", create=False)
            assert server.query("select rolname from pg_roles where rolname !~ '^pg_'") == [(SUPERUSER,)]
            attributes = f"createdb bypassrls {'createrole' if project.major > 15 else 'nocreaterole'}"
            server.query(f"create role owners {attributes} in role pg_read_all_data, pg_write_all_data")
            server.query(f"create role early login {attributes} in role owners; create role bystander")
            server.query(f"create role standby login replication {attributes} in role owners")
            await ensure_privileges(session, "owners", create=False)
            state = f"""select rolname, rolcreaterole, rolreplication, pg_has_role(oid, '{LOGICAL_ROLE}', 'member'),
                pg_has_role(oid, 'pg_monitor', 'member with admin option')
                from pg_roles where rolname in ('early', 'standby', 'bystander') order by 1"""
            assert server.query(state) == [
                ("bystander", False, False, False, False),
                ("early", True, True, True, True),
                ("standby", True, True, False, True),
            ]
            server.query("alter role early nocreaterole noreplication; revoke pg_monitor from owners")
            next_xid = "select pg_snapshot_xmax(pg_current_snapshot())::text"
            before = server.query(state), server.query(next_xid)
            await ensure_privileges(session, "owners")
            assert (server.query(state), server.query(next_xid)) == before


async def test_a_role_is_created_inside_the_callers_transaction(project: Project) -> None:
    async with await psycopg.AsyncConnection.connect(project.conninfo(SUPERUSER), autocommit=True) as session:
        async with session.transaction(force_rollback=True):
            await create_role(session, "never", "neon_superuser", superuser=True)
            assert await reaches_host(session, "never")
        assert not await reaches_host(session, "never")
        async with session.transaction():
            await create_role(session, "by api", "neon_superuser", verifier="md5" + password_hash("pw", "by api"))
        assert not await reaches_host(session, "by api")
    assert PHYSICAL in replication_command(project, "by api", "true", "IDENTIFY_SYSTEM")
