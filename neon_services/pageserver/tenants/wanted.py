"""The timelines that computes wait for while their tenant is loaded. With many branches, the whole load takes a minute."""

import asyncio
from collections.abc import Collection, Iterator, Mapping

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.remote.index_part import IndexPart


class Wanted:
    def __init__(self) -> None:
        self._loaded: dict[TimelineId, asyncio.Event] = {}

    async def wait(self, timeline_id: TimelineId) -> None:
        """Wait until the timeline is loaded, or the tenant's load has ended."""
        await self._loaded.setdefault(timeline_id, asyncio.Event()).wait()

    def unread(self, unread: Collection[TimelineId], indexes: Mapping[TimelineId, IndexPart]) -> list[TimelineId]:
        """Return the timelines in ``unread`` whose index a wanted timeline needs next: its own index, or an ancestor's."""
        lacking = (_lineage(timeline_id, indexes)[-1] for timeline_id in self._loaded)
        return [timeline_id for timeline_id in dict.fromkeys(lacking) if timeline_id in unread]

    def loadable(self, indexes: Mapping[TimelineId, IndexPart]) -> Iterator[TimelineId]:
        """The wanted timelines that need no further index, each after its ancestors. The caller loads them."""
        for timeline_id in list(self._loaded):
            lineage = _lineage(timeline_id, indexes)
            root = indexes.get(lineage[-1])
            if root is not None and root.ancestor_timeline is None and not any(indexes[i].deleted_at for i in lineage):
                yield from reversed(lineage)
                self._loaded.pop(timeline_id).set()

    def end(self) -> None:
        while self._loaded:
            self._loaded.popitem()[1].set()


def _lineage(timeline_id: TimelineId, indexes: Mapping[TimelineId, IndexPart]) -> list[TimelineId]:
    """The timeline and its ancestors, up to the first one whose index is not there."""
    lineage = [timeline_id]
    while (index := indexes.get(lineage[-1])) and index.ancestor_timeline and index.ancestor_timeline not in lineage:
        lineage.append(index.ancestor_timeline)
    return lineage
