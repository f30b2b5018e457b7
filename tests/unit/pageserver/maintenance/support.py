"""Uploaded timelines, their secondaries, and damage to their objects."""

import asyncio
import random
import shutil
from collections.abc import Callable
from pathlib import Path

from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import IMAGE, ValueBatch
from neon_services.pageserver.timeline.timeline import Timeline
from tests.unit.pageserver.engine_fixtures import Engine, new_shard, write

KEYS = 200


async def uploaded(engine: Engine) -> tuple[Timeline, dict[int, bytes], Layer]:
    """A timeline with one evicted layer of incompressible pages."""
    timeline = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    pages = {key: random.Random(key).randbytes(8192) for key in range(KEYS)}
    write(timeline, 2000, *((key, IMAGE, page) for key, page in pages.items()))
    await timeline.freeze_and_flush()
    await timeline.uploads.wait(10)
    layer = next(x for x in timeline.layer_map.layers if x.name.lsn_end == 2001)
    assert layer.evict()
    return timeline, pages, layer


def flip(at: int) -> Callable[[Path, Path], None]:
    def damage(path: Path, other: Path) -> None:
        content = bytearray(path.read_bytes())
        content[at] ^= 1
        path.write_bytes(content)

    return damage


#: What may happen to a copy; ``other`` is the same place of another layer.
DAMAGES: dict[str, Callable[[Path, Path], object]] = {
    "header": flip(20),
    "data block": flip(300),
    "index block": flip(-260),
    "directory": flip(-70),
    "footer": flip(-20),
    "truncated": lambda path, other: path.write_bytes(path.read_bytes()[:-100]),
    "empty": lambda path, other: path.write_bytes(b""),
    "missing": lambda path, other: path.unlink(),
    "swapped": lambda path, other: shutil.copy(other, path),
}


async def some_timeline(engine: Engine, layers: int = 3, ttid: TenantTimelineId | None = None) -> Timeline:
    ttid = ttid or TenantTimelineId(TenantId.generate(), TimelineId.generate())
    timeline = await (await engine.attach(TenantShardId(ttid.tenant_id))).create_timeline(ttid.timeline_id, pg_version=15)
    for number in range(layers):
        lsn = timeline.last_record_lsn + 8
        value = random.Random(number).randbytes(5000)
        timeline.ingest(ValueBatch.build([(0, key, lsn, IMAGE, value) for key in range(40)]), lsn, 0)
        await timeline.freeze_and_flush()
    await timeline.uploads.wait(10)
    return timeline


def copies(engine: Engine, layer: Layer) -> tuple[Path, Path]:
    """The local file and the object."""
    return layer.path, engine.base / "remote" / layer.remote_key


def newest(timeline: Timeline) -> list[Layer]:
    """The last two layers that were flushed."""
    return sorted(timeline.layer_map.layers, key=lambda layer: layer.name.lsn_end)[-2:]


async def follow(engine, shard, heatmap):
    await engine.tenants.follow_heatmap(shard, heatmap)
    secondary = engine.tenants.copies[shard]
    await asyncio.wait([secondary._task])
    return {path.name for path in secondary.files()}
