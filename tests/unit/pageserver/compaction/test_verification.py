"""Planted bugs: the pageserver refuses each wrong result, keeps its inputs, stops compaction and says so."""

import asyncio
import os
import random
import struct
import subprocess
import sys
from unittest.mock import AsyncMock

import pytest
import zstandard

from neon_services.ground.errors import VerificationFailed
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.pageserver import keys
from neon_services.pageserver.compaction import compact_and_gc, detach, image_creation, plan
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.layers import delta, merge, rows
from neon_services.pageserver.layers.layer_tree import LayerTree
from neon_services.pageserver.layers.values import IMAGE, WAL, ValueBatch, split_key
from neon_services.pageserver.read import verification
from neon_services.pageserver.remote import layer_lists
from neon_services.pageserver.tenants.problems import problems_of
from neon_services.pageserver.timeline import page_images
from tests.harness.waiting import eventually
from tests.support.planted import plant, planted
from tests.unit.pageserver.engine_fixtures import Engine, new_shard

CONF = {"compaction_threshold": 2, "gc_horizon": 0, "pitr_interval": "0s", "lsn_lease_length": "0s"}
SMALL = {"compaction_fanout": 2, "compaction_target_size": 3000}
PAGES = 24


def block(number):
    high, low = keys.relation_block(keys.RelTag(1663, 5, 16384, 0), number)
    return high << 64 | low


class Store:
    """One table, and what each promised read of it must give."""

    async def open(self, path, conf=SMALL):
        self.engine, self.rng = Engine(path, node_conf=CONF | conf), random.Random(1)
        self.tenant = await self.engine.attach(new_shard())
        self.main = await self.tenant.create_timeline(TimelineId.generate(), pg_version=15)
        self.pages, self.promised = {}, []
        for number in range(PAGES):
            self.put(block(number), self.rng.randbytes(500), IMAGE)
        self.put(block(keys.SIZE_BLOCK), PAGES.to_bytes(4, "little"), IMAGE)
        await self.main.freeze_and_flush()
        return self

    def put(self, key, value, kind=WAL):
        lsn = self.main.last_record_lsn + 8
        self.main.ingest(ValueBatch.build([(*split_key(key), lsn, kind, value)]), lsn, lsn - 8)
        self.pages[key] = value if kind == IMAGE else self.pages[key] + value

    async def age(self):
        for turn in range(10):
            for number in [*self.rng.sample(range(PAGES), 12), *[3] * (70 if turn == 1 else 0)]:
                self.put(block(number), self.rng.randbytes(20 if number == 3 else 400))
            await self.main.freeze_and_flush()
            if turn == 1:
                branch = await self.tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=self.main.timeline_id)
                self.promised.append((branch, branch.last_record_lsn, dict(self.pages)))
            if turn == 4:
                self.main.retention.grant_lease(self.main.last_record_lsn, now_ms=1 << 60, length_ms=0)
                self.promised.append((self.main, self.main.last_record_lsn, dict(self.pages)))
            while await maintain(self.main):
                await self.main.uploads.wait()
            if turn in (6, 9):
                await image_creation.create_image_layers(self.main)
            await forget_history(self.main)
        await detach.detach_from_ancestor(branch)

    async def problems_after(self, work):
        """A flush that fails is retried for ever."""
        task = asyncio.create_task(work)
        await eventually(lambda: task.done() or problems_of([self.tenant]), "the end of the work", 120)
        task.cancel()
        (outcome,) = await asyncio.gather(task, return_exceptions=True)
        assert not isinstance(outcome, Exception) or isinstance(outcome, VerificationFailed), outcome
        for timeline, lsn, pages in [*self.promised, (self.main, self.main.last_record_lsn, self.pages)]:
            assert await timeline.get_many(*zip(*map(split_key, pages), strict=True), lsn) == list(pages.values())
        return " ".join(problem.message for problem in problems_of([self.tenant]))


BUGS = {
    "a flush drops its last key": (delta._split, "yield rows,", "yield rows.take(slice(rows.before(rows.last_key))),", "only"),
    "a flush gives rows other bytes": (rows.write_rows, "part.position.take(used)", "part.position.take(used) // 2", "history"),
    "a page's image misses a record": (page_images.make_images, "rows.key_lo, lsn)", "rows.key_lo, lsn - 8)", "another value"),
    "a merge drops a partition": (merge.carry_out, "pairwise(merge.edges)", "pairwise(merge.edges[1:])", "layer"),
    "a merge drops a source": (merge._open, "in merge.sources", "in merge.sources[1:]", "rows up to"),
    "a merge hides a delta": (plan._oldest, "deltas[:count]", "[deltas[0], deltas[-1]]", "history"),
    "an image drops the last page": (image_creation._existing, "< blocks[number]", "+ 1 < blocks[number]", "block 23 of"),
    "an image has old pages": (image_creation._prepare, "name.lsn_start", "name.lsn_start - 8 * 82", "another value"),
    "GC forgets branches": (compact_and_gc._forget, "timeline.branch_points()", "[]", "needs a layer"),
    "GC forgets leases": (compact_and_gc._forget, "kept +=", "kept =", "needs a layer"),
    "a detach skips partitions": (detach._inherit, "key = KEY_MIN", "key = 1 << 120", "still needs the ancestor"),
    "the tree drops a layer": (LayerTree.changed, "in add}", "in list(add)[:2]}", "layer map"),
    "a list drops a layer": (layer_lists._encoded, "range(0,", "range(1,", "new index"),
    "a chain drops a list": (layer_lists.extended, "[*kept, ", "[*kept[1:], ", "new index"),
    "an index keeps removed layers": (layer_lists.entries_after, "in removed", "in ()", "new index"),
}


async def test_correct_work_passes(tmp_path):
    store = await Store().open(tmp_path)
    assert await store.problems_after(store.age()) == ""
    await store.engine.crash()


@pytest.mark.long
@pytest.mark.parametrize("name", BUGS)
async def test_a_planted_bug_loses_nothing(tmp_path, monkeypatch, name):
    *bug, words = BUGS[name]
    store = await Store().open(tmp_path, SMALL | {"compaction_threshold": 3} if "hides" in name else SMALL)
    plant(monkeypatch, *bug)
    assert words in await store.problems_after(store.age())
    await store.engine.crash()


@pytest.mark.long
async def test_a_flush_needs_no_bucket(tmp_path, monkeypatch):
    """The image of a page with a long history is made from a cached base, which its verification has to read again."""
    monkeypatch.setattr(verification, "_SHORTCUTS_TIMEOUT_S", 0.1)
    store = await Store().open(tmp_path)
    await store.main.uploads.wait()
    for _ in range(70):
        store.put(block(3), b"x")
    assert all(layer.evict() for layer in store.main.layer_map.layers)
    store.main.values_at = AsyncMock(return_value=[store.pages[block(3)]])
    store.engine.remote.get_file = AsyncMock(side_effect=RemoteStorageError("it is away"))
    await asyncio.wait_for(store.main.freeze_and_flush(), 60)
    assert store.engine.remote.get_file.called and not problems_of([store.tenant])
    await store.engine.crash()


async def test_the_late_image_of_0_3_0_is_refused_and_compaction_stays_stopped(tmp_path, monkeypatch):
    """It took a table's size at an LSN that garbage collection had removed from the table's last partition."""
    store = await Store().open(tmp_path, {})
    main = store.main

    async def image(start, end, lsn):
        await main.verify_and_replace(add=await image_creation.write_images(main, start, end, lsn, 0))

    async def write(number):
        for _ in range(2):
            store.put(block(number), b"x")
            await main.freeze_and_flush()
        assert await maintain(main)
        return main.disk_consistent_lsn

    for part in (front := (0, block(12)), back := (block(12), 1 << 120)):
        await image(*part, main.disk_consistent_lsn)
    early = await write(0)
    await image(*back, await write(23))
    await forget_history(main)
    files = {layer.path for layer in main.layer_map.layers}
    with monkeypatch.context() as patch:
        plant(patch, image_creation.write_images, "lsn >= timeline.retention.cutoff_lsn", "True")
        assert "of relation 1663/5/16384" in await store.problems_after(image(*front, early))
    await main.uploads.wait()
    assert set(main.layer_map.directory.glob("*__*")) == files
    await store.engine.crash()

    other = Engine(tmp_path / "other", store.engine.remote, CONF)
    tenant = await other.attach(store.tenant.shard, 2)
    main = tenant.get_timeline(main.timeline_id)
    for work in (maintain, forget_history):
        with pytest.raises(VerificationFailed, match="is stopped"):
            await work(main)
    await main.verifier.resume()
    await image(*front, early)
    assert not problems_of([tenant]) and "failed_verification" not in main.index().extra
    await other.crash()


async def flush_an_index_block_as_long_as_its_rows(path):
    store = await Store().open(path)
    rng, lsn, compress = random.Random(4), store.main.last_record_lsn + 8, zstandard.ZstdCompressor(level=1).compress
    some_keys = ((rng.getrandbits(rng.randrange(56)) | 1 << 56, rng.getrandbits(rng.randrange(64))) for _ in range(200_000))
    high, low = next(key for key in some_keys if len(compress(struct.pack("<3Q3IB", *key, lsn, 0, 0, 5, IMAGE))) == 37)
    store.put(high << 64 | low, b"value", IMAGE)
    print(await store.problems_after(store.main.freeze_and_flush()))
    await store.engine.crash()


@pytest.mark.long
def test_a_layer_that_the_reader_of_0_3_0_would_misread_is_not_published(tmp_path):
    environment = planted(
        tmp_path, "neon_native/pageserver/layer_file.c", "kind == INDEX_BLOCK || block.stored", "block.stored"
    )
    call = f"flush_an_index_block_as_long_as_its_rows(pathlib.{tmp_path!r})"
    code = f"import asyncio, pathlib, {__name__} as test; asyncio.run(test.{call})"
    assert "another history" in subprocess.check_output([sys.executable, "-c", code], env=os.environ | environment, text=True)
