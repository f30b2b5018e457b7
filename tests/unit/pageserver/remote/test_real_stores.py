"""The page store on an S3 mock with latency that refuses or stalls deletions, or limits the writes to a key."""

import asyncio
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.remote_layout import timeline_prefix
from neon_services.pageserver.layers.remote_writes import RemoteWrites
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.maintenance import abandoned_uploads, scrubber
from neon_services.pageserver.maintenance.repair import at_once
from neon_services.pageserver.maintenance.scrubber import Position, Scrubber
from neon_services.pageserver.remote import upload_queue
from neon_services.pageserver.remote.upload_queue import UploadQueue
from tests.harness.s3_store import Upload, slow_bucket
from tests.harness.waiting import eventually
from tests.unit.pageserver.engine_fixtures import Engine, deletion_done
from tests.unit.pageserver.maintenance.support import some_timeline
from tests.unit.pageserver.remote.support import OWNER, as_written, index_of


@pytest.mark.parametrize("fault", ["denied", "stalled"])
async def test_uploads_go_on_while_nothing_can_be_deleted(tmp_path: Path, fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upload_queue, "_DELETION_PATIENCE_S", 0.01, raising=False)
    monkeypatch.setattr(upload_queue, "_BACKOFF_MAX_S", 0.1)
    async with slow_bucket() as (store, storage):
        setattr(store, fault, {"DeleteObjects"})
        uploaded: list[int] = []
        queue = UploadQueue(
            storage, OWNER, lambda index, _: uploaded.append(index.disk_consistent_lsn), RemoteWrites(), check=as_written
        )
        queue.start()
        for lsn in range(10, 15):
            (tmp_path / str(lsn)).write_bytes(b"layer")
            queue.upload_layer(f"k/{lsn}", tmp_path / str(lsn))
            queue.upload_index(index_of(lsn, {LayerName.level0(lsn, lsn + 1)}))
            queue.delete(f"k/{lsn - 1}", tmp_path / str(lsn - 1))
            await queue.wait_done(10)
            await eventually(lambda: store.requests["DeleteObjects"], "the first deletion")
        assert uploaded == [10, 11, 12, 13, 14]
        assert len(await storage.list_keys("k/")) == 5
        assert [path.name for path in tmp_path.iterdir()] == ["14"], "obsolete files must not fill the disk"
        await eventually(lambda: fault == "stalled" or queue.failures, "the metric to count refused deletions")
        store.denied = set()
        store.resume()
        await eventually(lambda: "/b/ours/k/13" not in store.objects and not queue.failures, "the deletions")
        assert await storage.list_keys("k/") == ["k/14"]
        await queue.stop()


async def test_a_layer_that_is_written_again_survives_its_deletion_in_flight(tmp_path: Path) -> None:
    async with slow_bucket() as (store, storage):
        store.stalled = {"DeleteObjects"}
        queue = UploadQueue(storage, OWNER, lambda *_: None, RemoteWrites(), check=as_written)
        queue.start()
        path = tmp_path / "layer"
        queue.delete("k/again", path)
        await eventually(lambda: store.requests["DeleteObjects"], "the deletion")
        path.write_bytes(b"new")
        for key in ("k/again", *(f"k/{number}" for number in range(8))):
            queue.upload_layer(key, path)
        await eventually(lambda: len(store.objects) >= 8, "the other layers")
        assert "/b/ours/k/again" not in store.objects
        store.resume()
        await queue.wait_done(10)
        assert store.objects["/b/ours/k/again"] == b"new" and path.exists()
        await queue.stop()


async def test_timelines_are_created_and_tenants_attached_while_deletions_are_refused(tmp_path: Path) -> None:
    async with slow_bucket() as (store, storage):
        engine, tenant_id = Engine(tmp_path / "first", storage), TenantId.generate()
        shard, gone = TenantShardId(tenant_id), TimelineId.generate()
        await some_timeline(engine, 1, TenantTimelineId(tenant_id, gone))
        tenant = await engine.tenant(shard)
        await tenant.delete_timeline(gone)
        await deletion_done(tenant, gone)
        await storage.put(f"{timeline_prefix(shard, gone)}late", b"of an older attachment")
        store.denied = {"DeleteObjects"}
        kept = await some_timeline(engine, 1, TenantTimelineId(tenant_id, TimelineId.generate()))
        await engine.crash()
        second = Engine(tmp_path / "second", storage)
        async with asyncio.timeout(20):
            assert list((await second.attach(shard, 2)).timelines) == [kept.timeline_id]
        await second.crash()


async def test_a_tenant_is_taken_over_on_a_store_that_takes_one_write_a_second_to_a_key(tmp_path: Path) -> None:
    """The claim and the index go to one key, one right after the other."""
    async with slow_bucket() as (store, storage):
        store.write_interval_s = 1.0
        first, second = Engine(tmp_path / "first", storage), Engine(tmp_path / "second", storage)
        timeline = await some_timeline(first, 2)
        await first.crash()
        async with asyncio.timeout(30):
            tenant = await second.attach(timeline.owner.shard, 2)
        assert tenant.timelines[timeline.timeline_id].last_record_lsn == timeline.last_record_lsn
        assert store.throttled
        await second.crash()


@pytest.mark.long
@pytest.mark.parametrize("restarts", [False, True])
async def test_the_scrub_keeps_to_its_budget_and_covers_everything(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    week_s, clock = 7 * 86400.0, SimpleNamespace(s=1e9, just_started=True)

    class Killed(Exception):
        """The process ends, in the wait behind a layer."""

    async def sleep(seconds: float) -> None:
        if restarts and not clock.just_started:
            raise Killed
        clock.s, clock.just_started = clock.s + seconds, False
        if Position.load(tmp_path / "scrub.json").timeline.endswith("~"):
            raise Killed

    async with slow_bucket() as (store, storage):
        engine = Engine(tmp_path, storage)
        timeline = await some_timeline(engine, layers=8)
        sizes = {f"/b/ours/{layer.remote_key}": layer.file_size for layer in timeline.layer_map.layers}
        budget, downloaded = sum(sizes.values()) // 4, store.bytes_out
        monkeypatch.setattr(scrubber, "time", SimpleNamespace(time=lambda: clock.s, monotonic=lambda: clock.s))
        monkeypatch.setattr(scrubber, "asyncio", SimpleNamespace(sleep=sleep, to_thread=asyncio.to_thread))
        for _ in range(len(sizes) + 1 if restarts else 1):
            clock.just_started = True
            with pytest.raises(Killed):
                await Scrubber(lambda: [timeline], tmp_path / "scrub.json", week_s, at_once, bytes_per_period=budget).run()
        assert sizes.keys() <= set(store.asked)
        weeks = (clock.s - 1e9) / week_s
        assert 3.99 < weeks < 4.01
        indexes = sum(len(store.objects[path]) for path in store.asked if "index_part" in path and path in store.objects)
        assert store.bytes_out - downloaded - indexes <= 1.01 * weeks * budget
        await engine.crash()


async def test_abandoned_uploads_are_aborted_once_the_keys_may(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(abandoned_uploads, "FIRST_DELAY_S", 0)
    monkeypatch.setattr(abandoned_uploads, "PERIOD_S", 0.01)
    async with slow_bucket() as (store, storage):
        store.uploads = {"old": Upload("/b/ours/a", time.time() - 25 * 3600), "slow": Upload("/b/ours/b", time.time() - 3600)}
        store.denied = {"ListMultipartUploads"}
        task = asyncio.create_task(abandoned_uploads.abort_abandoned_uploads(storage))
        await eventually(lambda: "s3:ListBucketMultipartUploads" in caplog.text, "the warning")
        store.denied = set()
        await eventually(lambda: set(store.uploads) == {"slow"}, "the old upload to go")
        task.cancel()
