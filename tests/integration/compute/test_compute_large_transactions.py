"""Transactions that are larger than the cache: pages leave it with state that WAL does not have."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psycopg
import pytest

from tests.integration.compute.support import ROWS, built_with
from tests.integration.compute.support import make as make
from tests.support.cluster import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

TINY = {"neon.cache_limit": "8MB"}
FILLER = "repeat(md5(g::text), 28)"


def evict(compute, relation, session=None):
    """Until the cache has only the first page of a relation, which ``session`` sees. INSERT also empties shared buffers."""
    sql = f"select pg_relation_filepath('{relation}')"
    ((path,),) = session.execute(sql).fetchall() if session else compute.query(sql)
    file = compute.pgdata / path.replace("base", "base.neon")
    compute.query("create table if not exists pressure (id int, n int, filler text); checkpoint")

    def is_evicted():
        compute.query(f"insert into pressure {ROWS.format(5000)}")
        return file.stat().st_blocks * 512 <= 3 * 8192  # the file system's own blocks count

    wait_until(is_evicted, f"the eviction of {relation}", 180)


def side_files(compute):
    return list((compute.pgdata / "neon.transient").iterdir())


def waits_for(compute, event):
    return compute.query(f"select 1 from pg_stat_activity where wait_event ilike '{event}'")


def test_one_insert_with_toast_and_a_trigger(make):
    compute = make(**TINY)
    compute.query(
        "create table docs (id int primary key, body text, changed timestamptz);"
        "alter table docs alter body set storage external;"
        "create function touch() returns trigger language plpgsql as 'begin new.changed := now(); return new; end';"
        "create trigger touch before insert on docs for each row execute function touch()"
    )
    compute.query("insert into docs select g, repeat('x', 2500) from generate_series(1, 9000) g")
    assert compute.query("select count(changed), sum(length(body)) from docs") == [(9000, 9000 * 2500)]
    wait_until(lambda: not side_files(compute), "the removal of what the transaction needed")


def test_each_cursor_keeps_its_view_of_rows_with_combo_ids(make):
    """Every row has a command of its own, and is then locked, updated and deleted, also by subtransactions that roll back."""
    compute = make(**TINY)
    rows, views = 12_000, {}
    with compute.connect() as session, session.transaction():

        def step(statement, count, total):
            session.execute(statement)
            session.execute(f"declare c{len(views)} cursor for select count(*), coalesce(sum(n), 0) from t")
            views[f"c{len(views)}"] = [(count, total)]

        step("create table t (id int, n int, filler text)", 0, 0)
        step(f"do 'begin for g in 1..{rows} loop insert into t values (g, 0, {FILLER}); end loop; end'", rows, 0)
        step("select count(*) from (select from t where id % 2 = 0 for update) locked", rows, 0)
        step("update t set n = 1 where id % 3 = 0", rows, rows // 3)
        with session.transaction(force_rollback=True):
            session.execute("delete from t where id % 5 = 0")
        step("savepoint kept; delete from t where id % 4 = 0; release kept", rows * 3 // 4, rows // 4)
        step("update t set n = n + 1", rows * 3 // 4, rows)
        raw_ids = "select md5(string_agg(ctid::text || cmin, ' ' order by ctid)) from t"
        before = session.execute(raw_ids).fetchall()
        evict(compute, "t", session)
        assert session.execute(raw_ids).fetchall() == before
        assert {name: session.execute(f"fetch {name}").fetchall() for name in views} == views
        assert sum(file.stat().st_size for file in side_files(compute)) < 1 << 20


def test_rows_that_others_have_locked_keep_the_command_of_their_update(make):
    """Their xmax is a multixact."""
    compute = make(**TINY)
    compute.query(f"create table t as {ROWS.format(4000)}")
    with compute.connect() as locker, locker.transaction(), compute.connect() as session, session.transaction():
        locker.execute("select count(*) from (select from t for key share) locked")
        session.execute("update t set n = 1 where id % 2 = 0")
        session.execute("declare between_them cursor for select count(*), sum(n) from t")
        session.execute("update t set n = 2 where id % 2 = 1")
        evict(compute, "t")
        assert session.execute("fetch between_them").fetchall() == [(4000, 2000)]


def test_parallel_workers_and_a_prepared_transaction(make):
    compute = make(max_prepared_transactions="2", parallel_setup_cost="0", parallel_tuple_cost="0", **TINY)
    compute.query("create table t (id int, n int, filler text) with (parallel_workers = 2)")
    with compute.connect() as session:
        session.execute(f"begin; insert into t select id, 1, filler from ({ROWS.format(12_000)}) rows")
        session.execute("update t set n = 2 where id % 2 = 0; set local parallel_leader_participation = off")
        evict(compute, "t")
        assert "Workers Launched: 2" in str(session.execute("explain analyze select sum(n) from t").fetchall())
        assert session.execute("select sum(n) from t").fetchall() == [(18_000,)]
        session.execute("prepare transaction 'large'")
    wait_until(lambda: not side_files(compute), "the removal of what the session needed")
    evict(compute, "t")
    assert compute.query("select count(*) from t") == [(0,)]
    compute.query("commit prepared 'large'")
    assert compute.query("select count(*), sum(n) from t") == [(12_000, 18_000)]


def test_a_speculative_insertion_can_be_taken_back(make):
    compute = make(**TINY)
    compute.query(
        f"create table t as {ROWS.format(80)};"
        "create function gate(n int) returns int immutable language plpgsql as"
        " 'begin if n = 1 then perform pg_advisory_xact_lock(1); end if; return n; end';"
        "create index on t (gate(n)); create unique index on t (id)"
    )
    upsert = "insert into t values (0, 1, repeat('x', 900)) on conflict (id) do update set n = t.n + 10 returning n"
    with ThreadPoolExecutor(1) as thread, compute.connect() as other:
        other.execute("select pg_advisory_lock(1)")
        inserting = thread.submit(compute.query, upsert)
        wait_until(lambda: waits_for(compute, "advisory"), "the tuple to be in the table, and not in the unique index")
        other.execute("insert into t values (0, 2, '')")
        evict(compute, "t")
        other.execute("select pg_advisory_unlock(1)")
        assert inserting.result() == [(12,)]


def test_a_vacuum_follows_pages_that_split_behind_it(make):
    compute = make(enable_seqscan="off", enable_bitmapscan="off", **TINY)
    compute.query(
        "create table t as select generate_series(1, 60000) id; create index i on t (id) with (deduplicate_items = off)"
    )
    for statement in ("delete from t where id <= 30000", "vacuum t", "select txid_current()", "vacuum t"):
        compute.query(statement)  # the first pages of the index are free again
    compute.query("set enable_indexscan = off; delete from t where id > 50000 and id % 2 = 1")
    with ThreadPoolExecutor(1) as thread, compute.connect() as reader:
        reader.execute("begin; declare pin cursor for select id from t where id >= 40000; fetch pin")
        vacuuming = thread.submit(compute.query, "vacuum t")
        wait_until(lambda: waits_for(compute, "BufferPin"), "the vacuum to be in the middle of the index")
        compute.query("insert into t select generate_series(50002, 60000, 2)")
        evict(compute, "i")
        reader.execute("commit")
        vacuuming.result()
    assert compute.query("select count(*) from t where id > 50000 and id % 2 = 1") == [(0,)]
    compute.amcheck()


def test_an_index_that_was_built_by_sorting_does_not_stay(make):
    compute = make(enable_seqscan="off", **TINY)
    compute.query("create table t as select point(g, g) p from generate_series(1, 30000) g; create index i on t using gist (p)")
    evict(compute, "i")
    assert compute.query("select count(*) from t where p <@ box '((0, 0), (9000, 9000))'") == [(9000,)]


def test_more_tables_than_the_cache_has_room_for_first_pages_and_maps(make):
    compute = make(max_locks_per_transaction="256", **TINY)
    compute.query(
        "do $$ begin for i in 1..400 loop execute format('create table t%s (id int primary key, n int, filler char(900))', i);"
        f"execute format($sql$ insert into t%s {ROWS.format(20)} $sql$, i); end loop; end $$"
    )
    assert compute.query("select count(*) from t1 natural join t400") == [(20,)]


def test_a_damaged_file_ends_the_transaction_that_needs_it(make):
    compute = make(may_panic=True, **TINY)
    compute.query("create table t (id int, n int, filler text)")
    with compute.connect() as session:
        session.execute(f"begin; insert into t values (0); insert into t {ROWS.format(2000)}")
        evict(compute, "t")
        for file in side_files(compute):
            content = file.read_bytes()
            file.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        with pytest.raises(psycopg.Error, match="of the local cache is damaged"):
            session.execute("select count(*) from t")


PLANTED = {
    "no combo ids": ("HEAP_COMBOCID ? MARK_COMBO", "HEAP_COMBOCID ? 0", test_each_cursor_keeps_its_view_of_rows_with_combo_ids),
    "no multixacts": (
        "return !MultiXactIdPrecedes(",
        "return 0 && (",
        test_rows_that_others_have_locked_keep_the_command_of_their_update,
    ),
    "no tokens": ("? MARK_SPECULATIVE", "? 0", test_a_speculative_insertion_can_be_taken_back),
    "no cycle ids": ("(BTCycleId) state->cycle_id", "0", test_a_vacuum_follows_pages_that_split_behind_it),
}


@pytest.mark.long
@pytest.mark.parametrize("bug", PLANTED)
def test_each_kind_of_state_is_needed(make, cluster, bug):
    old, new, scenario = PLANTED[bug]
    libraries = built_with(cluster, [("cache/transient.c", old, new)])
    with pytest.raises((AssertionError, psycopg.InternalError), match=r"assert [\[{]|non-speculative tuple"):
        scenario(partial(make, libraries=libraries))
