"""What timelines keep in memory stays within the node's budget, whoever is busy and whatever cannot be written."""

import asyncio
import threading
from pathlib import Path

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.layers.format import LayerWriter
from neon_services.pageserver.layers.memory import LayerMemory
from neon_services.pageserver.layers.values import IMAGE, ValueBatch
from neon_services.pageserver.timeline.timeline import Timeline
from tests.unit.pageserver.engine_fixtures import Engine, new_shard

BUDGET, PIECE = 1 << 20, 50_000


async def write(timeline: Timeline, pieces: int) -> None:
    for _ in range(pieces):
        lsn = timeline.last_record_lsn + 8
        timeline.ingest(ValueBatch.build([(0, lsn, lsn, IMAGE, bytes(PIECE))]), lsn, 0)
        await timeline.ingest_backpressure()
        memory = timeline.layer_map.environment.memory
        assert memory.open_bytes + memory.frozen_bytes <= BUDGET + PIECE


async def timelines(engine: Engine, count: int) -> list[Timeline]:
    tenant = await engine.attach(new_shard())
    made = [await tenant.create_timeline(TimelineId.generate(), pg_version=15) for _ in range(count)]
    engine.environment.memory = LayerMemory(BUDGET)
    return made


async def test_the_largest_open_layer_is_written(tmp_path: Path):
    engine = Engine(tmp_path)
    busy, idle = await timelines(engine, 2)
    await write(idle, 2)
    await write(busy, 100)
    assert len(busy.layer_map.layers) > 10 and idle.in_memory_layers()[0].end_lsn is None
    assert await busy.get(0, busy.last_record_lsn - 80, busy.last_record_lsn) == bytes(PIECE)
    await engine.crash()
    memory = engine.environment.memory
    assert (memory.open_bytes, memory.frozen_bytes) == (0, 0)


async def test_who_cannot_be_written_waits_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    engine, go_on = Engine(tmp_path), threading.Event()
    stuck, other = await timelines(engine, 2)
    original, layers = LayerWriter.finish, stuck.layer_map.layers

    def finish(writer: LayerWriter) -> int:
        if writer.path.parent == stuck.layer_map.directory:
            assert go_on.wait(30)
        return original(writer)

    monkeypatch.setattr(LayerWriter, "finish", finish)
    writing = asyncio.create_task(write(stuck, 100))
    await write(other, 100)
    assert not writing.done() and stuck.layer_map.layers == layers
    go_on.set()
    await writing
    await engine.crash()
