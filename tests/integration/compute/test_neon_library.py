"""The library in a real Postgres: lazy pages are right, and failures are clean."""

import hashlib
import os
import random
import signal
import socket
import struct
import subprocess
import threading
import time
from pathlib import Path

import psycopg
import pytest

from neon_services.ground.lsn import WAL_SEGMENT_SIZE, XLOG_BLCKSZ, format_lsn
from tests.harness import seeds
from tests.integration.compute.library_support import Ground
from tests.integration.compute.library_support import compute as compute
from tests.integration.compute.library_support import ground as ground
from tests.support.cluster import LIBRARIES, make_directory, wait_until
from tests.support.compute_fixture import Database, SourceServer, build_compute, make_source, run
from tests.support.io_methods import each_io_method
from tests.unit.compute.source_server import FAULT_FILE, Source

pytestmark = pytest.mark.postgres


def test_everything_is_served(ground: Ground, compute: Database) -> None:
    """Dumps are equal to the source's, amcheck is clean, unlogged relations are empty and work."""
    _, source, _ = ground
    compute.start()
    assert compute.query("select count(*) from unlogged_one") == [(0,)]
    compute.query("insert into unlogged_one values (7)")
    assert compute.query("select * from unlogged_one where id = 7") == [(7,)]
    dumps = {name: compute.dump(name) for name in ("postgres", "other", "template1")}
    compute.program("pg_amcheck", "--heapallindexed", "-d", "postgres")
    size = compute.query("select pg_relation_size('big'), pg_database_size('other') > 1000000")
    compute.stop()
    source.start()
    try:
        assert source.query("select pg_relation_size('big'), true") == size
        for name, dump in dumps.items():
            assert dump == source.dump(name), f"the dump of {name} differs"
    finally:
        source.stop()
    assert source.pgdata.exists()


def test_writes_survive_a_crash_of_everything(compute: Database) -> None:
    """What is local stays right over kill -9 and recovery, also for relations that were partly absent."""
    compute.start()
    compute.query("update changing set value = id where id % 7 = 0")
    compute.query("delete from big where id > 15000")
    compute.query("vacuum (truncate on) big")
    compute.query("insert into big select g, 'new' from generate_series(15001, 16000) g")
    compute.query("create table made_here as select generate_series(1, 1000) g")
    compute.query("checkpoint")
    compute.query("update changing set value = -1 where id = 1")
    before = compute.query("select sum(value), count(*) from changing") + compute.query("select count(*), max(id) from big")
    compute.kill()
    compute.start()
    assert "redo starts" in compute.log_text()
    after = compute.query("select sum(value), count(*) from changing") + compute.query("select count(*), max(id) from big")
    assert after == before
    assert compute.query("select count(*) from made_here") == [(1000,)]
    compute.program("pg_amcheck", "--heapallindexed", "-d", "postgres")


def test_cold_relations_can_be_rewritten_and_dropped(compute: Database) -> None:
    compute.start()
    compute.query("create database copied template other")
    assert compute.query("select count(*), sum(g) from only_there", "copied") == [(3000, 4501500)]
    compute.query("drop database other")
    compute.query("reindex system postgres")
    compute.query("vacuum full pg_class")
    compute.query("vacuum full small")
    compute.query("cluster big using big_id_idx")
    compute.query("truncate changing")
    compute.query("drop table small")
    assert compute.query("select count(*) from big") == [(20000,)]
    assert compute.query("select count(*) from changing") == [(0,)]
    wait_until(lambda: "made the files of" in compute.log_text(), "the files of all relations")
    compute.program("pg_amcheck", "--heapallindexed", "-d", "postgres")


def test_sizes_are_right_at_once(ground: Ground, compute: Database) -> None:
    """Functions that look at files do not depend on the background worker."""
    compute.start("-c neon.fill_delay=-1")
    compute.query("create view sizes as select pg_relation_size('big') as big")
    ((size,),) = compute.query("select big from sizes")
    ((path,),) = compute.query("select pg_relation_filepath('big')")
    assert size == (ground[1].pgdata / path).stat().st_size > 0
    assert compute.query("select sum(pg_total_relation_size(oid)) > 1000000 from pg_class where relkind = 'r'") == [(True,)]


def test_a_new_file_does_not_get_the_number_of_an_unopened_relation(ground: Ground) -> None:
    """After OID wraparound the server finds a free file number by looking for the file, which may not have been made yet."""
    base = ground[0] / "wrapped"
    make_directory(base)
    source = make_source(base)
    source.start()
    ((taken,),) = source.query("select pg_relation_filenode('big')")
    source.stop()
    run(source.bin / "pg_resetwal", "-o", str(taken), source.pgdata)
    server = SourceServer(source, base / "server")
    server.start()
    compute = build_compute(base, "compute", source, server)
    try:
        compute.start("-c neon.fill_delay=-1")
        assert compute.query("select next_oid from pg_control_checkpoint()") == [(taken,)]
        compute.query("truncate changing")
        assert compute.query("select count(*) from big") == [(20000,)]
    finally:
        compute.kill()
        server.stop()


def test_the_oid_of_a_dropped_database_can_be_used_again(compute: Database) -> None:
    """Even when the files of the dropped one had not been made yet."""
    compute.start("-c neon.fill_delay=-1")
    ((oid,),) = compute.query("select oid from pg_database where datname = 'other'")
    compute.query("drop database other")
    compute.query(f"create database again oid {oid}")
    assert compute.query("select count(*) > 300 from pg_class", "again") == [(True,)]
    with pytest.raises(psycopg.errors.UndefinedTable):
        compute.query("select * from only_there", "again")


@pytest.mark.parametrize("sql", [
    "create database no strategy file_copy",
    "alter database other set tablespace pg_default",
    "create tablespace elsewhere location '/tmp'",
])  # fmt: skip
def test_statements_behind_the_storage_manager_are_refused(compute: Database, sql: str) -> None:
    compute.start()
    with pytest.raises(psycopg.errors.FeatureNotSupported, match="is not supported by this compute"):
        compute.query(sql)


def test_not_even_a_superuser_removes_what_compute_ctl_logs_in_with(compute: Database) -> None:
    compute.start()
    with compute.connect("other") as session:
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="cannot remove LOGIN from"):
            session.execute("alter role current_user nologin")
        session.execute("create role dba superuser; set session authorization dba")
        for statement in (
            "create database postgres allow_connections false",
            "alter database postgres rename to elsewhere",
            "alter database postgres allow_connections false",
            "alter database postgres with allow_connections = 0",
            "drop role if exists nobody, cloud_admin",
            "alter role cloud_admin rename to somebody",
            "alter user cloud_admin createdb nologin",
            "do $$ begin alter role cloud_admin nosuperuser; end $$",
        ):
            with pytest.raises(psycopg.errors.FeatureNotSupported, match="The compute is started and managed"):
                session.execute(statement)  # type: ignore[call-overload]
        session.execute("alter database postgres allow_connections true connection limit 5")
        session.execute("alter role cloud_admin login password null")
        session.execute("alter database template1 allow_connections false")
        session.execute("alter role dba nologin nosuperuser")


def test_a_superuser_replaces_the_database_postgres_which_always_exists(compute: Database) -> None:
    compute.start()
    compute.query("create table old ()")
    with compute.connect() as inside, compute.connect("other") as session:
        with pytest.raises(psycopg.errors.ObjectInUse, match="currently open"):
            inside.execute("drop database postgres")
        with pytest.raises(psycopg.errors.ActiveSqlTransaction), session.transaction():
            session.execute("drop database postgres with (force)")
        assert inside.execute("table old").fetchall() == []
        session.execute("drop database postgres with (force)")
        assert compute.query("select to_regclass('old')") == [(None,)]
        session.execute("create database postgres template template0 locale 'C'")
        with pytest.raises(psycopg.errors.DuplicateDatabase):
            session.execute("create database postgres")
    assert compute.query("select datname, datcollate from pg_database where datname ~ 'postgres'") == [("postgres", "C")]


def test_alter_system_is_followed_by_a_commit_record(compute: Database) -> None:
    """Only commit records carry a time, and a point-in-time restore ends at one."""
    compute.start()
    ((start, segment),) = compute.query("select lsn::text, pg_walfile_name(lsn) from pg_current_wal_insert_lsn() lsn")
    compute.query("alter system set work_mem = '7MB'")
    dump = run(compute.bin / "pg_waldump", "-s", start, compute.pgdata / "pg_wal.neon" / segment, check=False)
    assert "desc: COMMIT" in dump.stdout.partition("neon-file:neon.alter_system")[2], dump


# -- the hold until compute_ctl has run its first SQL

LAUNCHERS = {"logical replication launcher", "pg_cron launcher"}


def start_held(compute: Database, *options: str, **environment: str) -> Path:
    """Start, and wait until both launchers are held; the file that holds them."""
    hold = compute.pgdata / "neon.hold"
    hold.touch()
    (compute.pgdata / "pg_hba.conf").write_text("local all all trust\nhost all all 127.0.0.1/32 md5\n")
    libraries = f"-c shared_preload_libraries={LIBRARIES}/pg{compute.major}/neon.so,pg_cron"
    compute.start(libraries, "-c listen_addresses=127.0.0.1", "-c log_min_messages=debug1", *options, **environment)
    wait_until(lambda: all(f'"{name}" is held' in compute.log_text() for name in LAUNCHERS), "the launchers to be held")
    return hold


def launchers(compute: Database) -> set[str]:
    return {name for (name,) in compute.query("select backend_type from pg_stat_activity")} & LAUNCHERS


def tcp_login(compute: Database, password: str) -> None:
    psycopg.connect(host="127.0.0.1", port=compute.port, user="app", password=password, dbname="postgres").close()


def test_logins_and_workers_are_held_until_the_file_is_deleted(compute: Database) -> None:
    hold = start_held(compute)
    compute.query("create role app login password 'right'")
    for password in ("right", "wrong"):
        with pytest.raises(psycopg.OperationalError, match="FATAL:  the database system is starting up"):
            tcp_login(compute, password)
    with compute.connect() as session:
        session.execute("set parallel_setup_cost = 0; set min_parallel_table_scan_size = 0")
        assert "Workers Launched: 2" in str(session.execute("explain analyze select count(*) from big").fetchall())
    assert launchers(compute) == set()
    hold.unlink()
    hold.touch()  # another file holds nothing
    tcp_login(compute, "right")
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        tcp_login(compute, "wrong")
    wait_until(lambda: launchers(compute) == LAUNCHERS, "the launchers to connect")


def test_a_login_that_began_under_the_hold_is_refused_after_the_release(compute: Database) -> None:
    """The server has read the verifier by then, which compute_ctl may have replaced since."""
    hold = start_held(compute)
    compute.query("set password_encryption = md5; create role app login password 'retired'")
    with socket.create_connection(("127.0.0.1", compute.port), timeout=20) as client, client.makefile("rb") as answers:
        parameters = b"user\0app\0database\0postgres\0\0"
        client.sendall(struct.pack("!ii", 8 + len(parameters), 3 << 16) + parameters)
        salt = answers.read(13)[9:]
        compute.query("alter role app password 'current'")
        hold.unlink()
        tcp_login(compute, "current")
        proof = b"md5" + hashlib.md5(hashlib.md5(b"retiredapp").hexdigest().encode() + salt).hexdigest().encode() + b"\0"
        client.sendall(b"p" + struct.pack("!i", 4 + len(proof)) + proof)
        assert answers.read(1) == b"E"
        assert b"C57P03\0" in answers.read()


def test_behind_a_proxy_a_held_server_closes_connections_unanswered(compute: Database) -> None:
    hold = start_held(compute, NEON_BEHIND_PROXY="1")
    compute.query("create role app login password 'right'")
    with pytest.raises(psycopg.OperationalError, match=r"server closed the connection|Connection reset"):
        tcp_login(compute, "right")
    hold.unlink()
    tcp_login(compute, "right")


def test_held_workers_block_neither_statements_nor_the_shutdown(compute: Database) -> None:
    start_held(compute, "-c cron.database_name=other", "-c statement_timeout=20s")
    compute.query("alter database other rename to renamed")
    compute.query("drop database renamed")
    compute.stop()
    assert "database system is shut down" in compute.log_text()


# -- the pageserver is away


@each_io_method
def test_pageserver_away_cancel_timeout_error_and_recovery(
    ground: Ground, compute: Database, io_settings: dict[str, str]
) -> None:
    _, _, server = ground
    compute.start(*(f"-c {name}={value}" for name, value in io_settings.items()))
    for _ in range(2):  # the first login has no relation cache file, and reads other catalog pages than later ones
        assert compute.query("select count(*) from small") == [(1000,)]
    compute.query("explain select count(*) from big")  # so that the scan waits, and not the planner
    server.stop()
    assert compute.query("select count(*) from small") == [(1000,)], "local pages need no pageserver"

    with compute.connect() as session:
        session.execute("set statement_timeout = '300ms'")
        started = time.monotonic()
        with pytest.raises(psycopg.errors.QueryCanceled, match="statement timeout"):
            session.execute("select count(*) from big")
        assert time.monotonic() - started < 3
        session.execute("set statement_timeout = 0")
        timer = threading.Timer(0.3, session.cancel)
        timer.start()
        with pytest.raises(psycopg.errors.QueryCanceled, match="user request"):
            session.execute("select count(*) from big")
        timer.join()

        session.execute("set neon.pageserver_retry_timeout = '500ms'")
        with pytest.raises(psycopg.errors.ConnectionFailure) as failure:
            session.execute("select count(*) from big")
        message = failure.value.diag.message_primary or ""
        assert "could not read block 0 of relation 1663/" in message and f"127.0.0.1:{server.port}" in message
        assert "refused" in (failure.value.diag.message_detail or "").lower()

        # a statement that waits goes on by itself when the server is back
        session.execute("reset neon.pageserver_retry_timeout")
        threading.Timer(0.5, server.start).start()
        assert session.execute("select count(*) from big").fetchone() == (20000,)


@pytest.mark.parametrize(
    ("fault", "logged"),
    [
        ("error", []),
        ("silence", ["for 100 ms, still waiting", "for 2000 ms, reconnecting"]),
        ("wrong page", ["sent a response that does not match the pending request"]),
    ],
)
def test_a_read_is_repeated_after_a_fault_of_the_page_stream(ground, compute, fault, logged):
    _, source, _ = ground
    compute.start("-c neon.pageserver_response_log_timeout=100 -c neon.pageserver_response_disconnect_timeout=2000")
    with compute.connect() as session:
        first_of_block = "select min(id) from big where ctid = '({},1)'"
        assert session.execute(first_of_block.format(0)).fetchone() == (1,)
        (source.pgdata / FAULT_FILE).write_text(fault)
        assert session.execute(first_of_block.format(200)).fetchone()[0] > 200
    assert not (source.pgdata / FAULT_FILE).exists()
    assert [text for text in logged if text not in compute.log_text()] == []


def test_a_file_that_cannot_be_created_fails_the_statement_and_not_the_next(compute):
    compute.start("-c neon.fill_delay=600000")
    path = compute.pgdata / compute.query("select pg_relation_filepath('changing')")[0][0].replace("base", "base.neon")
    path.mkdir()
    with compute.connect() as session:
        with pytest.raises(psycopg.Error, match="could not create file"):
            session.execute("select count(*) from changing")
        path.rmdir()
        assert session.execute("select count(*) from changing").fetchone() == (5000,)


def test_terminate_while_waiting(ground: Ground, compute: Database) -> None:
    _, _, server = ground
    compute.start()
    session, monitor = compute.connect(), compute.connect()
    pid = session.info.backend_pid
    waits = f"select wait_event_type, wait_event from pg_stat_activity where pid = {pid}"
    retrying = [("Extension", "NeonPageserverRetry" if compute.major >= 17 else "Extension")]
    for warm in (session, monitor):  # catalogs that the statements need
        warm.execute("select count(*) from small")
        warm.execute(waits)  # type: ignore[call-overload]
    server.stop()
    errors: list[Exception] = []

    def wait() -> None:
        try:
            session.execute("select count(*) from big")
        except psycopg.Error as error:
            errors.append(error)

    thread = threading.Thread(target=wait)
    thread.start()
    wait_until(lambda: monitor.execute(waits).fetchall() == retrying, "the backend to wait for a page", 20)  # type: ignore[call-overload]
    os.kill(pid, signal.SIGTERM)  # what pg_terminate_backend does
    thread.join(5)
    assert isinstance(errors[0], psycopg.errors.AdminShutdown)


def test_a_moved_pageserver_is_followed_by_a_waiting_backend(ground: Ground, compute: Database) -> None:
    base, source, server = ground
    compute.start()
    with compute.connect() as session:
        session.execute("select count(*) from small")
        session.execute("set neon.pageserver_retry_timeout = '60s'")
        server.stop()
        other = SourceServer(source, base / "server2")
        other.start()
        try:

            def move() -> None:
                with (compute.pgdata / "postgresql.conf").open("a") as conf:
                    conf.write(f"neon.pageserver_connstring = '{other.connstring}'\n")
                os.kill(compute.postmaster_pid or 0, signal.SIGHUP)

            threading.Timer(0.3, move).start()
            assert session.execute("select count(*) from big").fetchone() == (20000,)
        finally:
            other.stop()


# -- many processes at once


def test_concurrent_hydration_and_writes(compute: Database) -> None:
    """Sessions that read, write, prewarm and rewrite cold relations at once see no stale and no lost page."""
    seed = seeds.current()
    print("seed", seed)
    compute.start("-c shared_buffers=2MB", "-c checkpoint_timeout=30s", "-c max_wal_size=64MB")
    compute.query("create extension pg_prewarm")
    failures: list[BaseException] = []

    def session(number: int) -> None:
        rng = random.Random(seed * 100 + number)
        try:
            with compute.connect() as connection:
                connection.execute("set enable_indexscan = off; set enable_indexonlyscan = off" if number % 2 else "select 1")
                for _ in range(60):
                    at = rng.randrange(20000)
                    choice = rng.randrange(5)
                    if choice == 0:
                        connection.execute("select count(*) from big where id between %s and %s", (at, at + 500))
                    elif choice == 1:
                        connection.execute("select pg_prewarm('big', %s)", (rng.choice(["read", "prefetch", "buffer"]),))
                    elif choice == 2:
                        connection.execute("select sum(length(filler)) from big")
                    else:
                        connection.execute("update changing set value = value + 1 where id = %s", (at % 5000 + 1,))
                        connection.execute("insert into done values (%s)", (number,))
        except BaseException as error:
            failures.append(error)

    compute.query("create table done (who int)")
    threads = [threading.Thread(target=session, args=(number,)) for number in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
        assert not thread.is_alive()
    assert not failures, failures
    assert compute.query("select sum(value) from changing") == compute.query("select count(*) from done")
    digest = "select count(*), md5(string_agg(filler, '' order by id)) from big"
    expected = hashlib.md5("".join(hashlib.md5(str(g).encode()).hexdigest() * 4 for g in range(1, 20001)).encode()).hexdigest()
    assert compute.query(digest) == [(20000, expected)]
    compute.program("pg_amcheck", "--heapallindexed", "-d", "postgres")
    compute.kill()
    compute.start()
    assert compute.query(digest) == [(20000, expected)]
    assert compute.query("select sum(value) from changing") == compute.query("select count(*) from done")


# -- the first checkpoint at every kind of position


@pytest.mark.long
def test_first_checkpoint_at_page_and_segment_boundaries(ground: Ground) -> None:
    """19 positions of the start LSN: start, write, kill -9, recovery from the record, and pg_waldump reads from it."""
    base, source, server = ground
    if not server.process.running:
        server.start()
    end = Source(source.pgdata).end_lsn
    page = [0, 8184, 8176, 8168, 8160, 8144, 8112, 8104, 8080, 8072, 8064, 8056]
    segment = [0, 8192, *(WAL_SEGMENT_SIZE - distance for distance in (8, 40, 104, 120, 128))]
    targets = [(XLOG_BLCKSZ, offset) for offset in page] + [(WAL_SEGMENT_SIZE, offset) for offset in segment]
    for modulus, offset in targets:
        gap = (offset - end) % modulus
        where = format_lsn(end + gap)
        compute = build_compute(base, "boundary", source, server, gap=gap)
        try:
            compute.start()
            compute.query("create table w as select generate_series(1, 1000) g")
            start = compute.query("select checkpoint_lsn::text from pg_control_checkpoint()")[0][0]
            compute.kill()
            dump = run(compute.bin / "pg_waldump", "-p", compute.pgdata / "pg_wal.neon", "-s", start, "-n", "2", check=False)
            assert "CHECKPOINT_SHUTDOWN redo" in dump.stdout.split("\n")[0], (where, dump.stdout, dump.stderr)
            compute.start()
            assert "redo starts" in compute.log_text(), where
            assert compute.query("select count(*) from w") == [(1000,)], where
        finally:
            compute.kill()
            subprocess.run(["rm", "-rf", str(compute.pgdata)], check=True)
