"""How many round trips to the pageserver, one after the other, ordinary work pays on an empty cache; and how many pages."""

import contextlib
import os
import signal
import subprocess
import xml.etree.ElementTree as ET

import pytest
import yaml

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.ground.ids import TimelineId
from neon_services.local.services import http
from tests.harness.waiting import wait_until
from tests.integration.compute.support import branch
from tests.support.cluster import descendants, titled

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]

ROWS, PAGES = 800_000, 21_100
INDEX = ";".join(f"set enable_{kind} = off" for kind in ("seqscan", "bitmapscan", "sort", "hashjoin", "mergejoin"))
BITMAP = "set enable_seqscan = off; set enable_indexscan = off"
PARALLEL = "set max_parallel_workers_per_gather = 2; set parallel_setup_cost = 0"
SCAN, FIRST = "select count(pad) from t", "select count(pad) from (select pad from t {} limit {}) x"


def keys(count, of=ROWS):
    """An array, as applications pass one. Keys that are computed row by row are not read early."""
    return f"(select i from unnest(array(select 1 + abs(hashint4(g)) % {of} from generate_series(1, {count}) g)) i)"


def new_rows(first, last):
    return f"select g, md5(g::text)::uuid, abs(hashint4(g)) % {ROWS}, repeat('x', 150) from generate_series({first}, {last}) g"


LIST = f"{SCAN} where id = any (array(select i + 999 from {keys(200)} x))"
#: What is done before, what is counted, and the most round trips and pages.
CASES = {
    "sequential scan": ("", SCAN, 95, PAGES),
    "scan of a partly cached table": (f"{BITMAP}; {SCAN} where r between 1001 and 1500; reset all", SCAN, 120, PAGES),
    "parallel scan": (PARALLEL, SCAN, 110, 1.05 * PAGES),
    "index scan in heap order": (INDEX, f"{SCAN} where id <= {ROWS // 10}", 25, 3000),
    "parallel index scan": (f"{INDEX}; {PARALLEL}", f"{SCAN} where id <= {ROWS // 5}", 800, 1.5 * PAGES / 5),
    "backward": (INDEX, FIRST.format("order by id desc", ROWS // 10), 30, 3000),
    "1 row": (INDEX, FIRST.format("where r > 9000 order by r", 1), 4, 4),
    "50 scattered rows": (INDEX, FIRST.format("where r > 9000 order by r", 50), 6, 350),
    "500 scattered rows": (INDEX, FIRST.format("where r > 1000 order by r", 500), 10, 800),
    "index-only scan": (INDEX, f"select count(k) from (select k from t order by k limit {ROWS // 20}) x", 12, 400),
    "list of keys": (INDEX, LIST, 15, 450),
    "list of keys in a bitmap": (BITMAP, LIST, 15, 450),
    "nested loop": (INDEX, f"{SCAN} join {keys(200)} x on id = i", 30, 450),
    "insert": ("", f"insert into t {new_rows(ROWS + 1, ROWS + 200)} order by g", 30, 500),
    "TOAST": (INDEX, f"select sum(length(body || '')) from {keys(100, 3000)} x join docs on id = i", 130, 1500),
    "vacuum": ("", "vacuum (index_cleanup on) dirty", 60, 12_000),
}


def cache(compute):
    return read_cache_state(compute.pgdata / MAP_FILE)


@pytest.fixture(scope="module")
def loaded(cluster):
    compute = branch(cluster, "loader")
    compute.start()
    for statement in (
        "alter system set autovacuum = off",
        "alter system set jit = off",
        "alter system set max_parallel_workers_per_gather = 0",
        "select pg_reload_conf()",
        "create table t (id int primary key, k uuid unique, r int, pad text)",
        f"insert into t {new_rows(1, ROWS)}; create index on t (r)",
        "create table dirty as select id, pad from t; create index on dirty (id)",
        "create table docs (id int primary key, body text); alter table docs alter body set storage external",
        "insert into docs select g, repeat(md5(g::text), 640) from generate_series(1, 3000) g",
        "vacuum analyze",
        f"delete from dirty where id in {keys(500)}",
    ):
        compute.query(statement)
    ((lsn,),) = compute.query("select pg_current_wal_flush_lsn()::text")
    compute.kill_everything()
    compute.wipe()
    return compute.timeline, lsn


@pytest.fixture
def cold(cluster, loaded):
    def start(**settings):
        cluster.create_timeline(timeline := TimelineId.generate(), ancestor=loaded[0], lsn=loaded[1])
        compute = cluster.make_compute(f"c{str(timeline)[:8]}", timeline, **settings)
        stack.callback(compute.wipe)
        stack.callback(compute.kill_everything)
        compute.start()
        # The counters are the server's, and the first query of compute_ctl's monitoring misses catalog pages too.
        status = f"http://127.0.0.1:{compute.http_port}/status"
        wait_until(lambda: "connections" in http("GET", status)["figures"], "the answer to that query")
        os.kill(pid := compute.process.popen.pid, signal.SIGSTOP)
        wait_until(lambda: not titled(descendants(pid), b" SELECT"), "its queries to end")
        return compute

    with contextlib.ExitStack() as stack:
        yield start


def cost(compute, before, statement):
    """Round trips and pages."""
    with compute.connect() as session:
        session.execute(before)
        session.execute(f"explain {'table dirty' if statement.startswith('vacuum') else statement}")
        old = cache(compute)
        session.execute(statement)
        new = cache(compute)
    print(found := (new.round_trips - old.round_trips, new.fetched_pages - old.fetched_pages), statement[:90])
    return found


@pytest.mark.parametrize("case", CASES)
def test_few_round_trips(cold, case):
    before, statement, trips_max, pages_max = CASES[case]
    trips, pages = cost(cold(), before, statement)
    assert 0 < trips <= trips_max and pages <= pages_max


def test_the_switch(cold):
    assert cost(cold(), f"{INDEX}; set neon.prefetch = off", CASES["nested loop"][1])[0] > 200


def test_a_first_query_finds_its_catalogs(cold, cluster):
    compute = cold()
    for database, command, most in (("template1", "select 1 + 1.0", 8), ("postgres", "\\d t", 10)):
        before = cache(compute).round_trips
        subprocess.run([cluster.binary("psql"), "-Xc", command, f"{compute.connstr} dbname={database}"], check=True)
        assert cache(compute).round_trips - before <= most


def test_a_full_cache_keeps_its_working_set_and_adopts_a_new_one(cold):
    compute = cold(**{"neon.cache_limit": "32MB", "shared_buffers": "1MB"})
    hot, other = (f"{SCAN} where id between {first} and {first + 40_000}" for first in (1, 500_000))
    compute.query(hot)
    compute.query("select count(pad) from dirty")
    assert cache(compute).evicted_pages == 0 and cost(compute, "", hot)[1] < 50
    assert cache(compute).working_set_bytes == pytest.approx(165e6, rel=0.15)
    misses, (_, pages) = (
        cache(compute).misses,
        cost(compute, f"{INDEX}; set neon.prefetch = off", f"{SCAN} join {keys(3000)} x on id = i"),
    )
    assert pages <= 1.3 * (cache(compute).misses - misses)
    wait_until(lambda: cost(compute, "", other)[1] < 50, "the new working set to be cached")


def test_a_full_cache_takes_the_pages_that_stay_in_shared_buffers(cold):
    compute = cold(**{"neon.cache_limit": "32MB", "shared_buffers": "128MB", "neon.hot_pages_interval": "1s"})
    file = compute.pgdata / compute.query("select pg_relation_filepath('t')")[0][0].replace("base", "base.neon")
    scan, hot = "select count(pad) from dirty", f"{SCAN} where id <= 20000"
    for statement in (scan, hot, hot, hot, scan):
        compute.query(statement)
    wait_until(lambda: file.stat().st_blocks * 512 > 4e6, "the hot pages to be in the local cache")


def test_explain_counts_in_every_format(cold):
    compute = cold(shared_buffers="1MB")

    def explain(form):
        with compute.connect() as session:
            session.execute(PARALLEL)
            return [line for (line,) in session.execute(f"explain (analyze, filecache, prefetch, format {form}) {SCAN}")]

    ((first,),) = explain("json")
    assert first["File Cache Misses"] == pytest.approx(PAGES, rel=0.05)
    assert first["Prefetch Hits"] > 50 * first["Prefetch Misses"] and 0 < first["Round Trips"] < 200
    (second,) = yaml.safe_load(*explain("yaml"))
    assert second["File Cache Hits"] == pytest.approx(PAGES, rel=0.05)
    assert int(ET.fromstring(*explain("xml")).find("*/{*}File-Cache-Misses").text) < 300
    assert [line.partition("=")[0] for line in explain("text")[-2:]] == ["File cache: hits", "Prefetch: hits"]
