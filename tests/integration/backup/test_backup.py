"""``neon-admin backup`` against real services. Stock Postgres restores each backup, and must have the branch's rows."""

import json
import os
import signal
import subprocess
import tarfile
import time

import psycopg
import pytest

from neon_services.admin.backup.age import checked_recipients, encrypted
from neon_services.admin.backup.base import base_archive
from neon_services.admin.backup.catalog import Base
from neon_services.admin.backup.target import Target
from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, parse_lsn, segment_file_name
from neon_services.local.services import http
from tests.harness.manual import documented
from tests.harness.s3_store import ENVIRONMENT, running_store
from tests.harness.waiting import wait_until
from tests.releases import RELEASES, released_python
from tests.support.api_support import ApiProject
from tests.support.backup_support import Backups, RestoreFailed, admin_shell, clock, wait_known_committed

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]

ROWS = "select count(*), md5(string_agg(t::text, '' order by id)) from t"
SWITCH = "select pg_switch_wal()"


@pytest.fixture(scope="module")
def shell(whole):
    return admin_shell(whole, whole.base / "operator", **ENVIRONMENT)


@pytest.fixture(scope="module")
def shop(whole):
    project = ApiProject(whole, name="shop")
    project.add_role("root", superuser=True)
    project.sql("create table t (id serial primary key, value text); create index on t (value)")
    return project


def insert(project, count=100, branch=None):
    project.sql(f"insert into t (value) select 'MARKER' || random() from generate_series(1, {count})", branch=branch)
    return project.sql(ROWS, branch=branch)


def rows(backups, *arguments, **options):
    with backups.restored(*arguments, **options) as session:
        return session.execute(ROWS).fetchall()


def after_newest_base(backups):
    """The time of a base is rounded up to a second."""
    wait_until(lambda: time.time() > backups.catalog()["chains"][-1]["bases"][-1]["time_s"], "the base's time", 5)


@pytest.mark.parametrize("version", ["0.5.0", "0.6.0", "0.7.0"])
def test_the_backup_of_a_release_is_continued(whole, shell, shop, version):
    backups = Backups(admin_shell(whole, whole.base / f"released-{version}", released_python(RELEASES[version]).parent), shop)
    early = insert(shop)
    backups.run()
    backups.shell = shell
    backups.verify()
    assert rows(backups) == early
    late = insert(shop)
    backups.run()
    assert len(backups.catalog()["chains"]) == 1 and rows(backups) == late


def test_a_restored_server_has_the_settings_that_change_answers(whole, shell, new_project):
    project = new_project()
    project.configure(search_path='"it\'s", public', timezone="Asia/Tokyo", work_mem="7MB")
    system = {"default_transaction_isolation": "serializable", "archive_command": "false"}
    project.sql(*(f"alter system set {name} = '{value}'" for name, value in system.items()), role="root")
    names = "search_path, timezone, default_transaction_isolation, work_mem"
    shown = f"select array_agg(current_setting(name)) from unnest('{{{names}}}'::text[]) name"
    (backups := Backups(shell, project)).run()
    backups.run()
    assert len(backups.files("base")) == 1
    with backups.restored() as session:
        assert session.execute(shown).fetchone() == (['"it\'s", public', "Asia/Tokyo", "serializable", "4MB"],)
        assert session.execute("select from pg_file_settings where name = 'archive_command'").fetchall() == []
    project.configure(timezone="Europe/Oslo")
    backups.run()
    backups.verify()
    with backups.restored() as session:
        assert session.execute(shown).fetchone() == (['"$user", public', "Europe/Oslo", "serializable", "4MB"],)


def test_any_time_is_restored_across_open_transactions_suspension_and_a_crash(whole, shell, shop):
    shop.configure(max_prepared_transactions="2")
    backups, moments = Backups(shell, shop), []
    shop.sql("create unlogged table scratch as select 1 as id")
    with shop.connect() as commits, shop.connect() as aborts:
        for session in (commits, aborts):
            session.execute("begin; savepoint s; insert into t (value) values ('open across the base')")
        shop.sql("begin; insert into t (value) values ('prepared'); prepare transaction 'p'")
        insert(shop, 5000)
        backups.run()
        commits.execute("commit")
        aborts.execute("rollback")
    after_newest_base(backups)
    moments.append((shop.sql(ROWS), clock(shop)))
    shop.sql("commit prepared 'p'", "update t set value = value || 'x' where id % 3 = 0", "vacuum t")
    shop.work("suspend")
    backups.run()
    assert shop.endpoint()["current_state"] == "idle"
    shop.sql(SWITCH, "create database other", role="root")
    shop.sql("delete from t where id % 5 = 0", "vacuum full t", "insert into scratch values (2)")
    moments.append((shop.sql(ROWS), clock(shop)))
    with shop.connect("root") as session, pytest.raises(psycopg.OperationalError):
        session.execute("copy (select 1) to program 'kill -9 $PPID'")
    wait_until(lambda: _answers(shop), "the endpoint to start again", 120)
    last = insert(shop)
    backups.run()
    assert len(backups.catalog()["chains"]) == len(backups.files("base")) == 1
    assert [path.suffix for path in backups.files("wal")][:2] == ["", ".partial"]
    for expected, moment in moments:
        assert rows(backups, moment) == expected
    with backups.restored() as session:
        assert session.execute(ROWS).fetchall() == last
        assert session.execute("select count(*) from scratch").fetchall() == [(0,)]
        assert session.execute("insert into t default values returning id").fetchone()[0] > 5100
        assert session.execute("show shared_preload_libraries").fetchall() == [("",)]
    with pytest.raises(RestoreFailed, match="begins after"):
        rows(backups, "2020-01-01T00:00:00Z")
    assert "pg_amcheck found no corruption" in backups.verify(f"--time {moments[0][1]}")
    assert "has the commits only up to" in backups.verify("--time 2100-01-01T00:00:00Z", status=1)
    assert "begins later" in backups.verify("--time 2020-01-01T00:00:00Z", status=2)

    backups.files("wal")[-1].write_bytes(bytes(backups.files("wal")[-1].stat().st_size))
    assert "WAL is missing or corrupt" in backups.verify(status=1)
    backups.files("wal")[0].unlink()
    assert "1 files are missing" in backups.verify(status=1)


def _answers(project):
    try:
        return project.sql("select 1")
    except psycopg.OperationalError:
        return None


def test_a_branch_that_never_ran_and_a_base_at_a_segment_switch(whole, shell, shop):
    at_start = insert(shop)
    lsn = shop.sql("select pg_current_wal_flush_lsn()::text")[0][0]
    insert(shop)
    branch = shop.api("POST", f"{shop.path}/branches", {"branch": {"name": "new", "parent_lsn": lsn}})["branch"]["id"]
    backups = Backups(shell, shop, "new")
    backups.run()
    assert not backups.files("wal") and rows(backups) == at_start
    shop.add_endpoint(branch)
    written = insert(shop, branch=branch)
    backups.run()
    assert rows(backups) == written

    shop.sql(SWITCH, role="root", branch=branch)
    backups.run("--new-base")
    assert rows(backups) == written
    written = insert(shop, branch=branch)
    backups.run()
    assert rows(backups) == written


def test_a_restore_begins_a_chain_and_retention_keeps_what_the_cutoff_needs(shell, shop):
    branch = shop.make_branch("restored")
    backups, early = Backups(shell, shop, "restored"), insert(shop, branch=branch)
    backups.run()
    after_newest_base(backups)
    moment = clock(shop)
    undone = insert(shop, branch=branch)
    shop.restore(branch, source_timestamp=moment, preserve_under_name="before")
    assert "the branch was restored" in backups.run()
    assert shop.sql(ROWS, branch=branch) == early
    shop.sql(SWITCH, role="root", branch=branch)
    last = insert(shop, branch=branch)
    backups.run("--keep 1h")
    assert (rows(backups, index=0), rows(backups)) == (undone, last)
    old_chain, old_segment = backups.chain(0), backups.files("wal")[0]
    assert old_chain.name in (backups.folder / "README.txt").read_text()

    (foreign := backups.folder / "notes.txt").touch()
    after_newest_base(backups)
    backups.run("--base-every 1ms")
    assert len(backups.files("base")) == 2
    after_newest_base(backups)
    backups.run("--keep 1ms")
    assert len(backups.files("base")) == 1 and foreign.exists() and not old_chain.exists() and not old_segment.exists()
    assert old_chain.name not in (backups.folder / "README.txt").read_text()
    assert rows(backups) == last


@pytest.mark.parametrize("reason", ["now has other WAL", "now ends at", "no longer has the WAL"])
def test_a_history_that_does_not_continue_the_backup_begins_a_chain(shell, shop, reason):
    """As after a disaster recovery, which loses commits that the backup has, or after garbage collection."""
    backups = Backups(shell, shop)
    insert(shop)
    backups.run()
    catalog = backups.catalog()
    (chain,) = catalog["chains"]
    chain |= {
        "now has other WAL": {"tail_sha256": "0" * 64},
        "now ends at": {"end_lsn": chain["end_lsn"] + 2 * WAL_SEGMENT_SIZE},
        "no longer has the WAL": {"timeline_start_lsn": 8, "end_lsn": 16, "tail_sha256": ""},
    }[reason]
    for segment in range(chain["end_lsn"] // WAL_SEGMENT_SIZE + 1):  # or the chain would end because its files are missing
        (backups.folder / chain["name"] / "wal" / segment_file_name(segment)).write_bytes(bytes(WAL_SEGMENT_SIZE))
    (backups.folder / "backup.json").write_text(json.dumps(catalog))
    insert(shop)
    assert reason in backups.run()
    old, new = backups.catalog()["chains"]
    assert old["end_lsn"] == catalog["chains"][0]["end_lsn"] and old["bases"] and new["bases"]


@pytest.mark.parametrize("lose", [os.unlink, lambda path: os.truncate(path, path.stat().st_size - 1)], ids=["gone", "cut"])
def test_lost_files_are_replaced_and_never_make_a_good_base_expire(shell, shop, lose):
    backups = Backups(shell, shop)
    backups.run()
    after_newest_base(backups)
    insert(shop)
    backups.run("--new-base")
    after_newest_base(backups)
    good, newest = backups.files("base")
    lose(newest)
    assert "is missing" in backups.run("--keep 1ms") and good.exists() and len(backups.catalog()["chains"][0]["bases"]) == 1
    lose(backups.files("wal")[0])
    assert "is missing" in backups.run()
    assert rows(backups) == shop.sql(ROWS)


def test_a_restore_into_the_drop_of_a_database_says_so(shell, shop):
    shop.sql("create database doomed", role="root")
    backups = Backups(shell, shop)
    backups.run()
    after_newest_base(backups)
    moment = clock(shop)
    shop.sql("drop database doomed", role="root")
    backups.run()
    with pytest.raises(RestoreFailed, match="database doomed was being dropped"):
        rows(backups, moment)


def test_a_cancelled_drop_and_an_index_that_needs_its_search_path_are_no_corruption(shell, shop):
    shop.sql("create database doomed", role="root")
    shop.sql("update pg_database set datconnlimit = -2 where datname = 'doomed'", role="root")
    shop.sql("create function f(int) returns int language sql immutable as 'select $1'")
    shop.sql("create function g(int) returns int language plpgsql immutable as 'begin return f($1); end'")
    shop.sql("create table indexed (n int); create index on indexed (g(n)); insert into indexed values (1)")
    backups = Backups(shell, shop)
    backups.run()
    after_newest_base(backups)
    moment = clock(shop)
    insert(shop)
    backups.run()
    assert "found no corruption" in backups.verify(f"--time {moment}")


def test_a_safekeeper_gives_out_only_committed_wal(whole, shop):
    tenant, timeline = whole.branch_of(shop.path, shop.main)
    member = next(one for one in whole.safekeepers if one.id in whole.members(tenant, timeline))
    with pytest.raises(OSError, match="is after commit_lsn"):
        http("GET", f"{member.url}/v1/tenant/{tenant}/timeline/{timeline}/wal?from_lsn=F/0&until_lsn=F/8", token=member.token)


@pytest.mark.parametrize("broken", [False, True], ids=["ends", "fails"])
def test_a_fullbackup_that_breaks_off_stores_nothing(tmp_path, broken):
    def fullbackup():
        yield tarfile.TarInfo("PG_VERSION").tobuf()
        if broken:
            raise ProtocolViolation("torn")

    subprocess.run(["age-keygen", "-o", tmp_path / "key"], check=True, capture_output=True)
    content = encrypted(base_archive(fullbackup(), Base(0, 16, 8), 15, {}), checked_recipients([], tmp_path / "key"))
    folder = Target(str(tmp_path)).open("branch")
    with pytest.raises(ProtocolViolation, match="torn" if broken else "ends before"):
        folder.put_stream("base", content, 0)
    assert not list((tmp_path / "branch").iterdir())


def test_age(shell, shop):
    shell.run(documented("age-keygen -o backup.key"))
    recipient = shell.run("age-keygen -y backup.key").strip()
    backups = Backups(shell, shop)
    backups.run()
    command = documented(
        "sudo neon-admin backup shop/main --to /srv/backups --encrypt-to",
        {"/srv/backups": backups.target, "age1...": recipient},
    )
    assert "the encryption keys changed" in shell.run(command)
    shop.sql(SWITCH, role="root")
    last = insert(shop)
    backups.run(f"--encrypt-to {recipient}")
    files = backups.files("base") + backups.files("wal")
    assert len(files) >= 3 and all(path.read_bytes().startswith(b"age-encryption.org/v1") for path in files)
    assert not any(b"MARKER" in path.read_bytes() or path.stat().st_mode & 0o077 for path in files)
    assert rows(backups, key=shell.directory / "backup.key") == last
    assert "--identity" in backups.verify(status=2)
    shell.run("age-keygen -o other.key")
    assert "no identity matched" in backups.verify("--identity other.key", status=1)
    files[-1].write_bytes(files[-1].read_bytes()[:-1])
    assert "recovery failed" in backups.verify("--identity backup.key", status=1)
    assert "is encrypted" in backups.run(status=2) and len(backups.catalog()["chains"]) == 2
    assert "malformed recipient" in backups.run(f"--check --encrypt-to {recipient[:-1]}", status=2)
    assert "recipients are valid" in backups.run(f"--check --encrypt-to {recipient}")
    assert "AGE-SECRET" not in backups.run("--encrypt-to $(tail -n 1 backup.key)", status=2)


def test_a_bucket_and_a_run_that_is_killed(shell, shop):
    with running_store() as store:
        names = {"https://s3.example.com": store.url}
        command = documented("sudo neon-admin backup shop/main --to s3://", names) + " --interval 100ms"
        insert(shop)
        shop.sql("create table random as select gen_random_uuid() from generate_series(1, 450000)")  # more than one part
        wait_known_committed(shop)
        store.stalled = {"UploadPart"}
        with shell.background(f"exec {command}") as first:
            wait_until(lambda: store.requests["UploadPart"], "the base backup", 300)
            assert "is running on this host" in shell.run(command, status=1)
            shop.sql("drop table random")
            end = parse_lsn(shop.sql("select pg_current_wal_flush_lsn()::text")[0][0])
            catalog = next(key for key in list(store.objects) if key.endswith("backup.json"))
            wait_until(lambda: json.loads(store.objects[catalog])["chains"][0]["end_lsn"] >= end, "WAL during the base", 120)
            first.send_signal(signal.SIGKILL)
        assert store.uploads
        verify = f"neon-admin verify-backup shop/main --from s3://backups/neon --s3-endpoint {store.url}"
        assert "has no backup" in shell.run(verify, status=2)
        store.resume()
        shell.run(command)
        (chain,) = json.loads(store.objects[catalog])["chains"]
        assert not store.uploads and all(chain["name"] in key for key in store.objects if "/wal/" in key)
        assert "no corruption" in shell.run(verify)
        store.denied = {"PutObject"}
        assert "AccessDenied" in shell.run(command, status=1)


def test_the_drill_finds_a_corrupt_index_and_status_reports_it(whole, shell, shop):
    branch = shop.make_branch("corrupt")
    function = "create or replace function f(int) returns int immutable language sql as 'select $1 + {}'"
    insert(shop, branch=branch)
    shop.sql(function.format(0), "create index lying on t (f(id))", function.format(1), branch=branch)
    wait_known_committed(shop, branch)
    shell.run("mkdir both reports")
    names, status = "shop/main shop/corrupt", "neon-admin status --backup-reports reports"
    said = shell.run(f"neon-admin backup {names} shop/absent --to both --reports reports", status=3)
    assert "problem: shop/absent: there is no timeline" in said
    assert "problem: the backup of shop/absent failed" in shell.run(status, status=3)
    drill = f"neon-admin verify-backup {names} --from both --reports reports --rotate"
    shell.run(drill)
    assert "lying" in shell.run(drill, status=1)
    shell.run(f"neon-admin backup {names} --to both --reports reports")
    said = shell.run(status, status=3)
    assert "The drill last restored it" in said and "could not restore the backup of shop/corrupt" in said
    metrics = (shell.directory / "reports/backup.prom").read_text()
    assert 'backup_drill_failed{branch="shop/corrupt"} 1' in metrics and "absent" not in metrics


def test_the_drill_runs_the_stored_script_without_privileges_or_network(shell, shop):
    backups = Backups(shell, shop)
    names = {"/srv/backups": backups.target}
    shell.run(documented("sudo neon-admin backup shop/main --to /srv/backups", names))
    (backups.chain() / "restore.sh").write_text(
        "echo $(id -un) $(grep -c : /proc/net/dev) ${AWS_ACCESS_KEY_ID-none} >&2; exit 1"
    )
    assert shell.run(documented("sudo neon-admin verify-backup", names), status=1) == "error: nobody 1 none\n"


def test_a_star_covers_the_default_branch_of_every_project(whole, shell, shop, new_project):
    twins, reports = [new_project(name="twin") for _ in range(2)], shell.directory / "every-default"
    backups = Backups(shell, twins[0])
    twins[0].make_branch("dev")
    reports.mkdir()
    backups.shell.run(f"neon-admin backup '*' shop/main --to {backups.target} --reports {reports}")
    covered = json.loads((reports / "backups.json").read_text())["branches"]
    assert covered.keys() == {"shop/main", *(f"{twin.id}/main" for twin in twins)}
    assert all(branch["complete_s"] and not branch["error"] for branch in covered.values())
    assert "no corruption" in shell.run(f"neon-admin verify-backup '*' --from {backups.target} --reports {reports} --rotate")


def test_bad_input(shell, shop):
    for options, message in {
        "--to absent": "create it first",
        "--to ftp://host/x": "neither a directory nor",
        "--to . --s3-endpoint http://127.0.0.1:9": "needs a target like",
        "--to . --keep 30": "not a duration",
        "--to . --identity absent": "--identity",
    }.items():
        assert message in shell.run(f"neon-admin backup shop/main {options}", status=2)
    assert "there is no timeline" in shell.run("neon-admin backup shop/absent --to .", status=2)
    backups = Backups(shell, shop)
    backups.folder.mkdir(parents=True)
    (backups.folder / "backup.json").write_text('{"chains": [{"name": ".."}]}')
    assert "backup.json is corrupt" in backups.run(status=1)
    backups.run(f"--encrypt-to age1wrong --reports {backups.target}", status=2)
    assert "malformed recipient" in shell.run(f"neon-admin status --backup-reports {backups.target}", status=3)


def test_failures_of_the_storage(whole, shell, shop):
    backups = Backups(shell, shop)
    backups.run()
    tenant, timeline = whole.branch_of(shop.path, shop.main)
    first, second, _ = [one for one in whole.safekeepers if one.id in whole.members(tenant, timeline)]
    first.process.kill()
    shop.sql(SWITCH, role="root")
    last = insert(shop)
    shop.work("suspend")
    whole.pageserver.kill()
    backups.run()
    assert "does not answer" in backups.run("--new-base", status=1)
    second.process.kill()
    assert "only 1 of 3 safekeepers answer" in backups.run(status=1)
    assert rows(backups) == last
    for process in (first.process, second.process, whole.pageserver):
        process.start()
    whole.wait_services()
    last = insert(shop)
    backups.run()
    assert len(backups.catalog()["chains"]) == 1 and rows(backups) == last


def test_limits_that_rose_after_the_base_do_not_stop_a_restore(shell, new_project):
    project = new_project()
    project.sql("select")
    backups = Backups(shell, project)
    backups.run()
    if project.whole.major >= 18:
        project.sql("alter system set max_active_replication_origins = 30", role="root")
    project.configure(max_replication_slots="30", max_prepared_transactions="2", max_locks_per_transaction="1000")
    project.work("restart")
    origins = "pg_replication_origin_create('o' || n), pg_replication_origin_advance('o' || n, '0/1000')"
    project.sql(f"select {origins} from generate_series(1, 12) n", role="root")
    project.sql("begin", "select count(pg_advisory_xact_lock(n)) from generate_series(1, 25000) n", "prepare transaction 'p'")
    backups.run()
    with backups.restored() as session:
        counts = "select count(*), (select count(*) from pg_prepared_xacts) from pg_replication_origin_status"
        assert session.execute(counts).fetchall() == [(12, 1)]


def test_a_run_uploads_about_the_new_wal_and_a_lost_piece_is_noticed(shell, new_project):
    project = new_project()
    project.sql("create table t (id serial primary key, value text) with (autovacuum_enabled = off)")
    project.sql(SWITCH, role="root")
    insert(project, 20_000)
    backups = Backups(shell, project)
    backups.run()
    old = backups.catalog() | {"format": 1}
    del old["chains"][0]["pieces"]
    (backups.folder / "backup.json").write_text(json.dumps(old))
    for count, is_killed in ((1, False), (1000, True), (1, False), (1000, False), (1, False)):
        before, catalog = {path: path.read_bytes() for path in backups.files("wal")}, backups.catalog()
        expected = insert(project, count)
        backups.run()
        uploaded = sum(len(content) for path in backups.files("wal") if (content := path.read_bytes()) != before.get(path))
        assert 0 < uploaded <= backups.catalog()["chains"][0]["end_lsn"] - catalog["chains"][0]["end_lsn"] + (32 << 10)
        if is_killed:
            (backups.folder / "backup.json").write_text(json.dumps(catalog))
    assert rows(backups) == expected
    backups.verify()
    backups.files("wal")[-2].unlink()
    with pytest.raises(RestoreFailed, match="WAL is missing"):
        rows(backups)
    assert "is missing" in backups.run()
