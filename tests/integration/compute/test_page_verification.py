"""A compute finds the bugs that are planted in its pageserver, and nothing in a correct one."""

import re
import subprocess

import psycopg
import pytest

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.ground.ids import TimelineId
from tests.harness import seeds
from tests.support.cluster import REPOSITORY, wait_until
from tests.support.planted import BROKEN_HOT_CHAIN, WRONG_SUFFIX, planted

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.own_cluster]

INGEST = "neon_services/pageserver/ingest/"
INDEXES = """create extension bloom;
create index on t (id); create index on t using hash (id); create index on t using spgist (filler);
create index on t using gist (point(id, n)); create index on t using gin ((array[id]));
create index on t using brin (id); create index on t using bloom (id);
"""
PUT = "    _put_page_rows(tip, batch, refs, _PageRows(*rows))"


def dropping(operation):
    """A kind of heap record, of users' tables."""
    kept = f"(refs['rel'] < 16384) | (refs['rmid'] != 10) | (batch.records['info'][refs['rec']] & 0xF0 != {operation})"
    return f"{INGEST}blocks.py", PUT, f"    refs, *rows = _only({kept}, refs, *rows)\n{PUT}"


BUGS = {
    "ingest drops deletes": (dropping(0x10), "delete from t where id % 9 = 0", "byte"),
    "ingest drops the first record of a page": (dropping(0x80), "select", "broken history"),
    "ingest truncates a block too many": (
        (f"{INGEST}records.py", "MAIN_FORK), cut.blocks, lsn)", "MAIN_FORK), cut.blocks - 1, lsn)"),
        "delete from t where id > 500; vacuum t",
        "beyond the end",
    ),
    "inline redo copies the wrong suffix": (WRONG_SUFFIX, "update t set n = 1 where id % 9 = 0", "byte"),
    "inline redo breaks HOT chains": (BROKEN_HOT_CHAIN, "update t set n = 1 where id % 9 = 0", "byte"),
}


@pytest.fixture
def start(cluster):
    original = dict(cluster.pageserver.environment)

    def start(bug=None):
        timeline = TimelineId.generate()
        cluster.pageserver.kill()
        cluster.pageserver.environment = original | (planted(cluster.base / str(timeline), *bug) if bug else {})
        cluster.pageserver.start()
        cluster.wait_services()
        cluster.create_timeline(timeline, ancestor=cluster.timeline)
        settings = {"neon.verify_interval": "1ms", "neon.cache_limit": "16MB", "shared_buffers": "8MB", "autovacuum": "off"}
        compute = cluster.make_compute(f"c{str(timeline)[:8]}", timeline, **settings)
        compute.start()
        compute.query("create table t (id int, n int, filler text) with (fillfactor = 50)")
        compute.query("insert into t select g, 0, md5(g::text) from generate_series(1, 1000) g")
        return compute

    yield start
    cluster.kill_computes()
    cluster.pageserver.environment = original


def cache(compute):
    return read_cache_state(compute.pgdata / MAP_FILE)


def run(compute, script):
    with compute.connect() as session:
        for statement in script.split(";"):
            session.execute(statement)


def difference(compute):
    """An idle compute compares nothing."""
    write = "select pg_logical_emit_message(true, 'test', '')"
    return wait_until(lambda: compute.query(write) and cache(compute).difference, "a difference", 180, interval=0.5)


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
def test_a_planted_bug_is_named(start, name):
    bug, script, detail = BUGS[name]
    run(compute := start(bug), script)
    ((path,),) = compute.query("select pg_relation_filepath('t')")
    assert re.fullmatch(rf"block \d+ of relation {path.replace('base', '1663')} differs .* LSN 0/\w+", difference(compute))
    wait_until(lambda: re.search(f"DETAIL: +Pageserver .*{detail}", compute.process.log.read_text()), "the log's detail")


@pytest.mark.long
def test_a_difference_stops_eviction_until_the_operator_turns_the_comparison_off(start):
    bug, script, _ = BUGS["ingest drops deletes"]
    run(compute := start(bug), script)
    difference(compute)
    large = "create table large as select repeat(md5(g::text), 28) from generate_series(1, 30000) g"
    with pytest.raises(psycopg.errors.DiskFull, match="Eviction has stopped"):
        compute.query(large)
    assert cache(compute).evicted_pages == 0 and compute.query("select count(*) from t") == [(889,)]
    run(compute, "alter system set neon.verify_interval = 0; select pg_reload_conf()")
    wait_until(lambda: not cache(compute).difference, "the end of the alarm")
    compute.query(large)
    assert cache(compute).evicted_pages > 0


def test_what_postgres_changes_without_wal_is_no_difference(start):
    run(
        compute := start(),
        f"""
        create table combo (id serial);
        begin; insert into combo default values; savepoint s; delete from combo; rollback to s; commit;
        vacuum freeze combo; select from combo for update;
        create unlogged table unlogged as table t; {INDEXES}
        update t set id = -id where id % 3 = 0; vacuum t; delete from t where id % 5 = 0; select from t where id between 5 and 9
        """,
    )
    goal = cache(compute).verified_pages + 500  # more than it has changed

    def is_over():
        compute.query("select pg_logical_emit_message(true, 'test', '')")
        return cache(compute).difference or cache(compute).verified_pages > goal

    wait_until(is_over, "a sweep of all buffers", 300, interval=0.5)
    assert not cache(compute).difference


def test_no_page_makes_the_comparison_fail(start, cluster):
    headers = subprocess.check_output([cluster.binary("pg_config"), "--includedir-server"], text=True).strip()
    library, options = (
        cluster.base / "fuzz.so",
        ["-shared", "-fPIC", "-O1", "-D_GNU_SOURCE", "-Ipostgres_ext/neon", f"-I{headers}"],
    )
    subprocess.run(["cc", *options, "-o", library, "tests/fuzz/page_mask_fuzz.c"], cwd=REPOSITORY, check=True)
    run(compute := start(), f"{INDEXES} create extension pageinspect")
    compute.query(f"create function fuzz_masks(bytea, int, int) returns int as '{library}' language c strict")
    differing = compute.query(f"""
        select sum(fuzz_masks(get_raw_page(relname, block), block, {seeds.current()}))
        from pg_class, generate_series(0, 2) block where relname ~ '^t(_|$)' group by relname""")
    assert len(differing) == 8 and min(differing) > (1000,)
