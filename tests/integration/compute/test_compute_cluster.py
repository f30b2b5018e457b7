"""Computes on real safekeepers and a real pageserver: rebuilt anywhere, fenced by the newer one, branched."""

import random
import threading

import psycopg
import pytest

from neon_services.compute.node.node import SUPERSEDED
from neon_services.ground.lsn import XLOG_BLCKSZ, parse_lsn
from tests.harness import seeds
from tests.integration.compute.support import branch
from tests.support.cluster import Cluster, Compute, http, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]


def end(compute: Compute) -> None:
    compute.kill_everything()
    compute.wipe()


def check_indexes(compute: Compute) -> None:
    """Every btree agrees with its table."""
    compute.query("create extension if not exists amcheck")
    compute.query(
        "select bt_index_check(i.indexrelid, true) from pg_index i join pg_class c on c.oid = i.indexrelid "
        "join pg_am a on a.oid = c.relam where a.amname = 'btree' and c.relpersistence = 'p' and i.indisvalid"
    )


def test_acknowledged_transactions_survive_the_loss_of_the_compute(cluster: Cluster) -> None:
    """kill -9 of everything under load, disk gone, three times: what was acknowledged is there, nothing is half there."""
    compute = branch(cluster, "lost")
    compute.start()
    compute.query("create table ledger (who int, n int, amount int, primary key (who, n))")
    acknowledged = [0] * 4
    for _ in range(3):
        stop = threading.Event()

        def work(who: int, stop: threading.Event = stop) -> None:
            try:
                with compute.connect() as session:
                    while not stop.is_set():
                        n = acknowledged[who] + 1
                        with session.transaction():
                            session.execute("insert into ledger values (%s, %s, 1) on conflict do nothing", (who, n))
                        acknowledged[who] = n
            except psycopg.OperationalError:
                return

        threads = [threading.Thread(target=work, args=(who,)) for who in range(4)]
        for thread in threads:
            thread.start()
        target = sum(acknowledged) + 200
        wait_until(lambda target=target: sum(acknowledged) >= target, "200 commits", 60)
        compute.kill_everything()
        stop.set()
        for thread in threads:
            thread.join(20)
            assert not thread.is_alive()
        compute.wipe()
        compute.start()
        for who, count, top in compute.query("select who, count(*), max(n) from ledger group by 1"):
            assert count == top, "a gap in what one session wrote"
            assert acknowledged[who] <= top <= acknowledged[who] + 1, "a lost or an invented commit"
    check_indexes(compute)
    end(compute)


def test_the_newer_compute_wins(cluster: Cluster) -> None:
    """The older one stops and says why, and what it had not acknowledged is not visible anywhere."""
    older = branch(cluster, "older")
    older.start()
    older.query("create table t (i int)")
    older.query("insert into t values (1)")
    newer = cluster.make_compute("newer", older.timeline)
    newer.start()
    assert older.process.popen is not None
    assert older.process.popen.wait(30) == 1
    assert "has promised term" in older.process.tail()
    assert newer.query("select * from t") == [(1,)]
    newer.query("insert into t values (2)")
    end(newer)
    older.wipe()
    # and back again: the first one, started anew, sees what the second has written
    older.start()
    assert older.query("select array_agg(i order by i) from t") == [([1, 2],)]
    end(older)


def gives_up(compute: Compute) -> str | None:
    """Why a compute does not start, when it says so."""
    status = http("GET", f"http://127.0.0.1:{compute.http_port}/status")
    return status["error"] if status["status"] == "failed" else None


def test_a_replaced_compute_does_not_come_back_by_itself(cluster: Cluster) -> None:
    """With service managers that start whatever ends, the two would stop each other for ever."""
    replaced = branch(cluster, "replaced")
    successor = cluster.make_compute("successor", replaced.timeline)
    for compute in (replaced, successor):
        compute.process.argv.append("--give-way")  # as the unit of a compute does
        compute.start()
    assert replaced.process.popen is not None and successor.process.popen is not None
    assert replaced.process.popen.wait(30) == 1
    replaced.process.start()
    reason = wait_until(lambda: gives_up(replaced), "the replaced compute to give up", 30)
    assert "another compute has taken over" in reason
    assert replaced.process.stop() == SUPERSEDED
    assert successor.query("select 1") == [(1,)]

    # a higher term alone is no successor: a change of members ends a compute, too, and that one is to be started again
    for safekeeper in cluster.safekeepers:
        path = f"/v1/tenant/{cluster.tenant}/timeline/{successor.timeline}/term_bump"
        http("POST", safekeeper.url + path, {"term": 100})
    assert successor.process.popen.wait(30) == 1
    successor.start()
    end(successor)
    replaced.start()  # nobody leads now
    end(replaced)


def test_start_at_many_ends_of_wal(cluster: Cluster) -> None:
    """Each start continues the log where the last one was cut off: page ends, page starts and in between."""
    seed = seeds.current()
    print("seed", seed)
    rng = random.Random(seed)
    compute = branch(cluster, "many")
    compute.start()
    compute.query("create table t (i int primary key)")
    offsets = set()
    for round_number in range(4):
        compute.query(f"insert into t values ({round_number})")
        # fill the page so far that the next start's record is near its end
        at = parse_lsn(compute.query("select pg_current_wal_insert_lsn()::text")[0][0])
        room = (-at - rng.choice([0, 8, 24, 64, 100, 120, 136])) % XLOG_BLCKSZ
        if room > 200:
            compute.query(f"select pg_logical_emit_message(true, 'fill', repeat('x', {room - 160}))")
        compute.kill_everything()
        compute.start()
        assert compute.query("select count(*) from t") == [(round_number + 1,)]
        offsets.add(parse_lsn(compute.query("select redo_lsn::text from pg_control_checkpoint()")[0][0]) % XLOG_BLCKSZ)
    assert len(offsets) > 1
    check_indexes(compute)
    end(compute)


def test_a_basebackup_from_before_the_election_is_used_only_at_its_lsn(cluster: Cluster) -> None:
    compute = branch(cluster, "guess")
    compute.start()
    compute.query("create table t as select 1 as i")
    assert compute.process.stop(timeout=20) == 0
    end_lsn = max(cluster.flush_lsns(compute.timeline))
    wait_until(lambda: parse_lsn(cluster.timeline_detail(compute.timeline)["last_record_lsn"]) == end_lsn, "all WAL ingested")
    compute.process.log.write_text("")
    compute.start()
    assert compute.process.log.read_text().count("taking the basebackup") == 1

    compute.query("insert into t values (2)")  # it now has the pages that the next insert needs
    cluster.pageserver.stop()
    compute.query("insert into t values (3)")
    compute.kill_everything()
    for safekeeper in cluster.safekeepers:
        safekeeper.process.kill()
    cluster.pageserver.start()
    wait_until(lambda: cluster.timeline_detail(compute.timeline), "the pageserver, without that commit")
    compute.process.start()
    wait_until(lambda: not (compute.pgdata / "postmaster.pid").exists(), "the stale directory")
    for safekeeper in cluster.safekeepers:
        safekeeper.process.start()
    compute.wait_ready()
    assert compute.query("select sum(i) from t") == [(6,)]
    end(compute)


def test_a_branch_in_the_past_and_a_clean_stop(cluster: Cluster) -> None:
    main = cluster.make_compute("main")
    main.start()
    main.query("create table history (i int)")
    main.query("insert into history select generate_series(1, 1000)")
    lsn = main.query("select pg_current_wal_flush_lsn()::text")[0][0]
    main.query("truncate history")
    past = branch(cluster, "past", lsn)
    past.start()
    assert past.query("select count(*) from history") == [(1000,)]
    assert main.query("select count(*) from history") == [(0,)]
    past.query("delete from history where i > 10")
    body = http("POST", f"http://127.0.0.1:{past.http_port}/terminate")
    flushed = cluster.flush_lsns(past.timeline)
    assert max(flushed) == parse_lsn(body["lsn"]), "the answer is the end of committed WAL"
    past.process.stop()
    past.start()
    assert past.query("select count(*) from history") == [(10,)]
    end(past)
    assert main.process.stop() == 0


def test_sql_puts_no_file_into_the_next_start(cluster: Cluster) -> None:
    """Every role may emit logical messages; none of them becomes a setting, a slot or a path of the next compute."""
    compute = branch(cluster, "attacked")
    compute.start()
    proof = cluster.base / "ran-a-command"
    compute.query("create role anybody login password 'x'")
    with psycopg.connect(compute.connstr, user="anybody", password="x", autocommit=True) as session:
        for path, content in (
            ("postgresql.auto.conf", f"archive_mode = 'on'\narchive_command = 'touch {proof}'\n"),
            ("neon.alter_system", f"archive_mode = 'on'\narchive_command = 'touch {proof}'\n"),
            ("pg_replslot/forged/state", "no slot"),
            ("../outside", "x"),
        ):
            session.execute("select pg_logical_emit_message(true, 'neon-file:' || %s, %s)", (path, content))
    compute.kill_everything()
    compute.wipe()
    compute.start()
    assert compute.query("select setting from pg_settings where name in ('archive_mode', 'archive_command')") == [
        ("(disabled)",),
        ("off",),
    ]
    assert compute.query("select * from pg_replication_slots where slot_name = 'forged'") == []
    assert not proof.exists() and not (compute.pgdata.parent / "outside").exists()
    end(compute)


def test_commits_wait_for_the_quorum_and_resume(cluster: Cluster) -> None:
    compute = branch(cluster, "waiting")
    compute.start()
    compute.query("create table t (i int)")
    for safekeeper in cluster.safekeepers[:2]:
        safekeeper.process.kill()
    try:
        assert compute.query("select count(*) from t") == [(0,)], "reads need no quorum"
        answer = threading.Thread(target=lambda: compute.query("insert into t values (1)"))
        answer.start()
        answer.join(1.5)
        assert answer.is_alive(), "a commit was acknowledged without a quorum"
    finally:
        for safekeeper in cluster.safekeepers[:2]:
            safekeeper.process.start()
    answer.join(30)
    assert not answer.is_alive(), "the commit did not resume by itself"
    assert compute.query("select * from t") == [(1,)]
    end(compute)


def test_the_wal_of_a_new_database_is_compressed_and_the_pageserver_can_read_it(cluster: Cluster) -> None:
    compute = branch(cluster, "copies")
    compute.start()
    functions = "select md5(string_agg(p::text, '' order by oid)) from pg_proc p"
    with compute.connect() as session:
        ((before,),) = session.execute("select pg_current_wal_insert_lsn()::text").fetchall()
        session.execute("create database copy")
        share = (
            "select (pg_current_wal_insert_lsn() - %s::pg_lsn) / pg_database_size('copy'), current_setting('wal_compression')"
        )
        ((written, setting),) = session.execute(share, [before]).fetchall()
        assert written < 0.3 and setting == "off"
    end(compute)
    compute.start()
    with compute.connect(dbname="copy") as copy:
        assert copy.execute(functions).fetchall() == compute.query(functions)
    end(compute)
