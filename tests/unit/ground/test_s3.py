"""S3Storage against a small server that answers as S3 does, or fails as told."""

import asyncio
import gc
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from neon_services.ground import cluster_epoch
from neon_services.ground.cluster_epoch import check_at_start, wait_for_end
from neon_services.ground.errors import ClusterTakenOver
from neon_services.ground.remote_storage import LocalFsStorage, ObjectDiffers, ObjectNotFound, RemoteStorageError, S3Storage
from tests.harness.s3_store import ENVIRONMENT, Store, running_store
from tests.harness.waiting import eventually


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr("botocore.endpoint.time", SimpleNamespace(sleep=lambda _: None, time=time.time))  # between its attempts
    with running_store() as server:
        yield server


def connect(store: Store, **options: Any) -> S3Storage:
    return S3Storage(bucket="b", region="r", endpoint=store.url, **options)


@pytest.mark.parametrize("conditions", ["honour", "refuse", "overlook"])
async def test_what_is_put_once_never_changes(store: Store, conditions: str) -> None:
    store.conditions = conditions
    storage = connect(store)
    await storage.put_once("a/segment", b"right")
    await storage.put_once("a/segment", b"right")
    with pytest.raises(ObjectDiffers, match="a/segment"):
        await storage.put_once("a/segment", b"other")
    assert store.objects == {"/b/a/segment": b"right"}
    await storage.close()


async def test_of_two_writers_at_once_the_first_one_stays(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = connect(store)
    look = storage.get
    looked = 0

    async def get(key: str, start: int = 0, end: int | None = None) -> bytes:
        nonlocal looked
        looked += 1
        try:
            return await look(key, start, end)
        except ObjectNotFound:
            store.objects["/b/segment"] = b"first"  # between the look and the write
            raise

    monkeypatch.setattr(storage, "get", get)
    with pytest.raises(ObjectDiffers):
        await storage.put_once("segment", b"second")
    assert store.objects == {"/b/segment": b"first"}
    assert looked == 2
    await storage.close()


@pytest.mark.parametrize("kind", ["S3", "directory"])
async def test_what_was_stored_is_let_go(store: Store, tmp_path: Path, kind: str) -> None:
    """That there was no such object is an error inside; its traceback must not keep the bytes in memory."""
    storage = connect(store) if kind == "S3" else LocalFsStorage(tmp_path)
    content = bytes(range(100))
    references = sys.getrefcount(content)
    gc.disable()
    try:
        await storage.put_once("segment", content)
        assert await storage.get("segment") == content
        store.objects.clear()
        await eventually(lambda: sys.getrefcount(content) == references, "the thread that wrote it to let it go")
    finally:
        gc.enable()
        await storage.close()


async def test_a_store_that_requires_content_md5_deletes(store: Store) -> None:
    store.objects = {"/b/old": b"1", "/b/größer": b"2", "/b/kept": b"3"}
    storage = connect(store)
    await storage.delete(["old", "größer"])
    assert store.objects == {"/b/kept": b"3"}
    await storage.close()


async def test_every_failure_is_ours(store: Store, tmp_path: Path) -> None:
    """boto3 turns a 503 during upload_file into an error that is no kin of its others."""
    store.unavailable = True
    storage = connect(store)
    path = tmp_path / "layer"
    path.write_bytes(b"content")
    with pytest.raises(RemoteStorageError, match="layer in bucket b"):
        await storage.put_file("layer", path)
    with pytest.raises(RemoteStorageError):
        await storage.put("layer", b"content")
    await storage.close()


NUMBER = "/b/mine/cluster_epoch"
WRITES: dict[str, Callable[[S3Storage, Path], Awaitable[Any]]] = {
    "put": lambda storage, _: storage.put("object", b"new"),
    "put_new": lambda storage, _: storage.put_new("object", b"new"),
    "put_once": lambda storage, _: storage.put_once("object", b"new"),
    "put_file": lambda storage, path: storage.put_file("object", path),
    "delete": lambda storage, _: storage.delete(["other"]),
}


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The time by which looks at the bucket's number grow old."""
    now = SimpleNamespace(s=1000.0)
    monkeypatch.setattr(cluster_epoch, "_now_s", lambda: now.s)
    return now


@pytest.fixture
def epoch(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """Storages that are opened from now on are of the first cluster, or of another when told."""

    def set_epoch(number: int) -> None:
        monkeypatch.setenv("NEON_CLUSTER_EPOCH", str(number))

    monkeypatch.setenv("NEON_CLUSTER_EPOCH_KEY", "/mine/cluster_epoch")
    set_epoch(1)
    return set_epoch


@pytest.mark.long
@pytest.mark.parametrize("write", WRITES)
async def test_a_cluster_that_was_recovered_elsewhere_changes_nothing(
    store: Store, tmp_path: Path, epoch: Callable[[int], None], write: str
) -> None:
    epoch(2)
    storage = connect(store, prefix="mine/safekeeper")
    path = tmp_path / "layer"
    path.write_bytes(b"new")
    store.objects = {NUMBER: b"3", "/b/mine/safekeeper/other": b"theirs"}
    before = dict(store.objects)
    with pytest.raises(ClusterTakenOver, match=r"recovered on other hosts.*cluster_epoch 3, this service 2"):
        await WRITES[write](storage, path)
    assert store.objects == before
    assert await storage.get("other") == b"theirs", "reads do no harm"
    await storage.close()


@pytest.mark.long
@pytest.mark.usefixtures("epoch")
@pytest.mark.parametrize("write", WRITES)
async def test_what_a_machine_was_writing_when_it_stood_still_does_not_land_later(
    store: Store, tmp_path: Path, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, write: str
) -> None:
    storage = connect(store)
    path = tmp_path / "layer"
    path.write_bytes(b"new")
    await storage.put("other", b"ours")  # looks

    def stand_still(_: float) -> None:
        """Between two attempts, while the cluster is recovered elsewhere."""
        store.unavailable = False
        store.objects[NUMBER] = b"2"
        clock.s += 3600

    monkeypatch.setattr("botocore.endpoint.time", SimpleNamespace(sleep=stand_still, time=time.time))
    store.unavailable = True
    with pytest.raises(ClusterTakenOver):
        await WRITES[write](storage, path)
    assert store.objects == {NUMBER: b"2", "/b/other": b"ours"}
    await storage.close()


@pytest.mark.usefixtures("epoch")
async def test_a_look_at_the_number_is_good_for_some_seconds(store: Store, clock: SimpleNamespace) -> None:
    storage = connect(store)
    for _ in range(3):
        await storage.put("object", b"new")
    assert store.asked == [NUMBER]
    store.objects[NUMBER] = b"2"
    clock.s += 9.9
    await storage.put("object", b"newer")
    clock.s += 0.1
    for _ in range(2):
        with pytest.raises(ClusterTakenOver):
            await storage.put("object", b"too late")
    assert store.objects["/b/object"] == b"newer"
    await storage.close()


@pytest.mark.usefixtures("epoch")
async def test_without_a_number_it_is_the_first_cluster(store: Store) -> None:
    storage = connect(store)
    store.objects[NUMBER] = b"damaged"
    with pytest.raises(RemoteStorageError, match="mine/cluster_epoch in bucket b"):
        await storage.put("object", b"new")
    del store.objects[NUMBER]
    await storage.put("object", b"new")
    await storage.close()


async def test_nobody_is_asked_without_a_key(store: Store, tmp_path: Path) -> None:
    for storage in (connect(store), LocalFsStorage(tmp_path)):
        await storage.check_cluster()
        await storage.put("object", b"new")
        await storage.close()
    assert store.asked == []


@pytest.mark.usefixtures("epoch")
async def test_a_service_ends_when_its_cluster_was_taken_over(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_epoch, "PERIOD_S", 0.01)
    monkeypatch.setattr(cluster_epoch, "RETRY_S", 0.01)
    storage = connect(store)
    store.unavailable = True
    await check_at_start(storage.check_cluster)  # no reason not to start
    ending = asyncio.ensure_future(wait_for_end(storage.check_cluster))
    asked = len(store.asked)
    await eventually(lambda: len(store.asked) > asked + 10, "it to look although nobody answers")
    store.unavailable = False
    asked = len(store.asked)
    await eventually(lambda: len(store.asked) > asked + 3, "it to look again")
    assert not ending.done()
    store.objects[NUMBER] = b"2"
    with pytest.raises(ClusterTakenOver):
        await ending
    with pytest.raises(ClusterTakenOver):
        await check_at_start(storage.check_cluster)
    await storage.close()


async def test_a_store_that_is_silent_keeps_nobody_from_starting_nor_from_stopping(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_epoch, "START_PATIENCE_S", 0.01)
    silence = asyncio.Event()

    async def check() -> None:
        await silence.wait()

    await check_at_start(check)
    ending = asyncio.ensure_future(wait_for_end(check))
    await eventually(lambda: signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL, "it to listen")
    signal.raise_signal(signal.SIGTERM)
    assert await ending == signal.SIGTERM
