"""Timelines with layers to compact."""

import signal

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.layers import merge
from neon_services.pageserver.layers.format import LayerWriter
from neon_services.pageserver.layers.values import IMAGE, WAL, ValueBatch, split_key
from neon_services.pageserver.timeline.timeline import Timeline

CONF = {"compaction_threshold": 3, "gc_horizon": 0, "pitr_interval": "0s", "lsn_lease_length": "0s", "compaction_period": "1ms"}
PAGE = 1 << 120 | 5


def put(timeline: Timeline, key: int, value: bytes, kind: int = WAL) -> int:
    lsn = timeline.last_record_lsn + 8
    timeline.ingest(ValueBatch.build([(*split_key(key), lsn, kind, value)]), lsn, timeline.last_record_lsn)
    return lsn


async def flushed(timeline: Timeline, *values: bytes, key: int = PAGE + 1) -> None:
    """A layer of level 0."""
    for value in values:
        put(timeline, key, value, IMAGE)
    await timeline.freeze_and_flush()


def merge_without_end(work: merge.Merge, images: ValueBatch) -> None:
    """In a process of its own: hang with an unfinished layer."""

    def hang(_: LayerWriter) -> int:
        while True:
            signal.pause()

    LayerWriter.finish = hang
    merge.carry_out(work, images)


async def due_for_a_merge(tenant):
    timeline = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    for _ in range(3):
        await flushed(timeline, b"x")
    return timeline


def is_merged(timeline):
    return sum(layer.name.is_l0 for layer in timeline.layer_map.layers) < 3
