"""``neon-admin import-project`` and ``export --directory`` against real services, with the commands of the manual."""

import contextlib
import json
import os
import signal

import psycopg
import pytest

from neon_services.ground.postgres_majors import postgres_major
from neon_services.local.processes import AS_USER, SCRIPTS, make_directory
from neon_services.protocols.follow import SOURCE_GRANT
from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.harness.waiting import wait_until
from tests.support.compute_fixture import Database, generate_english_locale, run, running_stock
from tests.support.control_plane_support import Project, running_whole

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

PASSWORD = "it's a \\ s€cret"
WORDS = "select string_agg(word, '' order by word) from words"


@pytest.fixture(scope="module")
def whole():
    generate_english_locale()
    with running_whole("transfer") as running:
        yield running


@pytest.fixture(scope="module")
def shell(whole):
    make_directory(whole.base / "operator")
    shell = Shell(whole.base / "operator")
    options = ("--signing-key", whole.tokens.signing_key, "--control-plane", whole.control.url)
    shell.install("neon-admin", SCRIPTS / "neon-admin", *options)
    (shell.directory / "password").write_text(f"{PASSWORD}\n")
    return shell


def sql(server, *statements, database="postgres"):
    with psycopg.connect(
        host=str(server.sockets), port=server.port, user="postgres", dbname=database, autocommit=True
    ) as session:
        for statement in statements:
            cursor = session.execute(statement)
        return cursor.fetchall() if cursor.description else []


@pytest.fixture(scope="module")
def old(whole):
    """As Debian lays it out, with the configuration outside the data directory."""
    old, etc = Database(whole.base / "old"), whole.base / "etc"
    old.initdb("-U", "postgres", "-k", "--locale=en_US.UTF-8", "--wal-segsize=64")
    old.configure(listen_addresses="127.0.0.1", fsync="off", hba_file=etc / "pg_hba.conf", ident_file=etc / "pg_ident.conf")
    old.configure(timezone="Asia/Tokyo", max_prepared_transactions=3, max_logical_replication_workers=0)
    make_directory(etc)
    for name in ("postgresql.conf", "pg_hba.conf", "pg_ident.conf"):
        (old.pgdata / name).rename(etc / name)
    (etc / "pg_hba.conf").write_text(
        "local all,replication all trust\nhost all all 127.0.0.1/32 md5\nhost replication mover 127.0.0.1/32 md5\n"
    )
    origins = postgres_major(old.major).origins_setting
    old.start(f"-c config_file={etc}/postgresql.conf -c max_replication_slots=20 -c {origins}=20")
    try:
        roles = {"mover": "replication", "unlisted": "replication", "app": "", "neondb_owner": ""}
        sql(old, *(f"create role {name} login {more} password $${PASSWORD}$$" for name, more in roles.items()))
        sql(old, SOURCE_GRANT.replace("ROLE", "mover, unlisted"))
        sql(old, 'create database "the shop" owner app', 'revoke all on database "the shop" from public')
        sql(old, 'grant connect on database "the shop" to mover')
        sql(old, "create database legacy template template0 encoding 'LATIN1' locale 'C'")
        sql(
            old,
            f"create subscription feed connection 'host={etc}' publication p with (connect = false)",
            "select pg_replication_origin_create(n::text) from generate_series(1, 12) n",  # more than the default limit
            "select pg_replication_origin_advance(roname, '1/2345') from pg_replication_origin",
            "grant execute on function pg_show_replication_origin_status to public",
            "alter subscription feed enable",
            "set role app",
            "create table words (word text primary key); insert into words values ('a'), ('B'), ('c')",
            "create table waiting (n int)",
            "begin; insert into waiting values (1); prepare transaction 'waits'",
            database="the shop",
        )
        yield old
    finally:
        old.kill()


def command(source, name, user="mover"):
    names = {"shop": name, "old-server": "127.0.0.1", "5432": source.port, "postgres": user}
    return f"{documented('sudo neon-admin import-project shop --host', names)} < password"


def imported(whole, shell, line):
    result = json.loads(shell.run(f"{line} --json 2> progress || (cat progress; exit 1)"))
    return Project.existing(whole, result["rows"][0]["project_id"]), f"{result['message']}&hostaddr=127.0.0.1"


def projects(whole):
    return {project["name"] for project in whole.control.call("GET", "/projects")["projects"]}


def leftovers(whole):
    """Tenants of no project, on the pageserver or in the bucket, and unpacked backups."""
    attached = {tenant for tenant, _ in whole.ask_pageserver("GET", "/v1/location_config")["tenant_shards"]}
    for path, _, files in os.walk(whole.base):
        if files and "/tenants/" in path:
            attached.add(path.split("/tenants/")[1][:32])
        elif "/initdb/import-" in path:
            attached.add(path)
    return attached - {found["tenant_id"] for found in whole.control.operate("GET", "/project") if not found["purging"]}


@pytest.fixture(scope="module")
def shop(whole, shell, old):
    return imported(whole, shell, command(old, "shop"))


def test_a_subscription_keeps_its_position(old, shop):
    project, uri = shop
    positions = "select external_id, remote_lsn::text from pg_show_replication_origin_status() order by local_id"
    assert project.query(positions, uri=uri) == sql(old, positions) != []


def test_a_server_becomes_a_project(whole, shell, old, shop):
    project, uri = shop
    assert "copied" in (shell.directory / "progress").read_text()
    assert project.query(WORDS, uri=uri) == [("aBc",)]
    assert project.query("select user, current_setting('timezone')", uri=uri) == [("neondb_owner_2", "Asia/Tokyo")]
    assert project.query("select subenabled from pg_subscription", uri=uri) == [(False,)]
    assert sql(old, "table pg_replication_slots") == []

    main = f"{project.path}/branches/{project.main}"
    databases = {found["name"]: found["owner_name"] for found in project.api("GET", f"{main}/databases")["databases"]}
    assert databases == {"the shop": "app", "legacy": "postgres"}
    assert {"app", "postgres", "neondb_owner_2"} < {role["name"] for role in project.api("GET", f"{main}/roles")["roles"]}
    project.query("create extension bloom", uri=uri)

    as_app = psycopg.conninfo.make_conninfo(uri, user="app", password=PASSWORD)
    project.query("create table later as select 1", uri=as_app)
    query = f"branch_id={project.make_branch('dev')}&database_name=the%20shop&role_name=neondb_owner_2"
    branch = project.api("GET", f"{project.path}/connection_uri?{query}")["uri"]
    assert project.query("table later", uri=f"{branch}&hostaddr=127.0.0.1") == [(1,)]
    assert "exists already" in shell.run(command(old, "shop"), 1)


def test_stock_postgres_starts_on_an_export(whole, shell, shop):
    project, uri = shop
    project.query("insert into waiting values (2)", uri=uri)
    stock = Database(shell.directory / "exported")
    export = documented("sudo neon-admin export TIMELINE --directory", {"TIMELINE": "shop/main", "/srv/shop": stock.pgdata})
    for options, status, reason in (
        ("--lsn 0/10", 1, "0/10"),
        ("--owner root", 2, "as root"),
        ("--owner no-one", 2, "no user"),
    ):
        assert reason in shell.run(f"{export} {options}", status)
        assert not list(shell.directory.glob("exported*"))
    shell.run(f"{export} --owner {shell.directory.owner()}")
    assert "exists already" in shell.run(export, 2)

    names = {"5433": stock.port, "/tmp": stock.sockets}
    shell.run(
        documented("/usr/lib/postgresql/15/bin/pg_ctl", names | {"15": whole.major, "/srv/shop": stock.pgdata}), **AS_USER
    )
    try:
        assert "the shop" in shell.run(documented("psql -h /tmp", names), **AS_USER)
        stock.program("pg_amcheck", "--install-missing", "--heapallindexed", "--database=the shop", "--table=words")
        address = f"host=127.0.0.1 port={stock.port} dbname='the shop'"
        with psycopg.connect(address, user="app", password=PASSWORD, autocommit=True) as session:
            session.execute("commit prepared 'waits'")
            assert session.execute(f"select sum(n), ({WORDS}) from waiting").fetchall() == [(3, "aBc")]
        with pytest.raises(psycopg.OperationalError, match="password"):
            psycopg.connect(address, user="cloud_admin")
    finally:
        stock.kill()


def test_refusals_name_the_cause(whole, shell, old):
    line = command(old, "refused")
    assert "attribute REPLICATION" in shell.run(command(old, "refused", "app"), 1)
    assert "no pg_hba.conf entry for replication" in shell.run(command(old, "refused", "unlisted"), 1)
    said = shell.run(f"{line} <<< mistyped", 1)
    assert "password authentication failed" in said and "mistyped" not in said
    assert "project name must have" in shell.run(line.replace("refused", "''"), 1)
    make_directory(whole.base / "space")
    slots = "select pg_create_physical_replication_slot('s' || n) from generate_series(1, 20) n"
    for change, undo, reason in (
        (f"create tablespace fast location '{whole.base}/space'", "drop tablespace fast", "tablespaces (fast)"),
        ("create role cloud_admin", "drop role cloud_admin", "has a role cloud_admin"),
        (slots, "select pg_drop_replication_slot(slot_name) from pg_replication_slots", "max_replication_slots"),
    ):
        sql(old, change)
        try:
            assert reason in shell.run(line, 1)
        finally:
            sql(old, undo)

    def offer(major):
        whole.decide(lambda state: [setattr(host, "pg_versions", [major]) for host in state.compute_hosts.values()])

    offer(whole.major + 1)
    try:
        assert f"Postgres {whole.major}, which is not installed" in shell.run(line, 1)
    finally:
        offer(whole.major)
    wait_until(lambda: not leftovers(whole), "the tenant to be deleted", 60)
    assert "refused" not in projects(whole)


def test_a_refusal_arrives_while_the_backup_is_still_being_sent(shell, shop):
    (shell.directory / "empty.tar").write_bytes(bytes(1 << 21))
    slowly = "for second in $(seq 60); do cat empty.tar || break; sleep 1; done"
    assert "is not a data directory" in shell.run(f"{slowly} | neon-admin import shop", 1)


def test_a_missing_locale_is_named(whole, shell, shop):
    with running_stock(whole.base / "foreign") as source:
        source.query("update pg_database set datcollate = 'xx_XX.UTF-8' where datname = 'template1'")
        backup = f"{source.bin}/pg_basebackup -h {source.sockets} -p {source.port} -U cloud_admin -Ft -Xf -c fast -D -"
        for line in (command(source, "foreign", "cloud_admin"), f"{backup} | neon-admin import shop"):
            said = shell.run(line, 1)
            assert "xx_XX.UTF-8" in said and "postgres_locales" in said


def test_a_standby_with_small_segments_and_without_the_database_postgres(whole, shell):
    with running_stock(whole.base / "primary") as primary:
        primary.query("alter database postgres rename to app", "template1")
        primary.stop()
        run(primary.bin / "pg_resetwal", "--wal-segsize=1", primary.pgdata)
        primary.start()
        standby = Database(whole.base / "standby")
        primary.program("pg_basebackup", "-R", "-N", "-c", "fast", "-D", str(standby.pgdata))
        standby.start(f"-p {standby.port}")
        try:
            primary.query("create table numbers as select generate_series(1, 50000) n", "app")
            wait_until(lambda: standby.query("select to_regclass('numbers')", "app")[0][0], "the standby to catch up", 60)
            project, uri = imported(whole, shell, f"{command(standby, 'standby', 'cloud_admin')} --dbname app")
        finally:
            standby.kill()
    assert project.query("select count(*) from numbers", uri=uri) == [(50000,)]

    project.api("PATCH", project.path, {"project": {"settings": {"enable_logical_replication": True}}})
    project.query("select pg_create_logical_replication_slot('cdc', 'pgoutput')", uri=uri)
    project.api("POST", f"{project.path}/endpoints/{project.endpoint()['id']}/suspend")
    stock = Database(shell.directory / "with-slot")
    shell.run(f"neon-admin export standby/main --directory {stock.pgdata} --owner {shell.directory.owner()}")
    stock.start(f"-p {stock.port} -k {stock.sockets}")
    stock.kill()


@contextlib.contextmanager
def import_at(shell, old, step):
    with shell.background(f"exec {command(old, 'again')} 2>&1") as process:
        assert any(step in line for line in process.stdout)
        yield process


def test_an_interrupted_import_leaves_nothing_and_can_be_repeated(whole, shell, old):
    with import_at(shell, old, "the pageserver recovers") as process:
        process.terminate()
        assert process.wait(60) == 130
    wait_until(lambda: not leftovers(whole), "the tenant to be deleted", 60)

    with import_at(shell, old, "the pageserver recovers") as process:
        process.send_signal(signal.SIGKILL)
    assert leftovers(whole) and "again" not in projects(whole)
    project, uri = imported(whole, shell, command(old, "again"))
    wait_until(lambda: not leftovers(whole), "the earlier attempt to be deleted", 60)

    # as neon-admin does when the answer to its last request is lost
    tenant, _ = whole.branch_of(project.path, project.main)
    body = {"name": "again", "pg_version": whole.major, "database": "", "pageserver": 1, "tenant_id": tenant}
    whole.control.operate("POST", "/import/discard", body)
    assert [found["purging"] for found in whole.control.operate("GET", "/project") if found["tenant_id"] == tenant] == [False]
    assert project.query(WORDS, uri=uri) == [("aBc",)]
