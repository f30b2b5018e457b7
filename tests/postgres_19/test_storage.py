"""What is new in the WAL of Postgres 19 is there again on a compute that starts with an empty disk."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.cluster import Cluster, Compute, wait_until
from tests.support.shared_clusters import cluster, shared_storage  # noqa: F401 - fixtures

pytestmark = [pytest.mark.cluster, pytest.mark.postgres, pytest.mark.long]


@pytest.fixture(scope="module")
def compute(cluster: Cluster) -> Compute:  # noqa: F811
    made = cluster.make_compute("compute1")
    made.start()
    made.query("create extension pg_visibility; create extension amcheck")
    return made


def lose(compute: Compute) -> None:
    compute.query("select pg_current_xact_id()")  # its commit waits for all WAL before it
    compute.kill_everything()
    compute.wipe()
    compute.start()


def test_pages_that_a_scan_or_a_copy_has_marked_stay_all_visible(compute: Compute) -> None:
    compute.query("create table scanned with (autovacuum_enabled = false) as select generate_series(1, 50000) id")
    compute.query("select count(*) from scanned")
    with compute.connect() as session, session.transaction():
        session.execute("create table frozen (id int) with (autovacuum_enabled = false)")
        with session.cursor().copy("copy frozen from stdin (freeze)") as copy:
            copy.write("1\n" * 50000)
    summary = """select pg_visibility_map_summary(t)::text, (select count(*) from pg_visibility(t) where pd_all_visible),
        (select count(*) from pg_check_visible(t)) from unnest(array['scanned', 'frozen']::regclass[]) t"""
    before = compute.query(summary)
    assert all(marked > 200 and not wrong for _, marked, wrong in before)
    lose(compute)
    assert compute.query(summary) == before


def test_a_slot_turns_logical_decoding_on_until_it_is_dropped(compute: Compute) -> None:
    levels = "select current_setting('wal_level'), current_setting('effective_wal_level')"
    compute.query("create table decoded (id int)")
    compute.query("select pg_create_logical_replication_slot('reader', 'test_decoding')")
    compute.query("insert into decoded values (1)")
    lose(compute)
    assert compute.query(levels) == [("replica", "logical")]
    compute.query("insert into decoded values (2)")
    changes = compute.query(
        "select right(data, 1) from pg_logical_slot_get_changes('reader', null, null) where data ~ 'INSERT'"
    )
    assert changes == [("1",), ("2",)]
    compute.query("select pg_drop_replication_slot('reader')")
    wait_until(lambda: compute.query(levels) == [("replica", "replica")], "the end of logical decoding")
    lose(compute)
    assert compute.query(levels) == [("replica", "replica")]


def test_a_concurrent_repack_keeps_the_changes_that_came_meanwhile(compute: Compute) -> None:
    compute.query("create table busy (id int primary key, n int); insert into busy select generate_series(1, 50000), 0")
    repacked = threading.Event()

    def update() -> int:
        with compute.connect() as session:
            for count in range(1, 200_000):
                session.execute("update busy set n = n + 1 where id = %s", (count % 50000 + 1,))
                if repacked.is_set():
                    break
        return count

    with ThreadPoolExecutor() as threads:
        updating = threads.submit(update)
        try:
            wait_until(lambda: compute.query("select sum(n) > 0 from busy") == [(True,)], "the first update")
            compute.query("repack (concurrently) busy")
        finally:
            repacked.set()
    lose(compute)
    assert compute.query("select count(*), sum(n) from busy") == [(50000, updating.result())]
    compute.query("select bt_index_check('busy_pkey', true)")
    assert compute.query("select slot_name from pg_replication_slots where slot_name !~ '^wal_proposer_'") == []
