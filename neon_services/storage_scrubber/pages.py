"""Checks what pageservers have in the bucket: of every timeline the newest index, and every block of every layer that it names.

Pageservers may run meanwhile, and replace layers: what is damaged or missing counts only when the newest index still names it
afterwards.
"""

import asyncio
from dataclasses import dataclass, field
from functools import partial

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.pageserver.layers import check
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import layer_key, timeline_prefix, timelines_prefix
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.maintenance.describe_loss import describe
from neon_services.pageserver.remote.index_part import DELETED, IndexPart, load_index, written_generations
from neon_services.pageserver.remote.takeover import read_newest
from neon_services.storage_scrubber.findings import Damage, Findings

_PARALLEL_LAYERS = 8


@dataclass(slots=True)
class ShardFindings(Findings):
    """The results of checking one tenant shard. ``indexes`` has the indexes that can be read."""

    indexes: dict[TimelineId, IndexPart] = field(default_factory=dict)
    #: All timelines that have an object, even if it is only the mark of their deletion.
    timelines: set[TimelineId] = field(default_factory=set)


async def check_shard(remote: RemoteStorage, shard: TenantShardId) -> ShardFindings:
    """Check all timelines of a tenant shard. Raises RemoteStorageError."""
    findings = ShardFindings()
    names = await remote.list_directories(timelines_prefix(shard))
    for timeline_id in (TimelineId.parse(name) for name in names if len(name) == 32):
        findings.timelines.add(timeline_id)
        prefix = timeline_prefix(shard, timeline_id)
        try:
            found = await _newest_index(remote, shard, timeline_id)
        except ObjectNotFound:
            lost = "the timeline, unless it is being created just now or its creation never finished"
            findings.damage.append(Damage(prefix, "it has no index", lost))
        except CorruptionError as error:
            lost = (
                "the timeline, until its index is restored: its layers exist, but only the index says which of them are valid"
            )
            findings.damage.append(Damage(prefix, str(error), lost))
        else:
            if found is not None:
                reader, index = found
                findings.indexes[timeline_id] = index
                findings.objects += 1
                await _check_layers(remote, reader, index, findings)
    for timeline_id, index in findings.indexes.items():
        if index.ancestor_timeline is not None and index.ancestor_timeline not in findings.indexes:
            what = f"it branched from timeline {index.ancestor_timeline}, whose index is missing or corrupt"
            findings.damage.append(Damage(timeline_prefix(shard, timeline_id), what, "what it has inherited"))
    return findings


async def _newest_index(
    remote: RemoteStorage, shard: TenantShardId, timeline_id: TimelineId
) -> tuple[LayerOwner, IndexPart] | None:
    """Return the index that the next attachment would read, with its reader, or None if the timeline is deleted.

    Raises CorruptionError, ObjectNotFound.
    """
    written = await written_generations(remote, shard, timeline_id)
    if not written:
        raise ObjectNotFound(f"timeline {shard}/{timeline_id} has no index")
    reader = LayerOwner(shard, timeline_id, written[-1][0])
    key, content = await read_newest(remote, reader)
    return None if content.startswith(DELETED) else (reader, await load_index(remote, key, content))


async def _check_layers(remote: RemoteStorage, reader: LayerOwner, index: IndexPart, findings: Findings) -> None:
    slots = asyncio.Semaphore(_PARALLEL_LAYERS)

    async def check_layer(name: LayerName) -> None:
        async with slots:
            findings.damage += await _layer_damage(remote, reader, index, name)
        findings.objects += 1
        findings.bytes += index.layers[name].file_size

    async with asyncio.TaskGroup() as group:
        for name in sorted(index.layers):
            group.create_task(check_layer(name))


async def _layer_damage(remote: RemoteStorage, reader: LayerOwner, index: IndexPart, name: LayerName) -> list[Damage]:
    metadata = index.layers[name]
    key = layer_key(metadata.writer(reader), name)
    found: list[check.Damage] = []
    for _ in range(2):  # an answer may break off
        try:
            found = await check.find_damage(partial(remote.get, key), name, reader.timeline_id, metadata.file_size)
        except ObjectNotFound:
            found = [check.Damage("it is missing", name)]
        except CorruptionError as error:  # of its encryption
            found = [check.Damage(str(error), name)]
        if not found:
            return []
    try:
        now = await _newest_index(remote, reader.shard, reader.timeline_id)
    except (CorruptionError, ObjectNotFound):
        now = reader, index
    if now is None or now[1].layers.get(name) != metadata:
        return []
    return [Damage(key, each.what, describe(each.lost)) for each in found]
