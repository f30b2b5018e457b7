"""A database that is larger than the compute's cache."""

import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psycopg
import pytest

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.ground.lsn import parse_lsn
from tests.integration.compute.support import LIMIT_MB, ROWS, built_with
from tests.integration.compute.support import make as make
from tests.support.cluster import wait_until
from tests.support.io_methods import each_io_method

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.quick]


def cache(compute):
    return read_cache_state(compute.pgdata / MAP_FILE)


def megabytes(compute):
    """What the relation files take, as the file system says."""
    total = 0
    for path in (compute.pgdata / "base.neon").glob("*/[0-9]*"):
        try:
            total += path.stat().st_blocks * 512
        except FileNotFoundError:
            continue
    return total / (1 << 20)


@each_io_method
def test_a_database_of_five_times_the_cache(make, io_settings):
    compute = make(shared_buffers="4MB", **io_settings)
    sizes, loaded = [], threading.Event()

    def watch():
        while not loaded.wait(0.05):
            sizes.append(megabytes(compute))

    watcher = threading.Thread(target=watch)
    watcher.start()
    try:
        compute.pgbench("-i", "-q", "-s", "6")  # one COPY, in one transaction with other statements; then VACUUM and indexes
        assert compute.query("select pg_database_size('postgres')")[0][0] > 5 * (LIMIT_MB << 20)
        compute.pgbench("-n", "-c", "4", "-t", "400")
        compute.query("vacuum")
    finally:
        loaded.set()
        watcher.join()
    assert max(sizes) < 1.25 * LIMIT_MB + 4, "only the shared buffers may come on top"
    sums = "select (select sum(abalance) from pgbench_accounts), (select sum(bbalance) from pgbench_branches)"
    sums += ", sum(delta), count(*)"
    (found,) = compute.query(f"{sums} from pgbench_history")
    assert found == (found[0], found[0], found[0], 1600)
    compute.amcheck()
    compute.kill_everything()
    compute.start()
    assert compute.query(f"{sums} from pgbench_history") == [found]


def test_a_cursor_does_not_see_a_later_statement_of_its_transaction(make):
    """WAL has no command ids. The first half of the table has one to a page, and the other half two."""
    compute = make()
    with compute.connect() as session, session.transaction():
        session.execute("create table t (id int, n int, filler text)")
        session.execute("declare empty cursor for select count(*) from t")
        session.execute(f"insert into t {ROWS.format(30_000)}")
        session.execute("declare before cursor for select count(*), sum(n) from t")
        session.execute("update t set n = 1 where id % 100 = 0")
        session.execute(f"create table pressure as {ROWS.format(30_000)}")
        assert cache(compute).evicted_pages > 3000
        assert session.execute("fetch empty").fetchall() == [(0,)]
        assert session.execute("fetch before").fetchall() == [(30_000, 0)]
        assert session.execute("select count(*), sum(n) from t").fetchall() == [(30_000, 300)]


def test_an_update_does_not_meet_its_own_rows_again_in_any_session(make):
    """Postgres skips the caller's place in its process array, which it searches only once a later transaction has ended."""
    compute = make()
    with compute.connect() as one, compute.connect() as other:
        for number, (session, bystander) in enumerate(((one, other), (other, one))):
            session.execute(f"create table t{number} as {ROWS.format(15_000)}; create index on t{number} (id)")
            session.execute("set enable_seqscan = off; set enable_bitmapscan = off")
            with session.transaction():
                session.execute("create temp table first_command () on commit drop")
                session.execute(f"declare before cursor for select count(*), sum(n) from t{number}")
                bystander.execute("select txid_current()")
                changed = session.execute(f"update t{number} set id = id + 15000, n = n + 1 where id between 1 and 30000")
                assert changed.rowcount == 15_000
                assert session.execute("fetch before").fetchall() == [(15_000, 0)]


def test_pages_that_were_read_ahead_before_a_change_are_not_used_after_its_eviction(make):
    compute = make()
    compute.query(f"create table t with (fillfactor = 50) as {ROWS.format(8000)}")
    file = compute.pgdata / compute.query("select pg_relation_filepath('t')")[0][0].replace("base", "base.neon")

    def evicted_under_pressure():
        compute.query(f"drop table if exists pressure; create table pressure as {ROWS.format(40_000)}")
        return file.stat().st_blocks * 512 < 16 * 8192  # block 0 stays, and the file system's own blocks count

    wait_until(evicted_under_pressure, "the eviction of t")
    with compute.connect() as reader:
        reader.execute("set max_parallel_workers_per_gather = 0; set synchronize_seqscans = off")
        reader.execute("select count(*) from (select * from t limit 2500) begun")  # leaves the next pages in its ring
        compute.query("update t set n = 1")
        wait_until(evicted_under_pressure, "the eviction of t")
        assert reader.execute("select count(*), sum(n) from t").fetchall() == [(8000, 8000)]


def test_a_page_with_an_lsn_after_the_horizon_stays(make):
    """An imported cluster can have such a page. The pageserver would return an older one in its place."""
    compute = make()
    compute.query(f"create table t as {ROWS.format(800)}")
    compute.query("checkpoint")
    file = compute.pgdata / compute.query("select pg_relation_filepath('t')")[0][0].replace("base", "base.neon")
    with file.open("r+b") as pages:
        pages.seek(50 * 8192)
        pages.write(b"\0\0\0\x7f")
    before = file.read_bytes()
    compute.query(f"create table pressure as {ROWS.format(30_000)}")
    wait_until(lambda: "is not evicted: it has LSN 7F000000/" in compute.process.log.read_text(), "the warning")
    assert file.read_bytes() == before


def read_while_it_is_evicted(make):
    """With ``SLOW_READ``."""
    compute = make()
    compute.query(f"create table t as {ROWS.format(2000)}; create table other as {ROWS.format(2000)}")
    compute.query("select count(*) from t, (select count(*) from other) o")  # sets the hint bits, and empties shared buffers
    compute.query("checkpoint; select count(*) from other")
    with ThreadPoolExecutor(1) as thread:
        reading = thread.submit(compute.query, "set application_name = slow; select 1 / (count(*) = 2000)::int from t")
        wait_until(lambda: compute.query("select 1 from pg_stat_activity where application_name = 'slow'"), "the reader")
        compute.query(f"create table pressure as {ROWS.format(40_000)}")
        (compute.pgdata / "go").touch()
        reading.result()


SLOW_READ = (
    "cache/hydrate.c",
    "\tmd_read(reln, fork, block, buffers, present);",
    """extern char *application_name;
    while (block == 1 && NeonRelNumber(NeonRelFileOf(reln)) > 16383 && !strcmp(application_name, "slow") && access("go", F_OK))
        pg_usleep(10000);
    md_read(reln, fork, block, buffers, present);""",
)
PLANTED = {
    "no command ids": (
        [("cache/transient.c", "return found;", "return false;")],
        test_a_cursor_does_not_see_a_later_statement_of_its_transaction,
    ),
    "no stamp in the ring": (
        [("cache/block_map.h", "&neon_chunk_at(entry->db, entry->rel, block)->stamp, __ATOMIC", "&(uint32) {0}, __ATOMIC")],
        test_pages_that_were_read_ahead_before_a_change_are_not_used_after_its_eviction,
    ),
    "no stamp after a read": (
        [SLOW_READ, ("cache/hydrate.c", "== stamp ? present : 0;", "== stamp ? present : present;")],
        read_while_it_is_evicted,
    ),
}


@pytest.mark.long
@each_io_method
def test_a_read_that_eviction_overtakes_is_repeated(make, cluster, io_settings):
    read_while_it_is_evicted(partial(make, libraries=built_with(cluster, [SLOW_READ]), **io_settings))


@pytest.mark.long
@pytest.mark.parametrize("bug", PLANTED)
def test_each_guard_is_needed(make, cluster, bug):
    changes, scenario = PLANTED[bug]
    libraries = built_with(cluster, changes)
    with pytest.raises((AssertionError, psycopg.errors.DivisionByZero), match=r"assert \[\(|division by zero"):
        scenario(partial(make, libraries=libraries))


def test_indexes_that_are_logged_at_the_end_and_unlogged_tables_stay(make):
    compute = make(maintenance_work_mem="1MB")
    compute.query("create unlogged table u as select g, point(g, g) as p from generate_series(1, 20000) g")
    compute.query("create index on u using gist (p)")
    columns = "g, array[g, g % 97] as a, point(g, g) as p, repeat('x', 900)"
    compute.query(f"create table t as select {columns} from generate_series(1, 30000) g")
    for kind in ("gin (a)", "gist (p) with (buffering = on)", "spgist (p)", "hash (g)", "brin (g)"):
        compute.query(f"create index on t using {kind}")
    compute.query(f"create table pressure as {ROWS.format(30_000)}")
    within = "p <@ box '((0, 0), (9000, 9000))'"
    with compute.connect() as session:
        session.execute("set enable_seqscan = off")
        for table, condition, count in (
            ("t", "a @> '{0}'", 309),
            ("t", within, 9000),
            ("t", "g = 29999", 1),
            ("u", within, 9000),
        ):
            assert session.execute(f"select count(*) from {table} where {condition}").fetchone() == (count,)


def test_a_truncated_table_does_not_get_its_old_pages_back(make):
    compute = make()
    compute.query(f"create table t as {ROWS.format(24_000)}")
    compute.query("delete from t where id > 800")
    compute.query("vacuum t")
    compute.query(f"insert into t select id, 1, filler from ({ROWS.format(24_000)}) more")
    assert compute.query("select count(*), sum(n) from t") == [(24_800, 24_000)]


@pytest.mark.parametrize("bound", ["limit", "disk"])
def test_what_cannot_fit_is_an_error(make, bound):
    compute = make() if bound == "limit" else make(disk_mb=200, **{"neon.cache_limit": "0"})
    rows = 30_000 if bound == "limit" else 250_000
    with pytest.raises(psycopg.errors.DiskFull, match="nothing in it can be evicted"):
        compute.query(f"create unlogged table u as {ROWS.format(rows)}")
    if bound == "disk":
        with pytest.raises(psycopg.errors.DiskFull):
            compute.query(f"set work_mem = '1MB'; select count(*) from ({ROWS.format(rows)} order by filler) sorted")
    compute.query(f"create table t as {ROWS.format(rows)}")
    assert compute.query("select count(*) from t") == [(rows,)]


def test_the_history_at_the_horizon_is_leased(make, cluster):
    short = {"tenant_id": str(cluster.tenant), "pitr_interval": "0s", "lsn_lease_length": "15s"}
    cluster.ask_pageserver("PUT", "/v1/tenant/config", short)
    compute = make()
    compute.query(f"create table t as {ROWS.format(24_000)}")
    compute.query(f"update t set n = 1 where id > 23000; create table later as {ROWS.format(100)}")
    flushed = parse_lsn(compute.query("select pg_current_wal_flush_lsn()::text")[0][0])
    wait_until(lambda: parse_lsn(cluster.timeline_detail(compute.timeline)["last_record_lsn"]) >= flushed, "ingest")
    path = f"/v1/tenant/{cluster.tenant}/timeline/{compute.timeline}"
    cluster.ask_pageserver("PUT", f"{path}/checkpoint?compact=true&force_image_layer_creation=true")

    def collected():
        compute.query("insert into later default values")  # the horizon may have reached the end of the WAL
        cluster.ask_pageserver("PUT", f"{path}/checkpoint")  # and the cutoff stays within what is flushed
        cluster.ask_pageserver("PUT", f"{path}/do_gc", {"gc_horizon": 0})
        return parse_lsn(cluster.timeline_detail(compute.timeline)["applied_gc_cutoff_lsn"]) > cache(compute).horizon

    wait_until(collected, "garbage collection, which waits until all leases are known")
    assert compute.query("select count(*), sum(n) from t") == [(24_000, 1000)]
