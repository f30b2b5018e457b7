"""A secondary location: copies of the layers that a tenant's attached location has on its disk, for a fast failover.

Invariants: it only reads the bucket. Its files have the names and places of an attached tenant's, so an attachment keeps
those that its index names, checks them as any others, and deletes the rest. Attached tenants have the disk first.
The files of an earlier attachment on this node may be the only copy, so they stay until the first heatmap.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from msgspec import Meta, Struct
from prometheus_client import Counter

from neon_services.ground.disk import Disk
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.ground.supervision import supervise
from neon_services.pageserver.layers.names import parse_layer_name
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import layer_key
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.remote.index_copies import IndexCopies
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

IDLE_S = 86400.0  #: the copies are deleted after this long without a heatmap
_DOWNLOADED = Counter("pageserver_secondary_downloaded_bytes", "Bytes of layers that secondary locations have downloaded")


class HotLayer(Struct):
    """One row of a heatmap."""

    timeline_id: str
    name: str  #: the local file's name, with its generation
    size: Annotated[int, Meta(ge=0)]


class Heatmap(Struct):
    """The layers worth a copy, most recently used first."""

    layers: list[HotLayer]


def heatmap_of(timelines: Iterable[Timeline]) -> Heatmap:
    """Return the heatmap of an attached tenant.

    It includes layers that the bucket has lost, because the secondary may have the last copy.
    """
    layers = [
        layer
        for timeline in timelines
        for layer in timeline.layer_map.layers
        if layer.uploaded and (layer.resident or layer.remote_key in timeline.uploads.lost)
    ]
    layers.sort(key=lambda layer: -layer.access_time)
    return Heatmap([HotLayer(layer.path.parent.name, layer.path.name, layer.file_size) for layer in layers])


class Downloads:
    """The download state that all secondaries of a pageserver share.

    Only one downloads at a time, because a download passes through memory.
    """

    def __init__(self, remote: RemoteStorage, disk: Disk) -> None:
        self.remote, self.disk = remote, disk
        self.turn = asyncio.Lock()
        self.has_room: Callable[[int], bool] = lambda _: True  #: returns whether the disk has room for that many more bytes


class Secondary:
    """The copies of one tenant shard."""

    def __init__(self, shard: TenantShardId, directory: Path, downloads: Downloads) -> None:
        self._shard, self._directory, self._downloads = shard, directory / "timelines", downloads
        self._wanted: dict[Path, tuple[str, int]] = {}  # key and size of the object, by its place here
        self._index_copies = IndexCopies(directory, downloads.disk)
        self._task: asyncio.Task[None] | None = None
        self.told_at = time.time()

    def follow(self, heatmap: Heatmap) -> None:
        """Start to make the local layers match the heatmap exactly, in the background. Raises ValueError."""
        wanted = {}
        for layer in heatmap.layers:
            timeline_id, (name, generation) = TimelineId.parse(layer.timeline_id), parse_layer_name(layer.name)
            if generation is None:
                raise ValueError(f"layer {layer.name} has no generation")
            key = layer_key(LayerOwner(self._shard, timeline_id, generation), name)
            wanted[self._directory / str(timeline_id) / name.local(generation)] = key, layer.size
        self._index_copies.clear()
        self._wanted, self.told_at = wanted, time.time()
        if self._task is None or self._task.done():
            self._task = supervise("downloads of a secondary location", self._catch_up, subject=str(self._shard))

    async def stop(self) -> None:
        """End the downloads."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def files(self) -> list[Path]:
        """The copies, those used longest ago first."""
        disk = self._downloads.disk
        timelines = [self._directory / name for name in disk.names(self._directory)] if disk.exists(self._directory) else []
        rank = {path: number for number, path in enumerate(self._wanted)}
        return sorted((at / name for at in timelines for name in disk.names(at)), key=lambda path: -rank.get(path, len(rank)))

    def evict(self, wanted_bytes: float) -> int:
        """Delete copies until the requested bytes are free, and return how many bytes were freed."""
        freed, disk = 0, self._downloads.disk
        for path in self.files() if wanted_bytes > 0 and self._index_copies.generation() is None else ():
            if freed < wanted_bytes and not path.suffix:
                freed += disk.size_of(path) or 0
                self._wanted.pop(path, None)
                disk.unlink(path)
        return freed

    async def _catch_up(self) -> None:
        downloads, done = self._downloads, None
        while done is not self._wanted:
            done = self._wanted
            for path in set(self.files()) - done.keys():
                downloads.disk.unlink(path)
            for path, (key, size) in list(done.items()):
                if path in self._wanted and downloads.disk.size_of(path) != size:
                    async with downloads.turn:
                        if not downloads.has_room(size):
                            break
                        downloads.disk.mkdir(path.parent)
                        with suppress(ObjectNotFound):  # compaction has replaced it, as the next heatmap says
                            # a cancelled download may go on in its thread, beside an attachment's of the same layer
                            await downloads.remote.get_file(key, path.with_suffix(".copy"))
                            downloads.disk.rename(path.with_suffix(".copy"), path)
                            _DOWNLOADED.inc(size)
