"""A tenant shard attached to this node: its timelines, how they are loaded, made and deleted.

Invariants: a timeline exists exactly when its index is in remote storage, so creation returns only after the index is there,
and whatever a crash leaves without an index is removed at the next start; an index that has vanished is first restored from
its local copy. Of the local files only those that the index names with the right size are kept; ancestors are loaded before
their branches. Nothing is read or written before all writes of an earlier attachment have ended. A timeline whose index is
damaged is refused, and nothing is done that could make it worse. A timeline may serve reads and ingest WAL before its tenant is
Active, but only an Active tenant knows all branches: no history is forgotten and no timeline is created or deleted before.
"""

import asyncio
import itertools
import logging
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from neon_services.ground.errors import CorruptionError, StaleGeneration
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.ground.supervision import report_failure, supervise
from neon_services.pageserver.layers.layer import run_to_end
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import index_key, tenant_prefix, timeline_prefix, timelines_prefix
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.location_config import LocationConf, TenantConf
from neon_services.pageserver.remote.collected import has_lost_its_base
from neon_services.pageserver.remote.index_copies import IndexCopies
from neon_services.pageserver.remote.index_part import IndexPart, find_indexes, newest_generation
from neon_services.pageserver.remote.restore import Restore
from neon_services.pageserver.remote.takeover import deletion_mark, find_marks, is_expired, read_indexes, sweep_mark
from neon_services.pageserver.tenants.timeline_creation import TimelineCreation
from neon_services.pageserver.tenants.timelines import NodeResources, TenantTimelines
from neon_services.pageserver.tenants.wanted import Wanted
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

_ARCHIVE_WAIT_LSN_TIMEOUT_S = 60.0


class Tenant(TenantTimelines):
    """One attached tenant shard in one generation."""

    def __init__(self, node: NodeResources, shard: TenantShardId, conf: LocationConf, directory: Path) -> None:
        super().__init__(node, shard, conf, directory)
        self.state = "Attaching"  #: "Attaching", "Active", "Stopping" or "Broken"
        self.broken_reason = ""
        self.bucket_error = ""  #: why the last attempt to load failed, while it is "Attaching"
        self.has_refused_request = False  #: because it was still loading
        self.ready = asyncio.Event()  #: set when loading has ended, well or not
        self._creation = TimelineCreation(self)
        self.create_timeline = self._creation.create
        self.import_timeline = self._creation.import_timeline
        self.upgrade_timeline = self._creation.upgrade
        self._deleting: dict[TimelineId, asyncio.Task[None]] = {}
        self._load_task: asyncio.Task[None] | None = None
        self._index_copies = IndexCopies(directory, node.environment.disk)
        self.conf_is_saved = True
        self.wanted = Wanted()
        self._loaded_from: dict[TimelineId, IndexPart] = {}  # for the next attempt, while the tenant is loaded
        self._marked: dict[TimelineId, float] = {}  # when the timelines were deleted whose marks are in the bucket

    def start(self) -> None:
        """Load in the background."""
        self._load_task = supervise("loading a tenant", self._load_and_serve, subject=str(self.shard))

    # -- loading

    async def _load_and_serve(self) -> None:
        """Load the tenant and start to serve it.

        The supervisor retries after a failure, and until then clients are told the reason.
        """
        try:
            async with self.node.loads.take(self):
                await self._load()
        except RemoteStorageError as error:
            self.bucket_error = str(error)
            raise
        except Exception as error:
            self.state, self.broken_reason = "Broken", str(error) or repr(error)
            self._end_waits()
            raise
        self.state, self._loaded_from = "Active", {}
        self._end_waits()
        log.info("tenant %s is attached with generation %d: %d timelines", self.shard, self.generation, len(self.timelines))

    def _end_waits(self) -> None:
        self.ready.set()
        self.wanted.end()

    async def _load(self) -> None:
        remote = self.node.remote
        if not self.conf_is_saved:  # before any object has this generation
            self.conf.save(self.directory, sync=self.node.environment.sync, disk=self.node.environment.disk)
            self.conf_is_saved = True
        await self.node.environment.writes.ended(tenant_prefix(self.shard))
        await self._restore_indexes()
        indexes = dict(self._loaded_from)  # a claim must never replace the index of a timeline that runs
        self.damaged = {}
        self._marked = await find_marks(remote, self.shard, self.generation)
        for timeline_id in Restore(remote, self.node.environment, self.shard, self.directory).local_timelines():
            self._marked.pop(timeline_id, None)  # files are removed only when the mark was read
        known = {*self._marked, *indexes}
        # again until there is nothing new: an older attachment may make a branch before it can see that we have its ancestor
        while found := await find_indexes(remote, self.shard, self.generation, known):
            known |= found.keys()
            await self._read_indexes(found, indexes)
        if not known:
            await self._refuse_empty_storage()
        self._remove_unknown_timelines(indexes.keys() | self.damaged.keys())
        await self._copy(partial(self._index_copies.renew, self.generation, indexes, running=list(self._loaded_from)))
        order = _ancestors_first(indexes)
        for timeline_id in indexes.keys() - set(order):
            ancestor = indexes[timeline_id].ancestor_timeline
            self.damaged[timeline_id] = f"it branched from timeline {ancestor}, whose index is missing or corrupt"
        for timeline_id, reason in self.damaged.items():
            log.error("tenant %s: timeline %s cannot be used: %s", self.shard, timeline_id, reason)
        for timeline_id in order:
            if timeline_id not in self._loaded_from:
                self._start_timeline(timeline_id, indexes[timeline_id])

    async def _read_indexes(self, unread: dict[TimelineId, str], indexes: dict[TimelineId, IndexPart]) -> None:
        """Read the indexes a few at a time, so that the timelines which computes wait for can go first, and start at once."""
        while unread:
            some = list(itertools.islice(unread, self.node.indexes_at_once))
            if len(some) < len(unread):
                some = self.wanted.unread(unread, indexes) or some
            owners = {LayerOwner(self.shard, timeline_id, self.generation): unread.pop(timeline_id) for timeline_id in some}
            may_write = self.conf.mode != "AttachedStale"
            readable, damaged = await read_indexes(self.node.remote, self.node.environment.writes, owners, may_write=may_write)
            indexes |= readable
            self.damaged |= damaged
            self._marked |= dict.fromkeys(set(some) - readable.keys() - damaged.keys(), time.time())
            self._leave_out_baseless(indexes)
            for timeline_id in self.wanted.loadable(indexes) if unread else ():
                if timeline_id not in self.timelines:
                    await self._copy(partial(self._index_copies.write, timeline_id, indexes[timeline_id].to_json(), sync=False))
                    self._start_timeline(timeline_id, indexes[timeline_id])

    def _leave_out_baseless(self, indexes: dict[TimelineId, IndexPart]) -> None:
        """Drop the indexes of branches whose branch point was garbage-collected.

        Such a branch without layers of its own is the remains of a failed creation, which a client may repeat.
        """
        for timeline_id in [i for i, index in indexes.items() if has_lost_its_base(index, indexes)]:
            reason = "garbage collection of its ancestor has removed the history in which it begins"
            if indexes.pop(timeline_id).layers:
                self.damaged[timeline_id] = reason
            else:
                log.warning("tenant %s: timeline %s is not loaded: %s", self.shard, timeline_id, reason)

    def _start_timeline(self, timeline_id: TimelineId, index: IndexPart) -> None:
        timeline = self.timelines[timeline_id] = self._load_timeline(timeline_id, index)
        self._loaded_from[timeline_id] = index
        if timeline.is_deleted:
            timeline.state = "Stopping"
            self._delete_in_background(timeline)
        else:
            self._activate(timeline)

    async def _restore_indexes(self) -> None:
        """Upload lost indexes from their local copies.

        If the tenant's prefix is empty, do so only when a control plane says that the tenant belongs here, because the bucket
        may be the wrong one.
        """
        remote = self.node.remote
        restore = Restore(remote, self.node.environment, self.shard, self.directory)
        if self.conf.mode == "AttachedStale" or self.timelines or not restore.local_timelines():
            return
        if self.node.needs_validation or await remote.list_directories(timelines_prefix(self.shard)):
            await restore.indexes(self.generation)  # the check for missing objects uploads their layers

    async def _copy(self, write: Callable[[], None]) -> None:
        if self.conf.mode != "AttachedStale":
            try:
                await run_to_end(None, write)
            except OSError as error:
                report_failure("copying an index to the disk", error, subject=f"tenant {self.shard}")

    async def _refuse_empty_storage(self) -> None:
        """Raise CorruptionError when remote storage has lost everything of a tenant: the files here may be all that is left."""
        parent, disk = self.directory / "timelines", self.node.environment.disk
        names = disk.names(parent) if disk.exists(parent) else []
        layers = [name for name in names if any("-v1-" in file for file in disk.names(parent / name))]
        if layers and not await self.node.remote.list_keys(tenant_prefix(self.shard)):
            raise CorruptionError(
                f"remote storage has nothing under {tenant_prefix(self.shard)}, and {parent / layers[0]} has layers: is it the "
                "right bucket and prefix? Restore the bucket (docs/operate/corruption.md); or, to give up the data, delete the "
                "directory"
            )

    def _remove_unknown_timelines(self, known: set[TimelineId]) -> None:
        parent, disk = self.directory / "timelines", self.node.environment.disk
        for name in disk.names(parent) if disk.exists(parent) else ():
            if name not in {str(t) for t in known}:
                log.info(
                    "tenant %s: removing local timeline directory %s, which remote storage does not know", self.shard, name
                )
                disk.remove_tree(parent / name)

    def _load_timeline(self, timeline_id: TimelineId, index: IndexPart) -> Timeline:
        """A timeline as its index in remote storage says."""
        directory, disk = self.make_directory(timeline_id), self.node.environment.disk
        wanted = {layer.local(metadata.generation): metadata.file_size for layer, metadata in index.layers.items()}
        for name in disk.names(directory):
            if wanted.get(name) != disk.size_of(directory / name):
                log.info("timeline %s: removing local file %s, which its index does not name with this size", timeline_id, name)
                disk.unlink(directory / name)
        timeline = self.make_timeline(timeline_id, index)
        timeline.uploads.index_is_uploaded(index, newest=self.conf.mode != "AttachedStale")
        return timeline

    def _activate(self, timeline: Timeline) -> None:
        self.apply_mode(timeline)
        timeline.start()
        if not timeline.is_archived:
            self.node.services.activated(timeline)  # in mode AttachedStale, too: computes read here until told otherwise

    # -- settings

    def reconfigure(self, conf: LocationConf) -> None:
        """Take over another attach mode or other settings within the same generation."""
        assert conf.generation == self.conf.generation
        self.conf = conf
        self.effective = TenantConf(conf.tenant_conf, self.node.node_conf)
        for timeline in self.timelines.values():
            timeline.conf = self.effective
            if timeline.state == "Active":
                self.apply_mode(timeline)

    # -- timelines

    @property
    def may_forget(self) -> bool:
        """Whether history may be forgotten: this node alone may delete, and all branches are known."""
        return self.conf.mode == "AttachedSingle" and not self.damaged

    async def archive_timeline(self, timeline_id: TimelineId, *, archived: bool) -> None:
        """Keep a timeline that nobody uses in remote storage alone, or bring it back. Raises ApiError, LsnTimeout."""
        timeline = self.get_timeline(timeline_id)
        self.refuse_if_superseded(timeline)
        if timeline.is_archived == archived:
            return
        if archived:
            busy = [str(branch.timeline_id) for branch in timeline.branches if not branch.is_archived]
            busy += [f"{branch} (being created)" for branch in self._creation.branches_of(timeline_id)]
            if busy:
                raise ApiError(412, f"cannot archive timeline {timeline_id}: archive its branches first: {', '.join(busy)}")
            await timeline.latest_lsn(_ARCHIVE_WAIT_LSN_TIMEOUT_S)
            await timeline.freeze_and_flush()
        elif timeline.ancestor is not None and timeline.ancestor.is_archived:
            raise ApiError(412, f"cannot unarchive timeline {timeline_id}: unarchive {timeline.ancestor.timeline_id} first")
        await timeline.set_archived(archived)
        if archived:
            await self.node.services.stopping(timeline)
            timeline.relations.forget()
            for layer in timeline.layer_map.layers:
                layer.evict()
        else:
            self.node.services.activated(timeline)

    # -- deletion

    async def delete_timeline(self, timeline_id: TimelineId) -> None:
        """Make the deletion durable and carry it out in the background. Raises ApiError 404, 409, 412."""
        timeline = self.get_timeline(timeline_id)
        if timeline_id in self._deleting:
            raise ApiError(409, f"deletion of timeline {timeline_id} is already in progress")
        children = [str(t.timeline_id) for t in self.timelines.values() if t.ancestor is timeline]
        children += [f"{child} (being created)" for child in self._creation.branches_of(timeline_id)]
        if children:
            raise ApiError(412, f"cannot delete timeline {timeline_id}: it has child timelines {', '.join(children)}")
        if self.damaged:
            raise ApiError(
                412,
                f"cannot delete timeline {timeline_id}: it may be the ancestor of timelines whose indexes are corrupt: "
                f"{', '.join(map(str, self.damaged))}",
            )
        timeline.state = "Stopping"
        await self.node.services.stopping(timeline)
        await timeline.mark_deleted()
        self.refuse_if_superseded(timeline)
        self._delete_in_background(timeline)

    def _delete_in_background(self, timeline: Timeline) -> None:
        task = supervise("deleting a timeline", partial(self._delete, timeline), subject=str(timeline))
        self._deleting[timeline.timeline_id] = task
        task.add_done_callback(lambda _: self._deleting.pop(timeline.timeline_id, None))

    async def _delete(self, timeline: Timeline) -> None:
        await timeline.shutdown(flush=False)
        self._index_copies.remove(timeline.timeline_id)
        directory = self.timeline_directory(timeline.timeline_id)
        await asyncio.to_thread(self.node.environment.disk.remove_tree, directory, ignore_errors=True)
        remote, writes = self.node.remote, self.node.environment.writes
        prefix = timeline_prefix(self.shard, timeline.timeline_id)
        await writes.ended(prefix)  # or it would come back
        if (newest := await newest_generation(remote, timeline.owner)) > self.generation:
            raise StaleGeneration(f"the tenant is attached elsewhere with generation {newest}: timelines are deleted there")
        keys = await remote.list_keys(prefix)
        # the index that says so goes last: as long as it exists a restart resumes the deletion, and older ones do not say so
        last = index_key(timeline.owner)
        await writes.carry_out(prefix, remote.delete([key for key in keys if key != last]))
        await writes.carry_out(prefix, remote.put(last, deletion_mark()))
        self._marked[timeline.timeline_id] = time.time()
        self.timelines.pop(timeline.timeline_id, None)
        if timeline.ancestor is not None:
            timeline.ancestor.branches.discard(timeline)
        log.info("timeline %s is deleted", timeline)

    async def sweep_marks(self) -> None:
        """Remove the deletion marks that have expired. Raises RemoteStorageError, CorruptionError."""
        remote, writes = self.node.remote, self.node.environment.writes
        for timeline_id in [i for i, deleted_s in self._marked.items() if is_expired(deleted_s)]:
            if self.state != "Active" or self.conf.mode != "AttachedSingle":
                return
            if timeline_id not in self.timelines and timeline_id not in self._creation.under_way:
                sweep = sweep_mark(remote, writes, LayerOwner(self.shard, timeline_id, self.generation))
                await writes.carry_out(timeline_prefix(self.shard, timeline_id), sweep)  # a creation with this ID waits
                if await remote.list_keys(timeline_prefix(self.shard, timeline_id)):  # the store's clock may be behind ours
                    self._marked[timeline_id] = time.time()
                    continue
            self._marked.pop(timeline_id, None)

    # -- the end

    async def shutdown(self, *, flush: bool, upload_timeout_s: float = 5.0) -> None:
        """Stop all timelines; with ``flush`` in-memory data is written and, if there is time, uploaded."""
        if self.state != "Broken":
            self.state = "Stopping"
        tasks: list[asyncio.Task[Any]] = [*self._deleting.values(), *(task for task, _ in self._creation.under_way.values())]
        if self._load_task is not None:
            tasks.append(self._load_task)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._end_waits()

        async def stop(timeline: Timeline) -> None:
            await self.node.services.stopping(timeline)
            may_flush = flush and timeline.state == "Active"
            await timeline.shutdown(flush=may_flush, upload_timeout_s=upload_timeout_s)

        await asyncio.gather(*(stop(timeline) for timeline in self.timelines.values()))


def _ancestors_first(indexes: dict[TimelineId, IndexPart]) -> list[TimelineId]:
    """An order in which every ancestor comes before its branches; branches whose ancestor is missing are left out."""
    order: dict[TimelineId | None, None] = {None: None}
    waiting = dict(sorted(indexes.items()))
    while ready := [timeline_id for timeline_id, index in waiting.items() if index.ancestor_timeline in order]:
        for timeline_id in ready:
            del waiting[timeline_id]
            order[timeline_id] = None
    return [timeline_id for timeline_id in order if timeline_id is not None]
