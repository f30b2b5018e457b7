"""Copies a timeline's index and the layers that it names. Each is verified first, and a layer is copied only once."""

import asyncio
from dataclasses import dataclass

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.mirror.formats import Blob
from neon_services.mirror.store import Store, directory_of, for_each
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import layer_key
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.remote.index_part import DELETED, IndexPart, load_index, self_contained, written_generations
from neon_services.pageserver.remote.restore import is_intact
from neon_services.pageserver.remote.takeover import CLAIM

_AT_ONCE = 2  # of one project, so that a large one leaves room for others


@dataclass(frozen=True, slots=True)
class Index:
    key: str
    content: bytes  #: names all layers itself
    owner: LayerOwner
    parsed: IndexPart


async def read_index(source: RemoteStorage, ttid: TenantTimelineId) -> Index:
    """Return the index that a new attachment would read. Raises ObjectNotFound, CorruptionError, RemoteStorageError."""
    shard = TenantShardId(ttid.tenant_id, 0, 0)
    for generation, key in reversed(await written_generations(source, shard, ttid.timeline_id)):
        content = await source.get(key)
        if content.startswith(DELETED):
            break
        if content != CLAIM:
            parsed = await load_index(source, key, content)
            return Index(key, await self_contained(parsed, content), LayerOwner(shard, ttid.timeline_id, generation), parsed)
    raise ObjectNotFound(f"timeline {ttid} has no index")


async def copy_layers(
    source: RemoteStorage, store: Store, index: Index, copied: dict[str, Blob], memory: asyncio.Semaphore
) -> dict[str, Blob]:
    """The layers by key; new ones are added to ``copied``. Raises as read_index(), also when a compaction was faster."""
    layers = index.parsed.layers
    keys = {name: layer_key(metadata.writer(index.owner), name) for name, metadata in sorted(layers.items())}

    async def copy(name: LayerName) -> None:
        async with memory:
            content = await source.get(keys[name])
            if not await is_intact(content, name, index.owner.timeline_id, layers[name].file_size):
                raise CorruptionError(f"object {keys[name]} is corrupt: see docs/operate/corruption.md")
            copied[keys[name]] = await store.put(directory_of(str(index.owner.shard.tenant_id)), content)

    await for_each([name for name, key in keys.items() if key not in copied], copy, _AT_ONCE)
    return {key: copied[key] for key in keys.values()}
