"""The upload queue's order, with a store that fails and delays at random."""

import asyncio
import random
from pathlib import Path

import pytest

from neon_services.ground import supervision
from neon_services.ground.errors import Cancelled, ClusterTakenOver
from neon_services.ground.remote_storage import LocalFsStorage, RemoteStorageError
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.remote_writes import RemoteWrites
from neon_services.pageserver.remote import upload_queue
from neon_services.pageserver.remote.index_part import IndexPart
from neon_services.pageserver.remote.upload_queue import UploadQueue
from tests.harness.waiting import eventually
from tests.unit.pageserver.remote.support import OWNER, as_written, index_of


class Unruly(LocalFsStorage):
    """Checks the promise of the queue at every operation."""

    def __init__(self, root: Path, rng: random.Random) -> None:
        super().__init__(root)
        self.rng = rng
        self.layers: set[str] = set()
        self.index: IndexPart | None = None
        self.failing = False
        self.deleted = asyncio.Event()

    async def _trouble(self) -> None:
        for _ in range(self.rng.randrange(4)):
            await asyncio.sleep(0)
        if self.failing or self.rng.random() < 0.3:
            raise RemoteStorageError("no")

    async def put_file(self, key: str, path: Path) -> None:
        await self._trouble()
        self.layers.add(key)

    async def put(self, key: str, content: bytes) -> None:
        await self._trouble()
        index = IndexPart.parse(content, key)
        assert {f"k/{name}" for name in index.layers} <= self.layers, "an index names a layer that is not there"
        assert self.index is None or index.disk_consistent_lsn > self.index.disk_consistent_lsn, "an older index came later"
        self.index = index

    async def delete(self, keys: list[str]) -> None:
        await self._trouble()
        assert self.index is not None
        assert not {f"k/{name}" for name in self.index.layers} & set(keys), "a layer of the index is deleted"
        self.layers -= set(keys)
        self.deleted.set()


@pytest.mark.parametrize("seed", range(8))
async def test_order_is_kept_whatever_fails(tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(upload_queue, "_BACKOFF_MIN_S", 0.0001)
    rng = random.Random(seed)
    remote, uploaded = Unruly(tmp_path, rng), []
    queue = UploadQueue(
        remote, OWNER, lambda index, _: uploaded.append(index.disk_consistent_lsn), RemoteWrites(), check=as_written
    )
    queue.start()
    names: set[LayerName] = {LayerName.level0(1, 2)}
    queue.upload_layer(f"k/{LayerName.level0(1, 2)}", tmp_path)
    for lsn in range(10, 150):
        name = LayerName.level0(lsn, lsn + 1)
        names.add(name)
        queue.upload_layer(f"k/{name}", tmp_path)
        gone = set(rng.sample(sorted(names), rng.randrange(2))) - {name}
        names -= gone
        queue.upload_index(index_of(lsn, names))
        for x in sorted(gone):
            queue.delete(f"k/{x}", tmp_path / "gone")
        if rng.random() < 0.3:
            await asyncio.sleep(0.0005)
        if rng.random() < 0.05:
            await queue.wait_done(10)
            assert remote.index is not None and remote.index.disk_consistent_lsn == lsn == uploaded[-1]
    await queue.wait_done(10)
    await eventually(lambda: remote.layers == {f"k/{name}" for name in names}, "the deletions that failed at first")
    assert uploaded == sorted(uploaded) and not queue.pending
    assert len(uploaded) < 140, "indexes must coalesce while the store is slow"
    await queue.stop()


async def test_an_upload_that_a_later_cluster_forbids_fails_without_a_stack(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(upload_queue, "_BACKOFF_MIN_S", 0.0001)
    remote, tries = Unruly(tmp_path, random.Random(1)), 0

    async def put_file(key: str, path: Path) -> None:
        nonlocal tries
        tries += 1
        raise ClusterTakenOver("recovered on other hosts")

    monkeypatch.setattr(remote, "put_file", put_file)
    queue = UploadQueue(remote, OWNER, lambda *_: None, RemoteWrites(), check=as_written)
    queue.start()
    queue.upload_layer(f"k/{LayerName.level0(1, 2)}", tmp_path)
    await eventually(lambda: tries >= 5, "the queue to try again")
    await queue.stop()
    assert "recovered on other hosts" in caplog.text
    assert not [record for record in caplog.records if record.exc_info]


async def test_deletions_are_held_until_they_are_allowed(tmp_path: Path):
    remote = Unruly(tmp_path, random.Random(1))
    remote.rng.random = lambda: 1.0  # type: ignore[method-assign]
    queue = UploadQueue(remote, OWNER, lambda *_: None, RemoteWrites(), check=as_written, may_delete=False)
    queue.start()
    remote.layers.add("k/old")
    queue.upload_layer(f"k/{LayerName.level0(1, 2)}", tmp_path)
    queue.upload_index(index_of(10, {LayerName.level0(1, 2)}))
    queue.delete("k/old", tmp_path / "gone")
    await queue.wait_done(5)
    assert "k/old" in remote.layers
    queue.allow_deletions(True)
    async with asyncio.timeout(5):
        await remote.deleted.wait()
    assert "k/old" not in remote.layers
    await queue.stop()


@pytest.mark.parametrize("may_delete", [True, False])
async def test_a_layer_that_is_written_again_is_not_deleted(tmp_path: Path, may_delete: bool):
    """Not by a deletion that was scheduled before, whether that is queued, held, or has failed."""
    remote = Unruly(tmp_path, random.Random(1))
    remote.rng.random = lambda: 1.0  # type: ignore[method-assign]
    queue = UploadQueue(remote, OWNER, lambda *_: None, RemoteWrites(), check=as_written, may_delete=may_delete)
    name = LayerName.level0(1, 2)
    key = f"k/{name}"
    remote.layers.add(key)
    queue.delete(key, tmp_path / "gone")
    if not may_delete:
        queue.start()
        await queue.wait_done(5)  # it is held now
    queue.upload_layer(key, tmp_path)
    queue.upload_index(index_of(10, {name}))
    queue.delete("k/other", tmp_path / "gone")
    queue.start()
    queue.allow_deletions(True)
    await queue.wait_done(5)
    async with asyncio.timeout(5):
        await remote.deleted.wait()
    assert key in remote.layers
    await queue.stop()


async def test_a_store_that_is_away_delays_and_stop_ends_the_wait(tmp_path: Path):
    remote = Unruly(tmp_path, random.Random(1))
    remote.failing = True
    queue = UploadQueue(remote, OWNER, lambda *_: None, RemoteWrites(), check=as_written)
    queue.start()
    queue.upload_layer(f"k/{LayerName.level0(1, 2)}", tmp_path)
    queue.upload_index(index_of(10, {LayerName.level0(1, 2)}))
    waiting = asyncio.create_task(queue.wait_done())
    await asyncio.sleep(0)
    assert remote.index is None and queue.pending
    await queue.stop()
    with pytest.raises(Cancelled):
        await waiting


@pytest.mark.parametrize("operation", ["put_file", "put", "delete"])
async def test_an_error_that_nobody_foresaw_delays_and_is_counted(
    tmp_path: Path, operation: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(supervision, "FIRST_DELAY_S", 0.001)
    remote = Unruly(tmp_path, random.Random(1))
    remote.rng.random = lambda: 1.0  # type: ignore[method-assign]
    original, burst, counted = getattr(remote, operation), iter(range(3)), []
    queue = UploadQueue(remote, OWNER, lambda *_: None, RemoteWrites(), check=as_written)

    async def fails(*arguments: object) -> None:
        counted.append(queue.failures)
        if next(burst, None) is not None:
            raise KeyError("unforeseen")
        await original(*arguments)

    monkeypatch.setattr(remote, operation, fails)
    remote.layers.add("k/old")
    queue.upload_layer(f"k/{LayerName.level0(1, 2)}", tmp_path)
    queue.upload_index(index_of(10, {LayerName.level0(1, 2)}))
    queue.delete("k/old", tmp_path / "gone")
    queue.start()
    await queue.wait_done(10)
    await eventually(lambda: "k/old" not in remote.layers and not queue.failures, "the deletion")
    assert counted == [0, 1, 2, 3] and queue.failures == 0
    assert remote.index is not None and remote.layers == {f"k/{LayerName.level0(1, 2)}"}
    await queue.stop()
