"""Timelines that upload, and their indexes."""

from pathlib import Path

from neon_services.ground.ids import TenantId, TimelineId
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.layers.layer_map import LayerMetadata
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import IMAGE, WAL, ValueBatch
from neon_services.pageserver.remote.index_part import IndexPart
from neon_services.pageserver.timeline.timeline import Timeline
from tests.unit.pageserver.engine_fixtures import INITDB_LSN

CONF = {"compaction_threshold": 2, "gc_horizon": 0, "pitr_interval": "0s", "lsn_lease_length": "0s"}


async def write(timeline: Timeline, count: int) -> None:
    for _ in range(count):
        lsn = timeline.last_record_lsn + 8
        kind = IMAGE if lsn == INITDB_LSN + 16 else WAL
        timeline.ingest(ValueBatch.build([(0, 2, lsn, kind, b"%d," % lsn)]), lsn, 0)
        await timeline.freeze_and_flush()


async def rewrite(timeline: Timeline) -> int:
    """Everything that makes old layers superfluous; how many were removed here."""
    while await maintain(timeline):
        pass
    await create_image_layers(timeline)
    return len(await forget_history(timeline))


OWNER = LayerOwner(TenantShardId(TenantId.generate()), TimelineId.generate(), 1)


async def as_written(path: Path) -> None:
    """The files of these tests do not exist."""


def index_of(lsn: int, names: set[LayerName]) -> IndexPart:
    return IndexPart(lsn, None, None, 0, 8, 8, 15, {name: LayerMetadata(1, 1) for name in names})
