"""Tenants and timelines: attach, create, restart, detach, delete."""

import asyncio
import contextlib
import errno
import gc
import json
import random
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from neon_services.ground import supervision
from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.storage import directory as directory_storage
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import IMAGE, WAL
from neon_services.pageserver.location_config import LocationConf
from neon_services.pageserver.remote.index_part import IndexPart
from neon_services.pageserver.tenants.tenant import Tenant
from neon_services.pageserver.tenants.upcalls import Assignment
from neon_services.pageserver.timeline.timeline import Timeline
from tests.harness.waiting import eventually
from tests.unit.pageserver.engine_fixtures import INITDB_LSN, Engine, deletion_done, new_shard, write


async def test_create_is_durable_in_remote_storage_and_idempotent(tmp_path: Path):
    engine, shard, timeline_id = Engine(tmp_path), new_shard(), TimelineId.generate()
    tenant = await engine.attach(shard)
    timeline = await tenant.create_timeline(timeline_id, pg_version=15)
    assert timeline.uploads.remote_consistent_lsn == INITDB_LSN + 8
    key = f"tenants/{shard}/timelines/{timeline_id}/index_part.json-00000001"
    index = json.loads(await engine.remote.get(key))
    assert index["version"] == 15 and index["metadata_bytes"]["initdb_lsn"] == "0/3E8"
    layers = [f"tenants/{shard}/timelines/{timeline_id}/{name}-00000001" for name in index["layer_metadata"]]
    assert layers and await engine.remote.list_keys(f"tenants/{shard}/") == sorted([key, *layers])
    assert await tenant.create_timeline(timeline_id, pg_version=15) is timeline
    with pytest.raises(ApiError, match="other parameters"):
        await tenant.create_timeline(timeline_id, pg_version=16)
    await engine.crash()


async def test_a_start_on_a_full_disk_can_be_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    engine, shards = Engine(tmp_path), sorted([new_shard(), new_shard()])
    for shard in shards:
        await engine.attach(shard)
    await engine.crash()

    again = Engine(tmp_path)
    again.tenants.starting = True
    assignments = {shard: Assignment("AttachedSingle", 2) for shard in shards}
    original = LocationConf.save

    def save(conf: LocationConf, directory: Path, **options: Any) -> None:
        if directory.name == str(shards[1]):
            raise OSError(errno.ENOSPC, "No space left on device")
        original(conf, directory, **options)

    with monkeypatch.context() as full:
        full.setattr(LocationConf, "save", save)
        again.tenants.start(assignments)
        await again.tenant(shards[0])
        with pytest.raises(ApiError, match="No space"):
            await again.tenant(shards[1])
    await eventually(lambda: again.tenants.tenants[shards[1]].state == "Active", "the next attempt")
    assert LocationConf.load(again.tenants.tenants[shards[1]].directory).generation == 2
    await again.crash()


async def test_restart_keeps_what_was_flushed_and_attach_needs_only_the_bucket(tmp_path: Path):
    engine, shard, main, branch = Engine(tmp_path), new_shard(), TimelineId.generate(), TimelineId.generate()
    tenant = await engine.attach(shard)
    timeline = await tenant.create_timeline(main, pg_version=15)
    write(timeline, 2000, (0, WAL, b"+a"), (5, IMAGE, b"five"))
    await timeline.uploads.wait_lsn(await timeline.freeze_and_flush(), 5)
    child = await tenant.create_timeline(branch, pg_version=15, ancestor=main, start_lsn=1500)
    assert child.ancestor_lsn == 1504 and child.prev_record_lsn == 0
    write(child, 3000, (0, WAL, b"+child"))
    await child.uploads.wait_lsn(await child.freeze_and_flush(), 5)
    write(timeline, 4000, (0, WAL, b"+lost"))
    await engine.crash()

    for wipe in (False, True):
        if wipe:
            shutil.rmtree(tmp_path / "tenants")
        again = Engine(tmp_path)
        again.tenants.start()
        if wipe:
            await again.attach(shard, 2)
        tenant = await again.tenant(shard)
        assert again.services.active == {main, branch}
        timeline, child = tenant.get_timeline(main), tenant.get_timeline(branch)
        assert (timeline.last_record_lsn, timeline.prev_record_lsn) == (2000, INITDB_LSN + 8)
        assert await timeline.get(0, 0, 2000) == b"initdb+a"
        assert await child.get(0, 0, 3000) == b"initdb+child"
        assert child.ancestor is timeline
        visited = [layer.resident for t in (timeline, child) for layer in t.layer_map.layers]
        assert visited.count(True) == again.environment.downloads if wipe else all(visited)
        assert again.environment.downloads == (3 if wipe else 0)
        await again.crash()


async def test_generations_rise_and_stale_indexes_are_not_read(tmp_path: Path):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    tenant = await engine.attach(shard, 3)
    timeline = await tenant.create_timeline(main, pg_version=15)
    with pytest.raises(ApiError, match="3; 2 is older"):
        await engine.attach(shard, 2)
    newer = await engine.attach(shard, 5)
    assert newer is not tenant and timeline.state == "Stopping"
    assert newer.get_timeline(main).last_record_lsn == INITDB_LSN + 8
    write(newer.get_timeline(main), 2000, (0, WAL, b"+a"))
    await newer.get_timeline(main).uploads.wait_lsn(await newer.get_timeline(main).freeze_and_flush(), 5)
    keys = await engine.remote.list_keys(f"tenants/{shard}/timelines/{main}/index_part.json")
    assert [key[-8:] for key in keys] == ["00000003", "00000005"]
    await engine.crash()


async def test_a_generation_older_than_the_buckets_is_refused(tmp_path: Path):
    here, shard = Engine(tmp_path / "here"), new_shard()
    elsewhere = Engine(tmp_path / "elsewhere", here.remote)
    main, only_in_newer = TimelineId.generate(), TimelineId.generate()
    await (await here.attach(shard, 3)).create_timeline(main, pg_version=15)
    await here.crash()
    await (await elsewhere.attach(shard, 5)).create_timeline(only_in_newer, pg_version=15)
    await elsewhere.crash()
    wanted = f"({main}|{only_in_newer})/index_part.json-00000005 is newer; use generation 6"
    third = Engine(tmp_path / "third", elsewhere.remote)
    with pytest.raises(ApiError, match=wanted) as refused:
        await third.attach(shard, 4)
    assert refused.value.status == 400 and shard not in third.tenants.tenants
    again = Engine(tmp_path / "here", elsewhere.remote)
    again.tenants.start()  # with generation 3, which is on its disk
    with pytest.raises(ApiError, match=wanted):
        await again.tenant(shard)
    assert set((await again.attach(shard, 6)).timelines) == {main, only_in_newer}
    await again.crash()


class Stuck:
    """Holds writes of objects in their threads, where nobody can interrupt them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, what: str) -> None:
        self.arrived, self.go_on = threading.Event(), threading.Event()
        original = directory_storage.replace_durably

        def store(path: Path, content: bytes, **options: Any) -> None:
            if what in path.name and not self.go_on.is_set():
                self.arrived.set()
                assert self.go_on.wait(20)
            original(path, content, **options)

        monkeypatch.setattr(directory_storage, "replace_durably", store)


@pytest.mark.parametrize("next_step", ["attach", "delete the tenant"])
async def test_unfinished_writes_end_before_the_next_ones_begin(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, next_step: str
):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    timeline = await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    stuck = Stuck(monkeypatch, "index_part.json")
    write(timeline, 2000, (0, WAL, b"+a"))
    await timeline.freeze_and_flush()
    await asyncio.to_thread(stuck.arrived.wait, 10)
    if next_step == "attach":
        await engine.tenants.set_location(shard, None)
        await engine.tenants.set_location(shard, LocationConf("AttachedSingle", 1))
        with pytest.raises(ApiError, match="is not active, it is Attaching"):
            await engine.tenants.active_tenant(shard, 0.1)
        stuck.go_on.set()
        timeline = (await engine.tenant(shard)).get_timeline(main)
        assert timeline.last_record_lsn == 2000, "the index that landed last is the one that is read"
    else:
        deleting = asyncio.create_task(engine.tenants.delete_tenant(shard))
        assert not (await asyncio.wait({deleting}, timeout=0.1))[0]
        stuck.go_on.set()
        await deleting
        assert await engine.remote.list_keys("") == []
    await engine.crash()


def rewrite(path: Path, how: Callable[[str], str]) -> None:
    path.write_text(how(path.read_text()))


@pytest.mark.parametrize("damage_it", [lambda text: text.replace("0/7D0", "0/7D1", 1), lambda text: text[:-100], lambda _: ""])
async def test_a_damaged_index_is_refused_and_the_other_timelines_serve(tmp_path: Path, damage_it: Callable[[str], str]):
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    bad, child, good = (TimelineId.generate() for _ in range(3))
    for timeline_id in (bad, good):
        timeline = await tenant.create_timeline(timeline_id, pg_version=15)
        write(timeline, 2000, (0, WAL, b"+a"))
        await timeline.uploads.wait_lsn(await timeline.freeze_and_flush(), 5)
    await tenant.create_timeline(child, pg_version=15, ancestor=bad)
    await engine.crash()
    index = tmp_path / f"remote/tenants/{shard}/timelines/{bad}/index_part.json-00000001"
    whole = index.read_text()
    rewrite(index, damage_it)
    again = Engine(tmp_path)
    again.tenants.start()
    tenant = await again.tenant(shard)
    assert await tenant.get_timeline(good).get(0, 0, 2000) == b"initdb+a"
    with pytest.raises(ApiError, match=f"{bad}/index_part.json-00000001 is not a valid index .* restore this object"):
        tenant.get_timeline(bad)
    with pytest.raises(ApiError, match=f"branched from timeline {bad}, whose index is missing or corrupt"):
        tenant.get_timeline(child)
    with pytest.raises(ApiError, match="already exists and cannot be used"):
        await tenant.create_timeline(bad, pg_version=15)
    with pytest.raises(ApiError, match="may be the ancestor"):
        await tenant.delete_timeline(good)
    await again.crash()
    index.write_text(whole)
    repaired = Engine(tmp_path)
    repaired.tenants.start()
    assert await (await repaired.tenant(shard)).get_timeline(child).get(0, 0, 2000) == b"initdb+a"
    assert repaired.environment.downloads == 0, "the local files of a timeline that cannot be used are kept"
    await repaired.crash()


async def test_loading_that_failed_is_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(supervision, "FIRST_DELAY_S", 0.2)
    engine, shard = Engine(tmp_path), new_shard()
    tenant = await engine.attach(shard)
    for _ in range(3):
        await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    await engine.crash()
    original, calls = Tenant._load_timeline, []

    def load_timeline(tenant: Tenant, timeline_id: TimelineId, index: IndexPart) -> Timeline:
        calls.append(timeline_id)
        if len(calls) == 2:
            raise OSError(24, "Too many open files")
        return original(tenant, timeline_id, index)

    monkeypatch.setattr(Tenant, "_load_timeline", load_timeline)
    again = Engine(tmp_path)
    again.tenants.start()
    with pytest.raises(ApiError, match=r"is broken: .*Too many open files"):
        await again.tenant(shard)
    loading = again.tenants.tenant_here(shard)._load_task
    assert loading is not None
    await asyncio.wait_for(loading, 10)
    assert (await again.tenant(shard)).state == "Active"
    assert len(calls) == 4 and again.services.active == set(calls)
    await again.crash()


async def test_an_index_from_before_there_was_a_checksum_is_read(tmp_path: Path):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    await engine.crash()
    index = tmp_path / f"remote/tenants/{shard}/timelines/{main}/index_part.json-00000001"
    body = json.loads(index.read_text())
    del body["checksum"]
    index.write_text(json.dumps(body))
    again = Engine(tmp_path)
    again.tenants.start()
    assert (await again.tenant(shard)).get_timeline(main).last_record_lsn == INITDB_LSN + 8
    await again.crash()


async def test_delete_leaves_a_mark_only_and_is_resumed(tmp_path: Path):
    engine, shard, main, other = Engine(tmp_path), new_shard(), TimelineId.generate(), TimelineId.generate()
    tenant = await engine.attach(shard)
    await tenant.create_timeline(main, pg_version=15)
    await tenant.create_timeline(other, pg_version=15)
    await tenant.delete_timeline(main)
    await deletion_done(tenant, main)
    assert main not in tenant.timelines
    marks = [f"tenants/{shard}/timelines/{timeline}/index_part.json-00000001" for timeline in (main, other)]
    assert await engine.remote.list_keys(f"tenants/{shard}/timelines/{main}") == marks[:1]
    assert not (tmp_path / "tenants" / str(shard) / "timelines" / str(main)).exists()
    # a crash right after the deletion became durable
    timeline = tenant.get_timeline(other)
    await timeline.mark_deleted()
    await engine.crash()
    again = Engine(tmp_path)
    again.tenants.start()
    tenant = await again.tenant(shard)
    await deletion_done(tenant, other)
    assert other not in tenant.timelines
    assert await again.remote.list_keys(f"tenants/{shard}/") == sorted(marks)
    await again.crash()


async def test_detach_removes_local_files_only(tmp_path: Path):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    remote = await engine.remote.list_keys("tenants/")
    for _ in range(2):
        await engine.tenants.set_location(shard, None)
        assert list((tmp_path / "tenants").iterdir()) == [] and await engine.remote.list_keys("tenants/") == remote
    with pytest.raises(ApiError, match="was not found"):
        engine.tenants.tenant_here(shard)


async def test_what_is_removed_takes_no_disk_space(tmp_path: Path):
    def open_files() -> int:
        paths = []
        for descriptor in Path("/proc/self/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # another thread has closed it since the listing
                paths.append(descriptor.readlink())
        return sum(path.is_relative_to(tmp_path / "tenants") for path in paths)

    engine, shard, main, other = Engine(tmp_path), new_shard(), TimelineId.generate(), TimelineId.generate()
    tenant = await engine.attach(shard)
    gc.disable()  # which may be long in coming
    try:
        for timeline_id in (main, other):
            await tenant.create_timeline(timeline_id, pg_version=15)
            timeline = tenant.get_timeline(timeline_id)
            write(timeline, INITDB_LSN + 16, (5, IMAGE, b"five"))
            await timeline.freeze_and_flush()
            assert await timeline.get(0, 5, INITDB_LSN + 16) == b"five"
        del timeline
        both = open_files()
        await tenant.delete_timeline(main)
        await deletion_done(tenant, main)
        assert 0 < open_files() < both
        del tenant
        await engine.tenants.set_location(shard, LocationConf("Detached", 1))
        assert open_files() == 0
    finally:
        gc.enable()


async def test_local_leftovers_without_index_are_removed(tmp_path: Path):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    await engine.crash()
    timelines = tmp_path / "tenants" / str(shard) / "timelines"
    orphan = timelines / str(TimelineId.generate())
    orphan.mkdir()
    directory = timelines / str(main)
    for layer in list(directory.iterdir()):
        (directory / (layer.name + ".___temp")).write_text("x")
        layer.write_bytes(layer.read_bytes() + b"x")
    (directory / "ephemeral-7").write_text("x")
    again = Engine(tmp_path)
    again.tenants.start()
    timeline = (await again.tenant(shard)).get_timeline(main)
    assert not orphan.exists() and list(directory.iterdir()) == []
    assert await timeline.get(0, 0, 2000) == b"initdb"
    assert again.environment.downloads == 1
    await again.crash()


@pytest.mark.parametrize("where", [5, 300, -100, -20])
async def test_damaged_local_layer_is_taken_from_remote_storage_again(tmp_path: Path, where: int):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    timeline = await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    value = random.Random(1).randbytes(5000)
    write(timeline, 2000, (0, IMAGE, value))
    await timeline.freeze_and_flush()
    await timeline.uploads.wait(5)
    layer = next(layer for layer in timeline.layer_map.layers if layer.name.lsn_end == 2001)
    damage(layer.path, where)
    assert await asyncio.gather(*(timeline.get(0, 0, 2000) for _ in range(3))) == [value] * 3
    assert (engine.environment.damaged, engine.environment.downloads) == (1, 1)
    # in both places: an error that names the object, never wrong bytes, and not a download for each read
    layer.evict()
    damage(tmp_path / "remote" / layer.remote_key, where)
    for _ in range(10):
        with pytest.raises(CorruptionError, match=f"object .*{layer.name}-00000001 is corrupt: restore it"):
            await timeline.get(0, 0, 2000)
    assert engine.environment.downloads == 2
    await engine.crash()


@pytest.mark.long
async def test_more_layers_than_descriptors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("resource.getrlimit", lambda _: (0, 0))  # threads get none of their own, and ask for each block
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    engine.environment.descriptors.capacity = 5
    timeline = await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    for number in range(40):
        write(timeline, 2000 + number, (number, IMAGE, b"%d" % number), (0, WAL, b"+"))
        await timeline.freeze_and_flush()
    for _ in range(2):
        pages = await asyncio.gather(*(timeline.get(0, number, 3000) for number in range(1, 40)))
        assert pages == [b"%d" % number for number in range(1, 40)]
    assert await timeline.get(0, 0, 3000) == b"0" + b"+" * 40
    open_now = [path.readlink() for path in Path("/proc/self/fd").iterdir() if path.is_symlink() and path.exists()]
    assert sum(path.parent == timeline.layer_map.directory for path in open_now) <= 5
    # a reader whose file was evicted meanwhile gets a fresh copy
    await timeline.uploads.wait(10)
    layer = timeline.layer_map.layers[0]
    file = await layer.file()
    for other in timeline.layer_map.layers[1:]:
        await other.keys((0, 0), (1, 0), 0, 5000)
    layer.evict()
    layer._file = file
    assert await timeline.get(0, 0, 3000) == b"0" + b"+" * 40
    await engine.crash()


def damage(path: Path, where: int) -> None:
    content = bytearray(path.read_bytes())
    content[where] ^= 0x10
    path.write_bytes(content)


async def test_stale_attachment_serves_reads_and_writes_nothing(tmp_path: Path):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    timeline = await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    tenant = await engine.attach(shard, 1, "AttachedStale")
    before = await engine.remote.list_keys("")
    write(timeline, 2000, (0, WAL, b"+a"))
    assert await timeline.freeze_and_flush() == 2000
    assert await timeline.get(0, 0, 2000) == b"initdb+a"
    with pytest.raises(NeonError, match="AttachedStale"):
        await timeline.uploads.wait(1)
    with pytest.raises(ApiError, match="AttachedStale") as refused:
        await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    assert refused.value.status == 409
    assert await engine.remote.list_keys("") == before and timeline.uploads.remote_consistent_lsn == INITDB_LSN + 8
    await engine.attach(shard, 1, "AttachedSingle")
    await timeline.uploads.wait_lsn(2000, 5)
    await engine.crash()


async def test_visible_remote_consistent_lsn_waits_for_validation(tmp_path: Path):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    engine.node.needs_validation = True
    timeline = await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    assert (timeline.uploads.remote_consistent_lsn, timeline.uploads.remote_consistent_lsn_visible) == (INITDB_LSN + 8, 0)
    timeline.uploads.validated(timeline.uploads.remote_consistent_lsn)
    write(timeline, 2000, (0, WAL, b"+a"))
    await timeline.uploads.wait_lsn(await timeline.freeze_and_flush(), 5)
    assert (timeline.uploads.remote_consistent_lsn, timeline.uploads.remote_consistent_lsn_visible) == (2000, INITDB_LSN + 8)
    await engine.crash()


async def test_detach_interrupts_a_creation_and_leaves_nothing(tmp_path: Path):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    tenant = await engine.attach(shard)
    started, never = asyncio.Event(), asyncio.Event()
    original = engine.services.bootstrap

    async def slow(*arguments: Any) -> Timeline:
        timeline = await original(*arguments)
        started.set()
        await never.wait()
        return timeline

    engine.services.bootstrap = slow  # type: ignore[method-assign]
    creating = asyncio.create_task(tenant.create_timeline(main, pg_version=15))
    await started.wait()
    with pytest.raises(ApiError, match="is being created") as refused:
        await tenant.create_timeline(main, pg_version=15)
    assert refused.value.status == 429
    await engine.tenants.set_location(shard, None)
    with pytest.raises(ApiError, match="detached"):
        await creating
    assert list((tmp_path / "tenants").iterdir()) == [] and await engine.remote.list_keys("") == []


async def test_files_stay_when_remote_storage_has_lost_everything(tmp_path: Path):
    engine, shard, main = Engine(tmp_path), new_shard(), TimelineId.generate()
    timeline = await (await engine.attach(shard)).create_timeline(main, pg_version=15)
    files = {path for path in timeline.layer_map.directory.iterdir() if path.is_file()}
    assert files
    await engine.crash()
    (tmp_path / "remote").rename(tmp_path / "lost")
    again = Engine(tmp_path)
    again.tenants.start()
    with pytest.raises(ApiError, match="is it the right bucket and prefix"):
        await again.tenant(shard)
    assert all(path.exists() for path in files)
    (tmp_path / "remote").rmdir()
    (tmp_path / "lost").rename(tmp_path / "remote")
    await again.crash()
    healed = Engine(tmp_path)
    healed.tenants.start()
    assert await (await healed.tenant(shard)).get_timeline(main).get(0, 0, timeline.last_record_lsn) == b"initdb"
    await healed.crash()


@pytest.mark.parametrize(("in_id", "in_body"), [(2, 2), (2, 0), (0, 2)])
async def test_more_than_one_shard_is_refused(tmp_path: Path, in_id: int, in_body: int):
    engine, tenant_id = Engine(tmp_path), new_shard().tenant_id
    with pytest.raises(ApiError, match="sharding is not supported") as refusal:
        await engine.tenants.set_location(
            TenantShardId(tenant_id, 0, in_id), LocationConf("AttachedSingle", 1, shard_count=in_body)
        )
    assert refusal.value.status == 400 and not engine.tenants.tenants and not [*tmp_path.glob("tenants/*")]
    await engine.attach(TenantShardId(tenant_id, 0, 1))
    with pytest.raises(ApiError, match="sharding is not supported"):
        await engine.tenants.set_location(TenantShardId(tenant_id, 0, 1), LocationConf("AttachedSingle", 1, shard_count=2))
    await engine.crash()
