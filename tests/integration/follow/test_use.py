"""What a team does with a project that follows a source."""

import json
import subprocess

import psycopg
import pytest

from neon_services.local.processes import AS_USER
from tests.harness.manual import documented
from tests.harness.waiting import wait_until
from tests.support import masking_support
from tests.support.api_support import OWNER
from tests.support.backup_support import Backups, admin_shell
from tests.support.compute_fixture import Database
from tests.support.failover_support import metric
from tests.support.follow_support import PASSWORD, Follows, Sources
from tests.support.row_history import ask

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]


@pytest.fixture(scope="module")
def shell(whole):
    shell = admin_shell(whole, whole.base / "follower")
    (shell.directory / "password").write_text(f"{PASSWORD}\n")
    return shell


@pytest.fixture(scope="module")
def source(whole):
    with Sources(whole.base) as sources:
        settings = {"wal_compression": "lz4", "wal_log_hints": "on", "max_prepared_transactions": 5, "timezone": "Asia/Tokyo"}
        made = sources.primary("--data-checksums", **settings, archive_mode="on", archive_command="true")
        made.sql("create unlogged table cache as select 1 as n", "create table waiting (n int)")
        made.sql("begin; insert into waiting values (1); prepare transaction 'in a file'", "checkpoint")
        made.sql(f"create subscription feed connection 'host={made.sockets} port=1' publication p with (connect = false)")
        made.sql("alter subscription feed enable", "select pg_create_physical_replication_slot('theirs', true)")
        # As when a backup reads a file that is being extended.
        ((path,),) = made.sql("select pg_relation_filepath('orders')")
        with (made.pgdata / path).open("ab") as file:
            file.write(bytes(4096))
        yield made


@pytest.fixture(scope="module")
def shop(whole, shell, source):
    command = documented("sudo neon-admin import-project shop --follow ", {"db1": "127.0.0.1", "5432": source.port})
    tls = f"--sslmode verify-full --sslrootcert {source.authority}"
    result = json.loads(
        shell.run(f"{command} {tls} --slot ours --allow-login postgres --json < password 2> progress || (cat progress; exit 1)")
    )
    project = Follows.existing(whole, result["rows"][0]["project_id"])
    project.wait_first_time(source)
    yield project
    project.purge()


def test_a_branch_has_each_commit_of_the_source(shell, source, shop):
    assert "max_slot_wal_keep_size" in (shell.directory / "progress").read_text()
    assert shop.notes() == ["first"]
    source.sql("insert into orders (note) select 'more' from generate_series(1, 5000)", "select count(*) from orders")
    source.sql("alter table orders add price int default 3", "create index on orders (note)", "delete from orders where id > 1")
    source.sql("vacuum orders")
    shop.assert_equals(source)
    assert "following" in shell.run(documented("sudo neon-admin source shop"))
    assert shop.branches()["main"]["follows"] == "127.0.0.1"


def test_open_and_prepared_transactions_and_unlogged_tables(source, shop):
    source.sql("begin; insert into waiting values (2); prepare transaction 'in the WAL'")
    with source.connect("shop") as session:
        session.execute("begin; insert into waiting values (3); savepoint s; update waiting set n = 4 where n = 3")
        source.sql("select txid_current()")
        with shop.short_branch() as branch:
            assert shop.sql("table waiting", branch=branch) == shop.sql("table cache", branch=branch) == []
            finish = ("commit prepared 'in a file'", "commit prepared 'in the WAL'", "table waiting order by 1")
            assert shop.sql(*finish, branch=branch) == [(1,), (2,)]
    source.sql("commit prepared 'in a file'", "rollback prepared 'in the WAL'")
    shop.assert_equals(source)


def test_a_copy_of_a_database_by_files(source, shop):
    source.sql("create database template", database="postgres")
    source.sql("create table t as select generate_series(1, 100000) n", "create index on t (n)", database="template")
    source.sql("create database twin template template strategy file_copy", "drop database template")
    shop.assert_equals(source, "twin")


def test_a_branch_does_not_act_for_the_source(source, shop):
    with shop.short_branch() as branch:
        assert shop.sql("select subenabled, subslotname from pg_subscription", branch=branch) == [(False, None)]
        assert shop.sql("select 1 from pg_replication_slots where slot_name in ('ours', 'theirs')", branch=branch) == []
        assert shop.sql("select current_setting('archive_mode'), current_setting('timezone')", branch=branch) == [
            ("off", "Asia/Tokyo")
        ]
        shop.sql("insert into orders (note) values ('only here')", role=OWNER, branch=branch)
        shop.work("suspend", branch)
        assert shop.sql("select count(*) from orders where note = 'only here'", branch=branch) == [(1,)]
    assert source.sql("select count(*) from orders where note = 'only here'") == [(0,)]


def test_a_new_branch_comes_with_a_connection_string(shop):
    made = shop.api("POST", f"{shop.path}/branches", {"endpoints": [{"type": "read_write"}]})
    uri = made["connection_uris"][0]["connection_uri"]
    assert shop.query("select count(*) > 0 from pg_database", uri=f"{uri}&hostaddr=127.0.0.1") == [(True,)]
    shop.api("DELETE", shop.of(made["branch"]["id"]))


def test_nothing_writes_to_main(shop):
    with pytest.raises(psycopg.OperationalError, match="follows an outside Postgres"):
        shop.sql("select 1")
    other = shop.branch()
    for path, body in {
        f"{shop.path}/endpoints": {"endpoint": {"branch_id": shop.main, "type": "read_only"}},
        f"{shop.of()}/roles": {"role": {"name": "new"}},
        f"{shop.of()}/restore": {"source_branch_id": other, "preserve_under_name": "kept"},
    }.items():
        status, message = shop.refused("POST", path, body)
        assert status == 422 and "follows an outside Postgres" in message
    shop.api("DELETE", shop.of(other))


def test_the_past(source, shop):
    source.sql("create table dropped as select 'kept' as word")
    before = source.clock()
    source.sql("drop table dropped")
    with shop.short_branch(parent_timestamp=before) as branch:
        assert shop.sql("table dropped", branch=branch) == [("kept",)]
    host = shop.endpoint()["host"].replace(shop.endpoint()["id"], shop.main)
    past = psycopg.conninfo.make_conninfo(
        shop.conninfo("postgres", None, "shop"), host=host, options=f"neon_timestamp:{before}"
    )
    assert shop.query("table dropped", uri=past) == [("kept",)]
    status, message = shop.refused("POST", f"{shop.path}/branches", {"branch": {"parent_timestamp": "2020-01-01T00:00:00Z"}})
    assert status in (400, 422), message


def test_masked_and_schema_only_branches(source, shop):
    source.sql("create table people as select 'Secret' as name")
    rules = [masking_support.KEEP_THE_REST, masking_support.rule("shop.public.people.name", masking_value="hidden")]
    for given, expected in ((rules, [("hidden",)]), (None, [])):
        branch = masking_support.copy(shop, given)
        assert shop.sql("table people", role=OWNER, branch=branch) == expected
        shop.api("DELETE", shop.of(branch))


def test_a_backup_restores_on_stock_postgres(shell, source, shop):
    backups = Backups(shell, shop)
    backups.run()
    source.sql("create table backed_up as select 1 as n")
    assert shop.notes()
    backups.run()
    backups.verify()
    with backups.restored(database="shop", user="postgres") as session:
        assert session.execute("table backed_up").fetchall() == [(1,)]


def test_an_export_is_the_way_back(whole, shell, source, shop):
    source.sql("create table exported as select 1 as n")
    assert shop.notes()
    exported = Database(shell.directory / "exported")
    shell.run(f"neon-admin export shop/main --directory {exported.pgdata} --discard-unlogged shop.public.cache")
    exported.start(f"-p {exported.port} -k {exported.sockets} -h ''")
    try:
        psql = [exported.bin / "psql", "-XAt", "-h", exported.sockets, "-p", str(exported.port), "-U", "postgres"]
        assert subprocess.check_output([*psql, "-c", "table exported", "shop"], cwd="/", **AS_USER) == b"1\n"
    finally:
        exported.kill()


def test_the_slot_advances_and_is_measured(whole, source, shop):
    source.sql("create table bulk as select generate_series(1, 100000)")
    ((lsn,),) = source.sql("select pg_current_wal_flush_lsn()")
    wait_until(
        lambda: source.sql(f"select restart_lsn >= '{lsn}' from pg_replication_slots where slot_name = 'ours'")[0][0], "it"
    )
    url = f"{whole.control.url}/metrics"
    source.sql("insert into bulk table bulk")
    wait_until(lambda: metric(url, 'control_plane_follow_slot_bytes{project="shop"') > 1 << 20, "the metric")


def test_a_mistake_at_the_source_is_undone_there(sources, follow):
    source = sources.primary()
    project = follow(source)
    project.wait_first_time(source)
    source.sql("update orders set note = 'lost'", "insert into orders (note) values ('later')")

    def updates():
        listed = ask(project, "transactions", tables=["orders"])["transactions"]
        return [one for one in listed if one["tables"][0]["updated"]]

    (mistake,) = wait_until(updates, "the update to arrive")
    source.sql(ask(project, "undo", transaction_id=mistake["id"])["sql"])
    assert source.sql("select note from orders order by id") == [("first",), ("later",)]
