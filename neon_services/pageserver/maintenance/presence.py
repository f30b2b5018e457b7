"""Finds missing indexes and missing or truncated layers in the bucket, and uploads them again while this node has them.

The scrubber would take days to get there. This only lists objects, which costs one request for 1,000 objects.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from neon_services.ground.errors import NeonError
from neon_services.ground.remote_storage import RemoteStorage
from neon_services.ground.supervision import report_failure
from neon_services.ground.text import common_prefix
from neon_services.pageserver.layers.layer_map import LayerView
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.remote_layout import index_key, timeline_prefix
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.maintenance.repair import scrub_index, scrub_layer
from neon_services.pageserver.timeline.timeline import Timeline

PERIOD_S = 300.0
_FIRST_DELAY_S = 60.0  # until tenants are loaded
_FEW_LAYERS = 200  # more are listed in a thread
_Layers = dict[str, tuple[LayerName, int]]  # name and size, by key


@dataclass(slots=True)
class PresenceCheck:
    remote: RemoteStorage
    timelines: Callable[[], Iterable[Timeline]]
    #: Which of these generations the control plane confirms; None without one.
    validate: Callable[[dict[TenantShardId, int]], Awaitable[set[TenantShardId]]] | None = None

    async def run(self) -> None:
        """Check the bucket periodically, until cancelled."""
        await asyncio.sleep(_FIRST_DELAY_S)
        while True:
            await self.check()
            await asyncio.sleep(PERIOD_S)

    async def check(self) -> None:
        """Check the objects of all active timelines once. Raises RemoteStorageError."""
        # Sixteen listings at most, however many tenants there are, and only one of them in memory.
        groups: dict[str, list[Timeline]] = defaultdict(list)
        for timeline in self.timelines():
            if timeline.state == "Active" and timeline.uploads.remote_consistent_lsn and not timeline.uploads.paused:
                groups[str(timeline.tenant_id)[0]].append(timeline)
        for timelines in groups.values():
            expected = {timeline: await _uploaded_layers(timeline) for timeline in timelines}  # before the listing begins
            indexes = {timeline: _index_keys(timeline) for timeline in timelines}
            keys = [key for timeline, layers in expected.items() for key in (*indexes[timeline], *layers)]
            present = {one.key: one.size for one in await self.remote.list_objects(common_prefix(keys))}
            for timeline, layers in expected.items():
                try:
                    await self._repair(timeline, indexes[timeline], layers, present)
                except (NeonError, OSError) as error:
                    report_failure("repair of missing objects", error, subject=f"timeline {timeline}", then="; retrying")

    async def _repair(self, timeline: Timeline, index: set[str], layers: _Layers, present: dict[str, int]) -> None:
        lost = timeline.uploads.lost
        if any(key not in present for key in index & _index_keys(timeline)) or index_key(timeline.owner) in lost:
            shard = timeline.tenant_shard_id
            is_assigned = self.validate is not None and shard in await self.validate({shard: timeline.owner.generation})
            await scrub_index(timeline, is_assigned=is_assigned)
        if index_key(timeline.owner) in lost:  # no layer is uploaded without it
            return
        for key, (name, size) in layers.items():
            was_missing = lost.get(key) == "missing"
            has_changed = (key not in present) != was_missing  # it has vanished, or an operator has restored it
            if has_changed or (key not in lost and present[key] != size):
                await scrub_layer(timeline, name)


def _index_keys(timeline: Timeline) -> set[str]:
    """Return the object keys of the timeline's index and of its layer lists."""
    prefix = timeline_prefix(timeline.owner.shard, timeline.timeline_id)
    return {index_key(timeline.owner), *(prefix + name for name in timeline.uploads.index_lists)}


async def _uploaded_layers(timeline: Timeline) -> _Layers:
    """Return the name and size of each uploaded layer, by object key.

    Holding the layers themselves would keep them from being deleted.
    """

    def listed(view: LayerView) -> _Layers:
        return {layer.remote_key: (layer.name, layer.file_size) for layer in view.layers.values() if layer.uploaded}

    view = timeline.layer_map.view
    return await asyncio.to_thread(listed, view) if len(view.layers) > _FEW_LAYERS else listed(view)
