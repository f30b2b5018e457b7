"""Reading a tenant's indexes, and taking them over from an older attachment, whose node may still run and know nothing of it.

Two attachments agree through the bucket alone, each by writing first and looking afterwards:

* the new one puts a claim where the index of its own generation will be, then reads the newest index of an older generation;
* the old one uploads an index, then looks for anything of a newer generation, and only when there is nothing does it delete
  objects or tell safekeepers that WAL is not needed any more (upload_queue.py).

Invariant: whatever an older attachment did on the strength of an index, a newer one has read that index.

Of a deleted timeline a mark stays in place of the index for a day: an older attachment that lives on may write layers and
indexes again, and without the mark the next one would take them for the timeline.
"""

import asyncio
import logging
import time

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage, RemoteStorageError
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import index_key, parse_index_generation, timeline_prefix
from neon_services.pageserver.layers.remote_writes import RemoteWrites
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.remote.index_part import (
    DELETED,
    FEW_TIMELINES,
    IndexPart,
    list_tenant,
    list_timelines,
    load_index,
    newest_generation,
    self_contained,
    written_generations,
)

log = logging.getLogger(__name__)

CLAIM = b'{"claimed": true}'
_PARALLEL_REQUESTS = 8
_MARK_KEPT_S = 24 * 3600  # an attachment that should have ended does not write for longer


def deletion_mark() -> bytes:
    """Return the content that replaces the index when a timeline's last layer is deleted."""
    return b'{"deleted": %d}' % time.time()


def is_expired(deleted_s: float) -> bool:
    return time.time() > deleted_s + _MARK_KEPT_S


async def find_marks(remote: RemoteStorage, shard: TenantShardId, generation: int) -> dict[TimelineId, float]:
    """Return the timelines whose only object has the size of a deletion mark, each with that object's time.

    No index is so short. For a tenant with few timelines, return nothing.
    """
    timelines = await list_timelines(remote, shard)
    listing, marks = await list_tenant(remote, shard) if len(timelines) > FEW_TIMELINES else {}, {}
    for timeline in timelines:
        if len(objects := listing.get(str(timeline), {})) == 1:
            ((name, stored),) = objects.items()
            if stored.size == len(deletion_mark()) and 0 < (parse_index_generation(name) or 0) <= generation:
                marks[timeline] = stored.modified_s
    return marks


async def sweep_mark(remote: RemoteStorage, writes: RemoteWrites, owner: LayerOwner) -> None:
    """Clean up after a deleted timeline, unless a newer attachment does. Raises RemoteStorageError, CorruptionError."""
    if 0 <= await newest_generation(remote, owner) <= owner.generation:
        key, content = await read_newest(remote, owner)
        if content.startswith(DELETED):
            await _clean_up(remote, writes, owner, key, content)


async def read_newest(remote: RemoteStorage, owner: LayerOwner) -> tuple[str, bytes]:
    """The key and the content of the newest index that our generation may know, or of the mark in its place. A claim is none.

    Raises CorruptionError.
    """
    for generation, key in reversed(await written_generations(remote, owner.shard, owner.timeline_id)):
        if generation <= owner.generation and (content := await remote.get(key)) != CLAIM:
            return key, content
    claimed = index_key(owner)
    raise CorruptionError(f"{claimed} refers to a timeline that has no index left: restore one from a backup of the bucket")


async def _take_over(
    remote: RemoteStorage, writes: RemoteWrites, owner: LayerOwner, newest_key: str
) -> tuple[str, bytes] | None:
    """The index of this generation, made from the newest older one when there is none yet: its key and content.

    None when the timeline is deleted. A damaged index is not copied. Cut off anywhere, it begins anew.
    """
    key = index_key(owner)
    if newest_key != key:
        await writes.carry_out(key, remote.put(key, CLAIM))
    try:
        found, content = await read_newest(remote, owner)
    except (CorruptionError, ObjectNotFound):
        if newest_key == key or await remote.list_keys(timeline_prefix(owner.shard, owner.timeline_id)) not in ([key], []):
            raise
        await writes.carry_out(key, remote.delete([key]))  # the older attachment has just swept its mark
        return None
    if content.startswith(DELETED):
        try:
            await _clean_up(remote, writes, owner, found, content)
        except RemoteStorageError as error:  # the tenant's other timelines must load
            log.warning("objects of the deleted timeline %s stay for now: %s", owner, error)
        return None
    if found != key:
        content = await self_contained(await load_index(remote, found, content), content)
        await writes.carry_out(key, remote.put(key, content))
    return key, content


async def _clean_up(remote: RemoteStorage, writes: RemoteWrites, owner: LayerOwner, mark_key: str, mark: bytes) -> None:
    """Delete what an older attachment has written since the timeline was deleted, and in the end the mark."""
    left = [key for key in await remote.list_keys(timeline_prefix(owner.shard, owner.timeline_id)) if key != mark_key]
    if left:
        await writes.carry_out(mark_key, remote.delete(left))
    if is_expired(int(mark.removeprefix(DELETED)[:-1])):
        await writes.carry_out(mark_key, remote.delete([mark_key]))


async def read_indexes(
    remote: RemoteStorage, writes: RemoteWrites, owners: dict[LayerOwner, str], *, may_write: bool
) -> tuple[dict[TimelineId, IndexPart], dict[TimelineId, str]]:
    """The indexes of timelines, and of those that cannot be used the reason. Raises RemoteStorageError.

    ``owners`` has the keys of the newest ones; with ``may_write`` they are taken over.
    """
    slots = asyncio.Semaphore(_PARALLEL_REQUESTS)
    indexes: dict[TimelineId, IndexPart] = {}
    damaged: dict[TimelineId, str] = {}

    async def read(owner: LayerOwner, key: str) -> None:
        try:
            async with slots:
                if may_write:
                    taken = await _take_over(remote, writes, owner, key)
                else:
                    taken = await read_newest(remote, owner)
            if taken is None or taken[1].startswith(DELETED):
                return
            key, content = taken
            indexes[owner.timeline_id] = await load_index(remote, key, content)
        except CorruptionError as error:
            damaged[owner.timeline_id] = str(error)

    # all end before this does: a copy that an attempt writes late would replace what the next one has written
    for failure in await asyncio.gather(*(read(owner, key) for owner, key in owners.items()), return_exceptions=True):
        if failure is not None:
            raise failure
    return indexes, damaged
