"""Uploads what the bucket has lost from the files of a tenant that is not loaded: before an attachment, or on another node.

Invariant: an object is written only where there is none, or a list that fails the checksum in its name; under its old key, and
from bytes that pass their checksums. An index is restored only if the bucket has neither an index nor a deletion mark of the
same or a later generation.
"""

import asyncio
import contextlib
import logging
import re
from collections.abc import Collection
from pathlib import Path

from neon_services.ground.disk import read_file
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.pageserver.layers.check import find_damage
from neon_services.pageserver.layers.layer import LayerEnvironment
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import index_key, layer_key, timeline_prefix, timelines_prefix
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.remote.index_copies import IndexCopies
from neon_services.pageserver.remote.index_part import DELETED, lists_named, load_index, newest_indexes
from neon_services.pageserver.remote.layer_lists import is_intact_list
from neon_services.pageserver.remote.takeover import read_newest

log = logging.getLogger(__name__)


class Restore:
    """Restores lost objects from the directory of one tenant shard. The methods raise RemoteStorageError and OSError."""

    def __init__(self, remote: RemoteStorage, environment: LayerEnvironment, shard: TenantShardId, directory: Path) -> None:
        self._remote, self._environment, self._shard = remote, environment, shard
        self._timelines, self._copies = directory / "timelines", IndexCopies(directory, environment.disk)

    def local_timelines(self) -> list[TimelineId]:
        disk = self._environment.disk
        names = disk.names(self._timelines) if disk.exists(self._timelines) else []
        return [TimelineId.parse(name) for name in names if re.fullmatch("[0-9a-f]{32}", name)]

    async def indexes(self, generation: int, existing: Collection[TimelineId] | None = None) -> int:
        """Restore indexes and their lists for the attachment with this generation, and return the number of objects.

        Without the list of ``existing`` timelines, none is restored if another node has had the tenant since this one: that may
        have deleted a timeline so long ago that the mark is gone.
        """
        ours, restored = self._copies.generation(), 0
        if ours is None or ours > generation:
            return 0
        newest = {timeline: found for timeline, (found, _) in (await newest_indexes(self._remote, self._shard)).items()}
        for timeline_id in self._copies.timelines_with_lists():
            if newest.get(timeline_id, -1) >= ours:
                restored += await self._lists_of(timeline_id, generation)
        if existing is None and any(ours < found < generation for found in newest.values()):
            return restored
        for timeline_id in self.local_timelines():
            is_lost = newest.get(timeline_id, -1) < ours and (existing is None or timeline_id in existing)
            if is_lost and (index := self._copies.read(timeline_id)) is not None:
                await self._put(index_key(LayerOwner(self._shard, timeline_id, ours)), index.to_json())
                restored += 1
        return restored

    async def _lists_of(self, timeline_id: TimelineId, generation: int) -> int:
        """Restore the missing and corrupt layer lists that the newest index names, and return their number."""
        prefix, restored = timeline_prefix(self._shard, timeline_id), 0
        try:
            _, content = await read_newest(self._remote, LayerOwner(self._shard, timeline_id, generation))
        except CorruptionError as error:
            log.error("timeline %s: no list of layers is restored: %s", timeline_id, error)
            return 0
        for name in lists_named(content):
            key, stored = prefix + name, b""
            with contextlib.suppress(ObjectNotFound, CorruptionError):  # an encrypted bucket notices the damage itself
                stored = await self._remote.get(key)
            if not is_intact_list(name, stored) and is_intact_list(name, copy := self._copies.read_list(timeline_id, name)):
                await self._environment.writes.carry_out(key, self._remote.put(key, copy))
                log.warning("object %s was missing or corrupt: uploaded it again from this node's files", key)
                restored += 1
        return restored

    async def layers(self, generation: int, existing: Collection[TimelineId]) -> int:
        """Restore the missing layers that these timelines' newest indexes name, up to this generation. Return the count."""
        local, restored = [timeline_id for timeline_id in self.local_timelines() if timeline_id in existing], 0
        present = set(await self._remote.list_keys(timelines_prefix(self._shard)) if local else ())
        for timeline_id in local:
            prefix, names = (
                timeline_prefix(self._shard, timeline_id),
                self._environment.disk.names(self._timelines / str(timeline_id)),
            )
            if any(prefix + name.replace("-v1-", "-") not in present for name in names):
                restored += await self._layers_of(timeline_id, generation, present)
        return restored

    async def _layers_of(self, timeline_id: TimelineId, generation: int, present: Collection[str]) -> int:
        reader, disk, restored = LayerOwner(self._shard, timeline_id, generation), self._environment.disk, 0
        try:
            key, content = await read_newest(self._remote, reader)
            layers = {} if content.startswith(DELETED) else (await load_index(self._remote, key, content)).layers
        except (CorruptionError, ObjectNotFound) as error:
            log.error("timeline %s: no layer is restored: %s", reader, error)
            return 0
        for name, metadata in layers.items():
            key, size = layer_key(metadata.writer(reader), name), metadata.file_size
            path = self._timelines / str(timeline_id) / name.local(metadata.generation)
            if key not in present and metadata.shard is None and disk.size_of(path) == size:
                content = await asyncio.to_thread(read_file, disk, path, size)
                if await is_intact(content, name, timeline_id, size):
                    await self._put(key, content)
                    restored += 1
        return restored

    async def _put(self, key: str, content: bytes) -> None:
        async def put() -> None:
            await self._remote.put_new(key, content)

        await self._environment.writes.carry_out(key, put())
        log.warning("object %s was missing from the bucket: uploaded it again from this node's files", key)


async def is_intact(content: bytes, name: LayerName, timeline_id: TimelineId, size: int) -> bool:
    """Return whether the bytes are an intact file of the named layer."""

    async def read(start: int, end: int) -> bytes:
        return content[start:end]

    return not await find_damage(read, name, timeline_id, size)
