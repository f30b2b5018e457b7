"""Identifies the writer of layers and indexes. Object names contain it, so two writers never write the same object."""

from dataclasses import dataclass

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.layers.shard import TenantShardId


@dataclass(frozen=True, slots=True)
class LayerOwner:
    """A timeline of a tenant shard, attached in one generation."""

    shard: TenantShardId
    timeline_id: TimelineId
    generation: int

    def __str__(self) -> str:
        return f"{self.shard}/{self.timeline_id}"
