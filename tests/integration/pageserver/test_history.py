"""A timeline's history on a real cluster: found by time, folded, forgotten, gone from the bucket; readers see the same."""

import os
import subprocess
import urllib.error
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import parse_lsn
from tests.support.cluster import Cluster, Compute, http, running_cluster, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]

L0_MAX = 3


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    base = Path(f"/tmp/neon-history-{os.getpid()}")
    with running_cluster(base) as running:
        conf = {
            "checkpoint_distance": 1 << 20,
            "compaction_period": "1s",
            "compaction_threshold": L0_MAX,
            "compaction_target_size": 4 << 20,
            "gc_period": "0s",
            "gc_horizon": 0,
            "pitr_interval": "0s",
            "lsn_lease_length": "4s",
        }
        http("PUT", f"{running.pageserver_api}/v1/tenant/config", {"tenant_id": str(running.tenant), **conf})
        yield running
    subprocess.run(["rm", "-rf", str(base)], check=True)


def call(cluster: Cluster, timeline: TimelineId, method: str, path: str, body: Any = None) -> Any:
    return http(method, f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/timeline/{timeline}/{path}", body)


def layers(cluster: Cluster, timeline: TimelineId) -> dict[str, int]:
    found = call(cluster, timeline, "GET", "layer")["historic_layers"]
    return {layer["layer_file_name"]: layer["layer_file_size"] for layer in found}


def branch(cluster: Cluster, name: str, ancestor: TimelineId, lsn: str | None = None) -> Compute:
    timeline = TimelineId.generate()
    cluster.create_timeline(timeline, ancestor=ancestor, lsn=lsn)
    compute = cluster.make_compute(name, timeline)
    compute.start()
    return compute


def end(compute: Compute) -> None:
    compute.kill_everything()
    compute.wipe()


def wait_for_ingest(cluster: Cluster, compute: Compute) -> None:
    flushed = parse_lsn(compute.query("select pg_current_wal_flush_lsn()")[0][0])
    wait_until(lambda: parse_lsn(cluster.timeline_detail(compute.timeline)["last_record_lsn"]) >= flushed, "the WAL", 60)


def collect_garbage(cluster: Cluster, compute: Compute) -> int:
    """The number of layers removed. It is 0 for one lease length after the timeline was loaded."""
    wait_for_ingest(cluster, compute)
    call(cluster, compute.timeline, "PUT", "checkpoint?compact=true")
    return call(cluster, compute.timeline, "PUT", "do_gc", {})["layers_removed"]


def test_a_branch_as_of_a_moment(cluster: Cluster) -> None:
    main = branch(cluster, "clock", cluster.timeline)
    main.query("create table events (n int)")
    moments: list[datetime] = []
    for n in range(5):
        main.query(f"insert into events values ({n})")
        moments += [row[0] for row in main.query("select clock_timestamp()")]
    flushed = main.query("select pg_current_wal_flush_lsn()")[0][0]
    wait_until(lambda: cluster.timeline_detail(main.timeline)["last_record_lsn"] >= flushed, "the WAL to arrive", 30)
    asked = moments[2].isoformat().replace("+", "%2B")
    found = call(cluster, main.timeline, "GET", f"get_lsn_by_timestamp?timestamp={asked}")
    assert found["kind"] == "present"
    committed = datetime.fromisoformat(call(cluster, main.timeline, "GET", f"get_timestamp_of_lsn?lsn={found['lsn']}"))
    assert moments[1] < committed <= moments[2]
    body = {
        "new_timeline_id": str(TimelineId.generate()),
        "ancestor_timeline_id": str(main.timeline),
        "ancestor_start_timestamp": moments[2].isoformat(),
    }
    made = http("POST", f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/timeline", body)
    assert made["ancestor_lsn"] == found["lsn"]
    past = branch(cluster, "past", main.timeline, found["lsn"])
    assert past.query("select n from events order by n") == [(0,), (1,), (2,)]
    end(past)
    end(main)


@pytest.mark.long
def test_history_is_folded_and_forgotten(cluster: Cluster) -> None:
    main = branch(cluster, "busy", cluster.timeline)
    main.query("create table numbers (id int primary key, value int, filler text)")
    main.query("insert into numbers select g, 0, repeat('x', 200) from generate_series(1, 20000) g")
    main.query("create table dropped as select g, repeat('y', 500) from generate_series(1, 40000) g")
    kept: dict[int, Compute] = {}
    for value in range(1, 7):
        main.query(f"update numbers set value = value + {value}")
        main.query("vacuum numbers")
        if value in (2, 4):
            wait_for_ingest(cluster, main)  # no control plane tells the pageserver what is committed
            kept[value] = branch(cluster, f"kept{value}", main.timeline)

    def folded() -> bool:
        names = layers(cluster, main.timeline)
        return sum(name.startswith("0" * 36 + "-" + "F" * 36 + "__") and "-" in name[75:] for name in names) < L0_MAX

    call(cluster, main.timeline, "PUT", "checkpoint")
    wait_until(folded, "housekeeping to merge what was written", 120)
    before = cluster.timeline_detail(main.timeline)["last_record_lsn"]
    main.query("drop table dropped")
    wait_until(lambda: collect_garbage(cluster, main) > 0, "history to be forgotten", 30)

    with pytest.raises(urllib.error.HTTPError, match="less than latest GC cutoff"):
        cluster.create_timeline(TimelineId.generate(), ancestor=main.timeline, lsn=before)
    main.query("checkpoint")
    end(main)
    main.start()
    total = sum(range(1, 7))
    assert main.query("select count(*), min(value), max(value) from numbers") == [(20000, total, total)]
    for value, compute in kept.items():
        end(compute)
        compute.start()
        total = sum(range(1, value + 1))
        assert compute.query("select count(*), min(value), max(value) from numbers") == [(20000, total, total)]
        assert compute.query("select count(*) from dropped") == [(40000,)]
        end(compute)
    end(main)

    call(cluster, main.timeline, "PUT", "checkpoint?wait_until_uploaded=true")
    bucket = next(cluster.base.rglob(f"timelines/{main.timeline}/index_part.json-*")).parent

    def objects() -> set[str]:
        return {path.name[:-9] for path in bucket.iterdir() if not path.name.startswith("index_part")}

    wait_until(lambda: objects() == set(layers(cluster, main.timeline)), "the bucket to hold just the layers", 30)


@pytest.mark.long
def test_a_dropped_table_leaves_the_layers(cluster: Cluster) -> None:
    """No branch keeps the table, and its bytes cannot be compressed: small layers prove that it is gone."""
    main, rows, row_bytes = branch(cluster, "shrinking", cluster.timeline), 40_000, 1024
    noise = f"select string_agg(sha512((g || ':' || n)::bytea), '') from generate_series(1, {row_bytes // 64}) n"
    main.query(f"create table dropped as select ({noise}) from generate_series(1, {rows}) g")

    def size_after_collection() -> int:
        collect_garbage(cluster, main)
        return sum(layers(cluster, main.timeline).values())

    assert size_after_collection() > rows * row_bytes
    main.query("drop table dropped")
    wait_until(lambda: size_after_collection() < rows * row_bytes // 2, "the dropped table to leave the layers", 60)
    end(main)


def test_wal_leaves_the_bucket_when_neither_history_nor_slots_need_it(cluster: Cluster) -> None:
    main = branch(cluster, "writer", cluster.timeline)
    bucket = cluster.base / "remote-wal" / str(cluster.tenant) / str(main.timeline)

    def write() -> None:
        main.query("select pg_logical_emit_message(false, 'fill', repeat('x', 40 << 20))")
        main.query("checkpoint")

    def oldest_is(file: str) -> bool:
        call(cluster, main.timeline, "PUT", "checkpoint?wait_until_uploaded=true")
        call(cluster, main.timeline, "PUT", "do_gc", {})
        return min((path.name for path in bucket.iterdir() if len(path.name) == 24), default=None) == file

    write()
    main.query("select pg_create_physical_replication_slot('reader', true)")
    needed = main.query("select pg_walfile_name(restart_lsn) from pg_replication_slots where slot_name = 'reader'")[0][0]
    write()
    wait_until(lambda: oldest_is(needed), "WAL to leave the bucket up to what the slot needs", 60)
    main.query("select pg_drop_replication_slot('reader')")
    write()
    end(main)
    main.start()
    assert main.query("select count(*) from pg_replication_slots where slot_name = 'reader'") == [(0,)]
    wait_until(lambda: not oldest_is(needed), "the slot's WAL to leave the bucket", 60)
    end(main)
