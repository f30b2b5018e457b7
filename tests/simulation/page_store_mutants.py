"""Planted bugs in the page store: functions that take the place of production code, with one rule broken.

Each is planted by its decorator, which names what it replaces; most call the original and spoil what it does.
"""

import asyncio
import dataclasses
from collections.abc import Callable
from typing import Any

import numpy as np

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.compaction import detach, image_creation
from neon_services.pageserver.compaction.image_creation import partitions_of, write_images
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.remote_layout import index_key
from neon_services.pageserver.layers.remote_writes import RemoteWrites
from neon_services.pageserver.layers.rows import Rows
from neon_services.pageserver.read import ancestry
from neon_services.pageserver.remote import takeover
from neon_services.pageserver.remote.index_part import IndexPart, find_indexes
from neon_services.pageserver.remote.upload_queue import UploadQueue
from neon_services.pageserver.tenants import manager as tenant_manager
from neon_services.pageserver.tenants import tenant
from neon_services.pageserver.timeline.retention import Retention
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.pageserver.timeline.uploads import TimelineUploads
from neon_services.storage_scrubber.unnamed import Unnamed
from simulation.page_store import events
from tests.simulation.replacements import Mutants

MUTANTS = Mutants()
_replaces = MUTANTS.replaces


# --- uploads

_upload_layers, _upload, _ended = UploadQueue._upload_layers, TimelineUploads.upload, RemoteWrites.ended


@_replaces((UploadQueue, "_upload_layers"), within=20)
async def uploads_the_index_first(self: UploadQueue, layers: list[Any]) -> None:
    """Does not wait for the layers before it uploads the index that names them."""
    self.late = asyncio.get_running_loop().create_task(_upload_layers(self, layers))  # type: ignore[attr-defined]


@_replaces((UploadQueue, "_is_ours"), within=500)
async def deletes_without_looking(self: UploadQueue) -> bool:
    """Deletes objects without looking whether a newer attachment may need them."""
    return True


@_replaces((TimelineUploads, "upload"), within=20)
def believes_what_is_queued(self: TimelineUploads, layers: list[Layer]) -> None:
    """Raises remote_consistent_lsn when the upload begins, not when it has ended."""
    _upload(self, layers)
    lsn = self._current_index().disk_consistent_lsn
    if lsn > self.remote_consistent_lsn:
        self._remote_consistent.advance(lsn)


@_replaces((Timeline, "index"), within=20)
def uploads_what_is_in_memory(self: Timeline) -> IndexPart:
    """Says in the index that everything ingested is in layers, though a part has not been flushed."""
    return dataclasses.replace(_index(self), disk_consistent_lsn=self.last_record_lsn)


@_replaces((TimelineUploads, "remote_consistent_lsn_visible"), within=500)
def tells_without_asking(self: TimelineUploads) -> Lsn:
    """Tells safekeepers what is uploaded without asking whether its generation is the newest."""
    return self.remote_consistent_lsn


@_replaces((TimelineUploads, "wait"), within=50)
async def answers_at_once(self: TimelineUploads, timeout_s: float | None = None) -> None:
    """Answers that a timeline is made, or deleted, before the bucket knows."""


@_replaces((RemoteWrites, "ended"), within=1500)
async def forgets_what_is_under_way(self: RemoteWrites, prefix: str) -> None:
    """Attaches a tenant while writes of its last attachment may still land."""


# --- takeover


@_replaces((takeover, "_take_over"), within=1500)
async def reads_before_it_claims(remote: Any, writes: RemoteWrites, owner: Any, newest_key: str) -> tuple[str, bytes] | None:
    """Takes a timeline over by reading the older index first and writing its own then."""
    key, content = index_key(owner), await remote.get(newest_key)
    if content.startswith(takeover.DELETED):
        return None
    await asyncio.sleep(2)  # a busy bucket
    await writes.carry_out(key, remote.put(key, content))
    return key, content


@_replaces((tenant, "find_indexes"), (tenant_manager, "find_indexes"), within=300)
async def attaches_any_generation(remote: Any, shard: Any, generation: int, known: Any = ()) -> Any:
    """Attaches a tenant with a generation that is older than the bucket's."""
    return await find_indexes(remote, shard, 1 << 30, known)


# --- the sweep of an operator

_find_unnamed = events.find_unnamed


@_replaces((events, "find_unnamed"), within=100)
async def sweeps_what_is_new(*arguments: Any) -> list[Unnamed]:
    """Deletes what the newest attachment has written and not named yet."""
    found = await _find_unnamed(*arguments)
    return [dataclasses.replace(each, kept="") if "newest attachment" in each.kept else each for each in found]


# --- history

_advance, _new_retention, _new_timeline, _index = Retention.advance, Retention.__init__, Timeline.__init__, Timeline.index


@_replaces((Timeline, "__init__"), within=50)
def branches_unseen(self: Timeline, *arguments: Any) -> None:
    """Removes layers that only a branch needs."""
    _new_timeline(self, *arguments)
    if self.ancestor is not None:
        self.ancestor.branches.discard(self)


@_replaces((Retention, "advance"), within=200)
def forgets_leases(self: Retention, cutoff_lsn: Lsn, now_ms: int) -> list[Lsn]:
    """Removes layers that only a lease needs."""
    return [lsn for lsn in _advance(self, cutoff_lsn, now_ms) if lsn in self._readers]


@_replaces((Retention, "__init__"), within=1000)
def forgets_at_once(self: Retention, cutoff_lsn: Lsn, leased_lsns: Any = (), valid_until_ms: int = 0) -> None:
    """Forgets history after a start before the holders of leases could ask again."""
    _new_retention(self, cutoff_lsn, leased_lsns, valid_until_ms)
    self._leases_known_ms = 0


@_replaces((Timeline, "index"), within=1500)
def leases_end_with_the_process(self: Timeline) -> IndexPart:
    """Does not write into the index which LSNs below the cutoff are leased."""
    return dataclasses.replace(_index(self), leased_lsns=())


@_replaces((Timeline, "index"), within=50)
def moves_the_cutoff_back(self: Timeline) -> IndexPart:
    """Does not write the cutoff into the index: the next attachment offers history that is gone."""
    return dataclasses.replace(_index(self), latest_gc_cutoff_lsn=self._index.latest_gc_cutoff_lsn)


@_replaces((Retention, "keeps"), within=50)
def keeps_everything(self: Retention, lsn: Lsn) -> bool:
    """Answers for history that is not kept any more."""
    return True


# --- layers

_replace_layers, _evict, _sorted = Timeline.replace_layers, Layer.evict, Rows.sorted


@_replaces((Layer, "when_unused"), within=1000)
def deletes_under_readers(self: Layer, call: Callable[..., None]) -> None:
    """Deletes a layer that has left the timeline though a reader may still need it."""
    call(self.remote_key, self.path)


@_replaces((Timeline, "replace_layers"), within=20)
def replaces_in_two_steps(self: Timeline, *, add: Any = (), remove: Any = (), draft: Any = None) -> None:
    """Takes merged layers away a moment before the new one is there."""
    if add and remove:
        _replace_layers(self, remove=remove)
        asyncio.get_running_loop().call_later(0.1, lambda: _replace_layers(self, add=add))
    else:
        _replace_layers(self, add=add, remove=remove)


@_replaces((image_creation, "keys_in_range"), within=200)
async def images_of_own_keys(timeline: Timeline, start: Any, end: Any, lsn: Lsn) -> Any:
    """Writes images of a branch without the pages that it inherits."""
    found = [layer.scan(start, end, INVALID_LSN, Lsn(lsn + 1)) for layer in timeline.in_memory_layers()]
    found += await timeline.layer_map.view.keys_in_range(start, end, lsn)
    none = np.empty(0, np.uint64)
    return ancestry.unique_keys(*(np.concatenate([none, *(part[half] for part in found)]) for half in (0, 1)))


@_replaces((Layer, "evict"), within=30)
def evicts_the_only_copy(self: Layer) -> bool:
    """Drops local files whose layers are not in the bucket yet."""
    self.uploaded = True
    return _evict(self)


@_replaces((Layer, "_give_up_local_copy"), within=200)
def keeps_what_is_damaged(self: Layer, error: Exception) -> None:
    """Does not replace a local file that fails its checksums."""
    raise error


@_replaces((Rows, "sorted"), within=20)
def loses_the_order(self: Rows) -> Rows:
    """Writes the records of one page at one LSN in any order."""
    return _sorted(self.take(slice(None, None, -1)))


@_replaces((ancestry, "reaches"), within=2000)
async def does_not_wait_for_the_ancestor(ancestor: Timeline, branch_lsn: Lsn) -> None:
    """Reads what a branch inherits before it has been received again."""


@_replaces((detach, "_inherit"), within=200)
async def detaches_with_a_part(timeline: Timeline) -> None:
    """Lets a detached branch forget its ancestor without images of all that it inherits."""
    for partition in partitions_of(timeline)[1:]:
        images = await write_images(timeline, partition.key_start, partition.key_end, timeline.ancestor_lsn, 0)
        timeline.replace_layers(add=images)
