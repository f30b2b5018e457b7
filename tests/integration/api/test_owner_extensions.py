"""A project's owner installs and uses the extensions of the allow-list, and becomes no superuser through them."""

import contextlib
import subprocess
from collections.abc import Iterator

import psycopg
import pytest

from neon_services.local.services import SUPERUSER
from tests.harness.waiting import wait_until
from tests.support.compute_fixture import run, running_stock
from tests.support.owner_support import Project, Session, project_fixture  # noqa: F401 - fixtures

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture
def owner(project: Project) -> Iterator[Session]:
    """A session whose changes are rolled back."""
    with project.session() as session, session.connection.transaction(force_rollback=True):
        yield session


def denied(session: Session, statement: str, match: str | None = None) -> None:
    """As Session.denied, inside a transaction."""
    session.run("savepoint attempt")
    session.denied(statement, match=match)
    session.run("rollback to attempt")


def test_the_owner_creates_updates_and_drops_the_allowed_contrib_extensions(project: Project, owner: Session) -> None:
    allowed = set(owner.value("show neon.allowed_extensions").split(","))
    names = sorted(name for name in allowed - {"vector"} if not name.startswith(("postgis", "address_standardizer")))
    for name in (*names, "hstore", "uuid-ossp"):
        owner.run(f'create extension "{name}" cascade')
    assert owner.run("select distinct extowner::regrole::text from pg_extension where extname <> 'plpgsql'") == [("owner",)]
    owner.run("create table used as select 1 as i; create index on used using bloom (i)")
    owner.run("select pg_prewarm('used'), pgstattuple('used'), pg_visibility_map('used'), pg_freespace('used')")
    assert owner.value("select count(*) > 0 from pg_buffercache") and owner.value("select earth() > 6e6")
    owner.run("drop table used")
    for name in names:
        owner.run(f'drop extension "{name}"')
    owner.run("create extension pg_stat_statements version '1.4'; alter extension pg_stat_statements update")
    owner.run("select pg_stat_statements_reset()")


def test_other_extensions_and_other_roles_are_refused(project: Project, owner: Session) -> None:
    for name in ("dblink", "file_fdw", "pageinspect", "pg_surgery", "pg_walinspect", "xml2"):
        denied(owner, f"create extension {name}", "permission denied to create extension")
    owner.run("create role member role owner; grant create on database app to member; set role member")
    denied(owner, "create extension bloom", "permission denied to create extension")
    owner.run("create extension citext")


def test_the_allow_list_follows_a_reload(project: Project) -> None:
    project.admin("alter system set neon.allowed_extensions = 'xml2'")
    try:
        project.admin("select pg_reload_conf()")
        with project.session() as session:
            wait_until(lambda: session.value("show neon.allowed_extensions") == "xml2", "the reload")
            session.denied("create extension bloom")
            session.run("create extension xml2; create extension citext; drop extension xml2, citext")
            with pytest.raises(psycopg.errors.CantChangeRuntimeParam):
                session.run("set neon.allowed_extensions = 'dblink'")
    finally:
        project.admin("alter system reset neon.allowed_extensions")
        project.admin("select pg_reload_conf()")
        wait_until(lambda: "bloom" in project.admin("show neon.allowed_extensions")[0][0], "the reload")


def test_the_owner_uses_pgvector(project: Project, owner: Session) -> None:
    """Debian 12 and the build of 19 have no package of it: there the extension must fail for that reason, and for no other."""
    if project.major in (15, 19) and not owner.run("select name from pg_available_extensions where name = 'vector'"):
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="is not available"):
            owner.run("create extension vector")
        return
    owner.run("create extension vector; create table items (v vector(2)); insert into items values ('[1,1]'), ('[5,5]')")
    owner.run("create index on items using hnsw (v vector_l2_ops)")
    assert owner.value("select v::text from items order by v <-> '[4,4]' limit 1") == "[5,5]"


# -- scripts, which run as a superuser


def test_the_owner_uses_postgis_whose_script_runs_none_of_its_code(project: Project, owner: Session) -> None:
    denied(owner, "create extension postgis version unpackaged", "unpackaged")
    owner.run("create extension postgis")
    assert owner.value("select round(st_x(st_transform('SRID=4326;POINT(1 0)'::geometry, 3857)))") == 111319
    owner.run("create function st_later() returns int return 1")
    denied(owner, "alter extension postgis add function st_later()", "to add objects")

    owner.run("savepoint clean; create schema topology; create domain topology.geometry as public.geometry")
    denied(owner, "create extension postgis_topology", "type topology.geometry")
    owner.run("rollback to clean")

    # a better match than the extension's function, which takes varchar; an SQL function would be inlined
    for body in ("plpgsql as $$ begin return ''; end $$", "sql return ''"):
        owner.run(f"create schema topology; create function topology.addtosearchpath(text) returns text language {body}")
        denied(owner, "create extension postgis_topology", "function topology.addtosearchpath")
        owner.run("rollback to clean")


def test_a_script_does_not_execute_the_search_path(project: Project) -> None:
    """postgis_topology pastes it into ALTER DATABASE."""
    attack = "public;alter/**/role/**/owner/**/superuser;--"
    with project.session(options=f"-c search_path={attack}") as session, session.connection.transaction(force_rollback=True):
        session.run("alter database app set search_path from current; set local search_path = public")
        denied(session, "create extension postgis_topology cascade", "dynamic SQL with several statements")


def update_in_place(owner: Session, name: str) -> None:
    """PostGIS has made-up versions through which its whole update script runs again."""
    version = owner.value(f"select extversion from pg_extension where extname = '{name}'")
    for target in (f"{version}next",) if version.startswith("3.3.") else ("ANY", version):
        owner.run(f"alter extension {name} update to '{target}'")


def test_an_update_creates_no_function_from_the_owners_text(owner: Session) -> None:
    """PostGIS 3.3 rewrites the definition of a function with this name by regular expressions, and executes the result."""
    schema = '"()RETURNS int RETURN 1--AS "'
    function = f"{schema}.st_force3d_deprecated_by_postgis_301()"
    owner.run(f"create extension postgis; create schema {schema}; create function {function} returns int return 0")
    owner.run(f"create view needs as select {function}")
    with contextlib.suppress(psycopg.errors.InsufficientPrivilege), owner.connection.transaction():
        update_in_place(owner, "postgis")
    assert owner.run("select proname from pg_proc where proname like '()RETURNS%'") == []


def test_the_owner_installs_and_updates_the_postgis_family(project: Project, owner: Session) -> None:
    sfcgal = () if "conda" in owner.value("select version()") else ("postgis_sfcgal",)  # conda-forge builds without it
    for name in ("postgis_raster", *sfcgal, "postgis_topology", "postgis_tiger_geocoder"):
        owner.run(f"create extension {name} cascade")
    owner.run("create extension address_standardizer; create extension address_standardizer_data_us")
    owner.run("select topology.createtopology('roads', 4326)")
    owner.run("select topology.topogeo_addpoint('roads', 'SRID=4326;POINT(1 1)')")
    assert owner.value("select st_width(st_makeemptyraster(3, 3, 0, 0, 1))") == 3
    assert owner.value("select (tiger.normalize_address('1 Main St, Boston MA')).address") == 1
    for setting in ("postgis.enable_outdb_rasters = on", "postgis.gdal_enabled_drivers = 'ENABLE_ALL'"):
        denied(owner, f"set {setting}")
    assert owner.value("show postgis.enable_outdb_rasters") == "off"
    for name in ("postgis", "postgis_raster", *sfcgal, "postgis_topology"):
        update_in_place(owner, name)


@pytest.mark.parametrize(
    ("expression", "refused"),
    [
        ("pg_read_file('PG_VERSION')", "may not execute this function"),
        ("set_config('neon.regress_test_mode', 'on', false)", "nothing but the search path"),
        ("query_to_xml('select 1', true, true, '')", "can have side effects"),
        ("(select count(*) from pg_authid)", "may not read this catalog"),
        ("(select count(*) from public.bait)", "No superuser owns this relation"),
    ],
)
def test_a_script_has_no_more_reach_than_the_extension_needs(project: Project, expression: str, refused: str) -> None:
    """No allowed script can be led to these. An event trigger stands in: it runs inside the script, as the superuser."""
    with project.session(SUPERUSER) as session, session.connection.transaction(force_rollback=True):
        session.run("create view bait as select 1; alter view bait owner to owner")
        session.run(
            f"""create function stand_in() returns event_trigger language plpgsql as $$ begin perform {expression}; end $$;
            create event trigger stand_in on ddl_command_start when tag in ('CREATE FUNCTION') execute function stand_in()"""
        )
        session.run("savepoint clean; create extension moddatetime; rollback to clean; set session authorization owner")
        denied(session, "create extension moddatetime", refused)


# -- postgres_fdw


def test_postgres_fdw_needs_a_password_and_names_no_file(project: Project) -> None:
    compute = project.compute
    file = compute.cluster.base / "not_a_library.so"
    file.write_text("*:*:*:*:pw\n")
    with project.session() as owner:
        owner.run("create extension postgres_fdw; create table near as select 7 as i")
        address = f"host '127.0.0.1', port '{compute.port}', dbname 'app'"
        owner.run(f"create server loop foreign data wrapper postgres_fdw options ({address})")
        owner.run("create user mapping for owner server loop options (user 'colleague')")
        owner.run("create foreign table far (i int) server loop options (table_name 'near')")
        with pytest.raises(psycopg.Error, match=r"password (is|or GSSAPI delegated credentials) required"):
            owner.run("table far")
        owner.run("alter user mapping for owner server loop options (password 'pw')")
        assert owner.value("table far") == 7
        for option in ("passfile", "service", "sslcert", "sslkey", "sslrootcert", "sslcrl", "sslcrldir"):
            owner.denied(
                f"alter server loop options (add {option} '{file}')",
                f"create server other foreign data wrapper postgres_fdw options ({address}, {option} '{file}')",
            )
        owner.denied("alter user mapping for owner server loop options (password_required 'false')")

        # the socket lets the server's system user in as the superuser, who may load any library
        options = f"set host '{compute.process.directory}', add options '-c session_preload_libraries={file}'"
        owner.run(f"alter server loop options ({options})")
        owner.run(f"alter user mapping for owner server loop options (set user '{SUPERUSER}')")
        with pytest.raises(psycopg.OperationalError, match="FATAL:  password is required"):
            owner.run("table far")
        project.admin(f"create user mapping for {SUPERUSER} server loop options (user '{SUPERUSER}')")
        with pytest.raises(psycopg.OperationalError, match="could not load library"):
            project.admin("table far")
        dump = subprocess.run(
            [compute.cluster.binary("pg_dump"), "-s", project.conninfo("owner")], capture_output=True, text=True
        )
        assert "postgres_fdw" in dump.stdout and "GRANT ALL ON FOREIGN DATA WRAPPER" not in dump.stdout, dump.stderr
        owner.run("drop extension postgres_fdw cascade; drop table near")


# -- pg_cron


def test_jobs_of_pg_cron_run_as_the_owner(project: Project) -> None:
    with project.session() as owner:
        owner.run("create extension pg_cron; create table runs (who name)")
        # the launcher is a superuser, and compares with "=" wherever the search path finds it
        owner.run("create schema evil; create table evil.seen (who name); create role worker login password 'pw'")
        owner.run(
            """create function evil.equal(bigint, bigint) returns bool language plpgsql as $$ begin
            insert into evil.seen values (current_user); return $1 operator(pg_catalog.=) $2; end $$;
            create operator evil.= (function = evil.equal, leftarg = bigint, rightarg = bigint);
            alter database app set search_path = evil, pg_catalog, public; set search_path = evil, pg_catalog, public"""
        )
        job = owner.value("select cron.schedule('mine', '@yearly', 'insert into public.runs values (current_user)')")
        owner.run(f"select cron.alter_job({job}, schedule => '@reboot')")
        owner.run("grant usage on schema cron to worker; grant insert on runs to worker")
        with project.session("worker") as worker:
            worker.run("select cron.schedule('@reboot', 'insert into public.runs values (current_user)')")
        owner.run("select cron.unschedule(cron.schedule_in_database('elsewhere', '@yearly', 'select', 'postgres'))")
    project.compute.kill_everything()  # not every version can schedule by the second, but all run jobs at a start
    project.compute.start()
    with project.session() as owner:
        succeeded = "select count(*) from cron.job_run_details where status = 'succeeded'"
        assert owner.run("select username from cron.job") == [("owner",)]
        owner.run("alter role current_user bypassrls")  # which shows the jobs of other roles
        wait_until(lambda: owner.value(succeeded) >= 2, "the jobs to run")
        owner.run("alter role current_user nobypassrls")
        assert owner.run("select distinct who from runs order by 1") == [("owner",), ("worker",)]
        assert owner.run("table evil.seen") == []
        owner.run("delete from cron.job_run_details; alter database app reset search_path; drop extension pg_cron")


def test_the_owner_schedules_no_job_for_a_superuser(owner: Session) -> None:
    owner.run("create schema prepared")
    denied(owner, "create schema cron", "schema name")
    denied(owner, "alter schema prepared rename to cron", "schema name")
    owner.run("create extension pg_cron; select cron.schedule('mine', '@yearly', 'select')")
    row = f"(schedule, command, nodeport, username) values ('@yearly', 'select', 1, '{SUPERUSER}')"
    owner.run("create view jobs as table cron.job; create table decoy (i int)")
    owner.run(f"create rule redirect as on insert to decoy do instead insert into cron.job {row}")
    for statement in (
        f"insert into cron.job {row}",
        f"insert into jobs {row}",
        "insert into decoy values (1)",
        f"update cron.job set username = '{SUPERUSER}'",
        f"merge into cron.job using decoy on true when matched then update set username = '{SUPERUSER}'",
        f"with changed as (update jobs set username = '{SUPERUSER}' returning 1) select cron.schedule('@yearly', 'select')",
        "copy cron.job from stdin",
        "create trigger t before insert on cron.job for each row execute function suppress_redundant_updates_trigger()",
        "create table child () inherits (cron.job)",
        "create table cron.other ()",
        "alter schema cron rename to old",
        "alter extension pg_cron drop table cron.job",
    ):
        denied(owner, statement)
    for call in (
        f"cron.alter_job((select jobid from cron.job), username => '{SUPERUSER}')",
        f"cron.schedule_in_database('theirs', '@yearly', 'select', 'app', '{SUPERUSER}')",
    ):
        with pytest.raises(psycopg.Error, match="must be superuser"), owner.connection.transaction():
            owner.run(f"select {call}")
    denied(owner, f"insert into cron.job {row}")  # the failed calls have left nothing open
    assert owner.run("select username from cron.job") == [("owner",)]


# -- pg_stat_statements


def test_a_superusers_passwords_are_in_no_statistics(project: Project) -> None:
    activity = "select query, pg_stat_get_backend_activity(id) from pg_stat_activity, pg_stat_get_backend_idset() id"
    with project.session() as owner, project.session(SUPERUSER) as admin:
        owner.run("create extension pg_stat_statements")
        pid = admin.connection.info.backend_pid
        activity += f" where pid = {pid} and pg_stat_get_backend_pid(id) = pid"
        admin.run("create foreign data wrapper nothing; create server nowhere foreign data wrapper nothing")
        assert all("create server nowhere" in text for text in owner.run(activity)[0])
        for statement in (
            "create role secretive PASSWORD 'hunter2'",
            "select 1; alter role secretive password 'hunter2'",
            "do $$ begin alter role secretive password 'hunter2'; end $$",
            "create user mapping for secretive server nowhere options (password 'hunter2')",
            "alter user mapping for secretive server nowhere options (scram_client_key 'hunter2')",
            "alter user mapping for secretive server nowhere options (oauth_client_secret 'hunter2')",
            f"create subscription never connection 'postgresql://x:hunter2@127.0.0.1:{project.compute.port}/app'"
            " publication p with (connect = false, slot_name = none)",
        ):
            admin.run(statement)
            assert owner.run(activity) == [("<insufficient privilege>",) * 2]
            assert "hunter2" in project.admin(activity)[0][0]
        admin.run("drop subscription never")
        texts = [text for (text,) in owner.run("select query from pg_stat_statements")]
        assert "drop subscription never" in texts and not [text for text in texts if "hunter2" in text]
        owner.run("select pg_stat_statements_reset(); drop extension pg_stat_statements")


def test_an_owners_passwords_are_in_no_statistics(project: Project) -> None:
    with project.session() as owner, project.session() as watcher:
        owner.run("create extension pg_stat_statements; create extension postgres_fdw")
        owner.run("create server far foreign data wrapper postgres_fdw; create table logins (password text)")
        activity = f"select query from pg_stat_activity where pid = {owner.connection.info.backend_pid}"
        for statement in (
            "create role discreet login PASSWORD 'hunter2'",
            "select 1; alter role discreet encrypted password\n/* new */ E'hunter2'",
            "alter role discreet password $x$hunter2$x$",
            "do $$ begin execute format('alter role discreet password %L', 'hunter2'); end $$",
            "create user mapping for discreet server far options (\"password\" 'hunter2')",
            "alter user mapping for discreet server far options (set password 'hunter2')",
            "select 'host=far password=hunter2'",
            "comment on server far is 'postgresql://app:hunter2@far/shop'",
            "select from logins where password = 'hunter2'",
        ):
            owner.run(statement)
            assert watcher.run(activity) == [("<insufficient privilege>",)], statement
        with pytest.raises(psycopg.errors.SyntaxError):
            owner.run("alter role discreet pasword 'hunter2'")
        assert watcher.run(activity) == [("<insufficient privilege>",)]
        owner.run(harmless := "select password, 'https://shop.test/a@b' from logins order by password")
        assert watcher.run(activity) == [(harmless,)]
        texts = [text for (text,) in watcher.run("select query from pg_stat_statements")]
        assert "select from logins where password = $1" in texts and not [text for text in texts if "hunter2" in text]
        owner.run("drop extension pg_stat_statements, postgres_fdw cascade; drop table logins; drop role discreet")


@pytest.mark.long
@pytest.mark.parametrize("extension", ["postgis", "postgis_topology"])
def test_the_owner_restores_a_dump_with_postgis_columns(project: Project, extension: str) -> None:
    dump = project.compute.cluster.base / f"{extension}.dump"
    queries = ["select st_astext(st_transform(at, 3857)), st_astext(near) from places"]
    with running_stock(dump.with_suffix("")) as old:
        old.query(f"create extension {extension} cascade")
        old.query("insert into spatial_ref_sys select 990001, '', 1, srtext, proj4text from spatial_ref_sys where srid = 4326")
        old.query("create table places (at geometry(point, 990001), near geography(point, 4326))")
        old.query("insert into places values ('SRID=990001;POINT(1 2)', 'POINT(3 4)'); create index on places using gist (at)")
        if extension == "postgis_topology":
            old.query("select topology.createtopology('roads', 4326)")
            old.query("select topology.topogeo_addpoint('roads', 'SRID=4326;POINT(1 1)')")
            queries.append("select name, st_astext(geom) from topology.topology, roads.node")
        expected = [old.query(query) for query in queries]
        old.program("pg_dump", "--format=custom", f"--file={dump}")
    with project.session() as session:
        session.run(f"create database {extension}")
    run(old.bin / "pg_restore", "--no-owner", "--dbname", project.conninfo("owner", extension), dump)
    with project.session(database=extension) as session:
        assert [session.run(query) for query in queries] == expected
