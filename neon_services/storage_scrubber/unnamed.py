"""Layers in the bucket that no index names, and which of them may be deleted while pageservers run and know nothing of it.

Mark and sweep: all objects are listed first, then every index is read. A layer may go only when

* no index names it, neither the newest nor an older one, nor that of another shard of the tenant;
* it was written by an earlier attachment than the newest one that has written an index: that one has read what was there when
  it began, names of it only what its index names, and those that follow read its index. What the newest attachment itself
  has written it may be about to name; the pageserver deletes that itself;
* it is older than the grace period.

Invariant: of a timeline that is being made, or is without an index, or has one that cannot be read, nothing is deleted: its
layers may be all that is left of it. Indexes and their lists are never deleted here.
"""

import time
from collections.abc import Iterable
from dataclasses import dataclass, field

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage, StoredObject
from neon_services.pageserver.layers.names import parse_layer_name
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import (
    layer_key,
    parse_index_generation,
    timelines_prefix,
)
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.remote.index_part import DELETED, load_index
from neon_services.pageserver.remote.takeover import CLAIM


@dataclass(frozen=True, slots=True)
class Unnamed:
    """A layer that no index names; ``kept`` says why it must stay, and is empty when it may go."""

    stored: StoredObject
    kept: str


@dataclass(slots=True)
class _Timeline:
    """The listed objects of one timeline in one shard."""

    indexes: list[tuple[int, str]] = field(default_factory=list)  # generation and key
    layers: list[tuple[int, StoredObject]] = field(default_factory=list)
    written_generation: int = -1  #: the newest that has written an index


async def find_unnamed(
    remote: RemoteStorage, tenant: TenantId, shards: Iterable[TenantShardId], grace_s: float
) -> list[Unnamed]:
    """Return a tenant's orphaned layers. ``shards`` must be all of its shards in the bucket. Raises RemoteStorageError."""
    found = {shard: _by_timeline(shard, await remote.list_objects(timelines_prefix(shard))) for shard in shards}
    named: set[str] = set()
    unreadable: set[TimelineId] = set()
    for shard, timelines in found.items():
        for timeline_id, timeline in timelines.items():
            if not await _mark(remote, shard, timeline_id, timeline, named):
                unreadable.add(timeline_id)
    unnamed: list[Unnamed] = []
    for timelines in found.values():
        for timeline_id, timeline in timelines.items():
            for generation, stored in timeline.layers:
                if stored.key in named:
                    continue
                kept = ""
                if timeline_id in unreadable:
                    kept = "an index of its timeline cannot be read"
                elif timeline.written_generation < 0:
                    kept = "its timeline has no index: it is being created, or was deleted, or its index is lost"
                elif generation >= timeline.written_generation:
                    kept = "the newest attachment wrote it and may still reference it"
                elif time.time() - stored.modified_s < grace_s:
                    kept = "it is younger than the grace period"
                unnamed.append(Unnamed(stored, kept))
    return unnamed


def _by_timeline(shard: TenantShardId, objects: Iterable[StoredObject]) -> dict[TimelineId, _Timeline]:
    found: dict[TimelineId, _Timeline] = {}
    for stored in objects:
        directory, _, name = stored.key.removeprefix(timelines_prefix(shard)).partition("/")
        try:
            timeline = found.setdefault(TimelineId.parse(directory), _Timeline())
            if (generation := parse_index_generation(name)) is not None:
                timeline.indexes.append((generation, stored.key))
            else:
                _, generation = parse_layer_name(name)
                if generation is not None:
                    timeline.layers.append((generation, stored))
        except ValueError:
            continue  # not ours
    return found


async def _mark(
    remote: RemoteStorage, shard: TenantShardId, timeline_id: TimelineId, timeline: _Timeline, named: set[str]
) -> bool:
    """Add what the indexes of a timeline name; False when one of them cannot be read."""
    newest = True
    for generation, key in sorted(timeline.indexes, reverse=True):
        try:
            content = await remote.get(key)
            if content == CLAIM:
                continue
            if not content.startswith(DELETED):
                index = await load_index(remote, key, content)
                reader = LayerOwner(shard, timeline_id, generation)
                named |= {layer_key(metadata.writer(reader), name) for name, metadata in index.layers.items()}
                if newest:
                    timeline.written_generation = generation
            newest = False
        except (CorruptionError, ObjectNotFound):  # one that has just been deleted: next time
            return False
    return True
