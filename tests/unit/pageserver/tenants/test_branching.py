"""Where a branch may begin, and what keeps its ancestor."""

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from neon_services.ground.errors import NeonError
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.compaction.compact_and_gc import forget_history
from neon_services.pageserver.layers.values import IMAGE, WAL
from tests.unit.pageserver.engine_fixtures import INITDB_LSN, Engine, deletion_done, new_shard, write


async def test_branch_rules(tmp_path: Path):
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    main, one, two = (TimelineId.generate() for _ in range(3))
    timeline = await tenant.create_timeline(main, pg_version=15)
    write(timeline, 2000, (0, WAL, b"+a"))
    tip = await tenant.create_timeline(one, pg_version=15, ancestor=main)
    assert (tip.ancestor_lsn, tip.prev_record_lsn, tip.last_record_lsn) == (2000, INITDB_LSN + 8, 2000)
    assert await tip.get(0, 0, 2000) == b"initdb+a", "the ancestor's in-memory data is readable"
    with pytest.raises(ApiError, match="less than latest GC cutoff") as refused:
        await tenant.create_timeline(two, pg_version=15, ancestor=main, start_lsn=INITDB_LSN - 100)
    assert refused.value.status == 406
    write(tip, 3000, (0, WAL, b"+b"))
    with pytest.raises(ApiError, match="less than timeline ancestor lsn 0/7D0") as refused:
        await tenant.create_timeline(two, pg_version=15, ancestor=one, start_lsn=1992)
    assert refused.value.status == 406
    with pytest.raises(ApiError, match="child timelines") as refused:
        await tenant.delete_timeline(main)
    assert refused.value.status == 412
    with pytest.raises(ApiError, match="was not found"):
        await tenant.create_timeline(two, pg_version=15, ancestor=TimelineId.generate())
    await engine.crash()


async def test_a_branch_from_a_leased_lsn_below_the_cutoff_is_readable(tmp_path: Path):
    conf = {"gc_horizon": 0, "pitr_interval": "0s", "lsn_lease_length": "0s"}
    engine, shard, main = Engine(tmp_path, node_conf=conf), new_shard(), TimelineId.generate()
    tenant = await engine.attach(shard)
    timeline = await tenant.create_timeline(main, pg_version=15)
    for lsn in (1016, 1048, 1096):
        write(timeline, lsn, (2, IMAGE, b"%d" % lsn))
        await timeline.freeze_and_flush()
    assert timeline.retention.grant_lease(Lsn(1016), now_ms=time.time_ns() // 1_000_000, length_ms=60_000)
    await forget_history(timeline)
    assert timeline.retention.cutoff_lsn == 1096
    branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main, start_lsn=Lsn(1016))
    assert await branch.get(0, 2, Lsn(1016)) == b"1016"
    await engine.crash()


async def test_a_branch_from_now_has_all_that_was_received(tmp_path: Path):
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    main, now, earlier = (TimelineId.generate() for _ in range(3))
    timeline = await tenant.create_timeline(main, pg_version=15)
    write(timeline, 2000, (0, WAL, b"+ingested"))

    async def ingest_latest(timeout_s: float) -> None:
        await asyncio.sleep(0)
        write(timeline, 3000, (0, WAL, b"+received"))

    timeline.wal_source = SimpleNamespace(lsn_is_awaited=lambda: None, ingest_latest=ingest_latest)
    branch = await tenant.create_timeline(earlier, pg_version=15, ancestor=main, start_lsn=2000)
    assert (branch.ancestor_lsn, timeline.last_record_lsn) == (2000, 2000)
    branch = await tenant.create_timeline(now, pg_version=15, ancestor=main)
    assert (branch.ancestor_lsn, branch.prev_record_lsn, timeline.last_record_lsn) == (3000, 2000, 3000)
    assert await branch.get(0, 0, 3000) == b"initdb+ingested+received"
    await engine.crash()


async def test_a_branch_from_now_waits_for_what_is_committed_and_not_received(tmp_path: Path):
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    main, branch = TimelineId.generate(), TimelineId.generate()
    timeline = await tenant.create_timeline(main, pg_version=15)
    wanted = asyncio.Event()
    timeline.on_wal_wanted = wanted.set  # there is no safekeeper yet
    creation = asyncio.create_task(tenant.create_timeline(branch, pg_version=15, ancestor=main, committed_lsn=3000))
    await wanted.wait()
    write(timeline, 2000, (0, WAL, b"+committed"))
    timeline.wal_taken_in(3000)  # the rest is the beginning of a record
    assert (await creation).ancestor_lsn == 2000
    await engine.crash()


@pytest.mark.parametrize("succeeds", [True, False])
async def test_an_ancestor_is_not_deleted_while_it_is_branched(tmp_path: Path, succeeds: bool):
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    main, child = TimelineId.generate(), TimelineId.generate()
    timeline = await tenant.create_timeline(main, pg_version=15)
    begun, go_on = asyncio.Event(), asyncio.Event()

    async def ingest_latest(timeout_s: float) -> None:
        begun.set()
        await go_on.wait()
        if not succeeds:
            raise NeonError("no")

    timeline.wal_source = SimpleNamespace(lsn_is_awaited=lambda: None, ingest_latest=ingest_latest)
    creation = asyncio.create_task(tenant.create_timeline(child, pg_version=15, ancestor=main))
    await begun.wait()
    with pytest.raises(ApiError, match=rf"child timelines {child} \(being created\)") as refused:
        await tenant.delete_timeline(main)
    assert refused.value.status == 412 and timeline.state == "Active"
    go_on.set()
    if succeeds:
        await creation
        with pytest.raises(ApiError, match=f"child timelines {child}$"):
            await tenant.delete_timeline(main)
        await tenant.delete_timeline(child)
        await deletion_done(tenant, child)
    else:
        with pytest.raises(NeonError, match="no"):
            await creation
    await tenant.delete_timeline(main)
    await deletion_done(tenant, main)
    assert not tenant.timelines
    await engine.crash()
