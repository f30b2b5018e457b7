"""Layers without a local copy: reads of single blocks, downloads of what is read much, and who is evicted when."""

import asyncio
import errno
import time
from pathlib import Path

import pytest

from neon_services.pageserver.layers.layer import local_copies
from neon_services.pageserver.maintenance.eviction import evict_idle, evict_oldest, evict_when_due
from neon_services.pageserver.settings import DiskLimits
from tests.harness.waiting import until
from tests.unit.pageserver.engine_fixtures import Engine
from tests.unit.pageserver.maintenance.support import KEYS, uploaded


async def test_a_page_of_an_evicted_layer_costs_its_block_until_much_is_read(tmp_path: Path):
    engine = Engine(tmp_path)
    environment = engine.environment
    environment.request_bytes = 64 << 10
    timeline, pages, layer = await uploaded(engine)
    assert await timeline.get(0, 7, 2000) == pages[7]
    assert not layer.resident and environment.downloads == 0
    for key in range(KEYS):
        assert await timeline.get(0, key, 2000) == pages[key]
    await until(lambda: layer.resident, "the download in the background")
    requests = environment.remote_reads
    assert await timeline.get(0, 9, 2000) == pages[9]
    assert (environment.downloads, environment.remote_reads) == (1, requests)
    await engine.crash()


async def test_reads_go_on_while_the_disk_is_full(tmp_path: Path):
    engine = Engine(tmp_path)
    timeline, pages, layer = await uploaded(engine)
    get_file = engine.environment.remote.get_file  # type: ignore[union-attr]

    async def no_room(key: str, path: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    engine.environment.remote.get_file = no_room  # type: ignore[method-assign,union-attr]
    assert await timeline.get(0, 7, 2000) == pages[7]
    assert not layer.resident and engine.environment.short_of_disk
    with pytest.raises(Exception, match="cannot be stored"):
        await layer.download()
    engine.environment.remote.get_file = get_file  # type: ignore[method-assign,union-attr]
    assert await layer.download() and await timeline.get(0, 8, 2000) == pages[8]
    await engine.crash()


async def test_what_a_merge_needs_stays(tmp_path: Path):
    engine = Engine(tmp_path)
    _, _, layer = await uploaded(engine)
    async with local_copies([layer]):
        assert layer.resident and not layer.evict() and layer.path.exists()
    assert layer.evict() and not layer.path.exists()
    await engine.crash()


async def test_idle_layers_go_and_the_oldest_when_the_disk_is_short(tmp_path: Path):
    engine = Engine(
        tmp_path, node_conf={"eviction_policy": {"kind": "LayerAccessThreshold", "period": "1h", "threshold": "1h"}}
    )
    timeline, _, layer = await uploaded(engine)
    await layer.download()
    others = [x for x in timeline.layer_map.layers if x is not layer]
    assert others
    now = time.time()
    for other in others:
        other.access_time = now - 4000
    evict_idle([timeline], now)
    assert layer.resident and not any(x.resident for x in others)
    for other in others:
        await other.download()
    layer.access_time = now - 10
    assert evict_oldest([timeline], 0) == 0 and layer.resident
    assert evict_oldest([timeline], 1) == layer.file_size
    assert not layer.resident and all(x.resident for x in others)
    await engine.crash()


async def test_the_disk_is_looked_at(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    engine = Engine(tmp_path)
    timeline, _, layer = await uploaded(engine)
    await layer.download()
    layers = list(timeline.layer_map.layers)
    capacity, of_others = 2 * sum(x.file_size for x in layers), 0

    def usage(*_: object) -> tuple[int, int]:
        used = of_others + sum(x.file_size for x in layers if x.resident)
        return used, max(0, capacity - used)

    monkeypatch.setattr(type(engine.environment.disk), "usage", usage)
    limits = DiskLimits(max_usage_pct=50, min_avail_bytes=0, period_s=0.01)

    task = asyncio.create_task(evict_when_due(lambda: [timeline], engine.environment, tmp_path, limits))
    of_others = 1  # one byte too much
    await until(lambda: not all(x.resident for x in layers), "an eviction")
    assert not engine.environment.short_of_disk
    of_others = 1 << 40  # all our copies are not enough
    await until(lambda: engine.environment.short_of_disk, "a short disk")
    assert not any(x.resident for x in layers)
    of_others = 0
    await until(lambda: not engine.environment.short_of_disk, "room")
    task.cancel()
    await engine.crash()


@pytest.mark.parametrize(("used", "available", "excess"), [(80, 20, 0), (81, 19, 1), (50, 5, 6), (0, 9, 1), (100, 0, 20)])
def test_excess(used: int, available: int, excess: int):
    assert DiskLimits(max_usage_pct=80, min_avail_bytes=10).excess_bytes(used, available) == excess
    assert DiskLimits(max_usage_pct=80, min_avail_bytes=10, enabled=False).excess_bytes(used, available) == 0


async def test_what_is_evicted_frees_its_space(tmp_path: Path):
    engine = Engine(tmp_path)
    timeline, pages, layer = await uploaded(engine)
    await layer.download()

    def is_open() -> bool:
        return any(str(layer.path) in str(each.readlink()) for each in Path("/proc/self/fd").iterdir() if each.is_symlink())

    assert await timeline.get(0, 7, 2000) == pages[7]
    assert is_open()
    assert layer.evict()
    await until(lambda: not is_open(), "the file to be closed")
    await engine.crash()
