"""New timelines of an attached tenant: made by initdb, or branched from another one.

Invariants: a timeline exists exactly when its index is in remote storage, so creation returns only after the index is there;
an attempt that failed may leave a branch's index, so its ancestor keeps what that branch would inherit.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import INVALID_LSN, Lsn, branch_lsn, format_lsn
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.layers.remote_layout import index_key, timeline_prefix
from neon_services.pageserver.remote.index_part import IndexPart, newest_generation
from neon_services.pageserver.remote.takeover import deletion_mark
from neon_services.pageserver.tenants.timelines import TenantTimelines, TimelineFactory
from neon_services.pageserver.timeline.timeline import Timeline

BRANCH_WAIT_LSN_TIMEOUT_S = 60.0
_BEING_MADE = "being_made"

#: Calls the factory and ingests what the timeline begins with.
Fill = Callable[[TimelineFactory], Awaitable[Timeline]]


class TimelineCreation:
    """Makes the timelines of one tenant."""

    def __init__(self, tenant: TenantTimelines) -> None:
        self._tenant = tenant
        #: the tasks, and the ancestors of what they make
        self.under_way: dict[TimelineId, tuple[asyncio.Task[Timeline], TimelineId | None]] = {}

    def branches_of(self, ancestor_id: TimelineId) -> list[TimelineId]:
        """Return the branches of a timeline that are still being created."""
        return [timeline_id for timeline_id, (_, ancestor) in self.under_way.items() if ancestor == ancestor_id]

    async def create(
        self,
        timeline_id: TimelineId,
        *,
        pg_version: int,
        ancestor: TimelineId | None = None,
        start_lsn: Lsn | None = None,
        committed_lsn: Lsn = INVALID_LSN,
    ) -> Timeline:
        """Bootstrap a timeline, or branch one; the same request again gives the existing one. Raises ApiError.

        A branch from now (without ``start_lsn``) begins when all WAL up to ``committed_lsn`` is there.
        """
        tenant = self._tenant
        existing = tenant.timelines.get(timeline_id)
        if existing is not None:
            self._check_same(existing, pg_version, ancestor, start_lsn)
            return existing
        if ancestor is None:
            return await self._begin(timeline_id, None, lambda: self._bootstrap(timeline_id, pg_version))
        return await self._begin(
            timeline_id, ancestor, lambda: self._branch(timeline_id, tenant.get_timeline(ancestor), start_lsn, committed_lsn)
        )

    async def import_timeline(self, timeline_id: TimelineId, fill: Fill) -> Timeline:
        """Make a timeline of what ``fill`` ingests into it. Raises ApiError and what ``fill`` raises."""
        if timeline_id in self._tenant.timelines:
            raise ApiError(409, f"timeline {timeline_id} already exists: import into a new one")
        return await self._begin(timeline_id, None, lambda: self._fill(timeline_id, 0, fill))

    async def upgrade(self, timeline_id: TimelineId, ancestor: Timeline, lsn: Lsn, fill: Fill) -> Timeline:
        """Make a timeline of what ``fill`` ingests on top of an ancestor of an older major version.

        Raises ApiError, GarbageCollected and what ``fill`` raises.
        """
        if timeline_id in self._tenant.timelines:
            raise ApiError(409, f"timeline {timeline_id} already exists: upgrade into a new one")
        if not ancestor.ancestor_lsn <= lsn <= ancestor.last_record_lsn:
            raise ApiError(406, f"{format_lsn(lsn)} is not in the history of timeline {ancestor.timeline_id}")

        async def fill_and_upload(factory: TimelineFactory) -> Timeline:
            """Fill the timeline, then upload its ancestor's layers.

            The timeline may replace a production branch, so the bucket must have the inherited data before it has the
            timeline's index.
            """
            timeline = await fill(factory)
            await ancestor.freeze_and_flush()
            await ancestor.uploads.wait()
            return timeline

        async def make() -> Timeline:
            self._tenant.refuse_if_superseded(ancestor)
            with ancestor.retention.reading(lsn):
                return await self._fill(timeline_id, 0, fill_and_upload, ancestor, lsn)

        return await self._begin(timeline_id, ancestor.timeline_id, make)

    async def _begin(
        self, timeline_id: TimelineId, ancestor: TimelineId | None, make: Callable[[], Awaitable[Timeline]]
    ) -> Timeline:
        """Make a timeline in a task of its own: a client that goes away does not interrupt it, a detach does."""
        tenant = self._tenant
        if timeline_id in tenant.damaged:
            raise ApiError(409, f"timeline {timeline_id} already exists and cannot be used: {tenant.damaged[timeline_id]}")
        if timeline_id in self.under_way:
            raise ApiError(429, f"timeline {timeline_id} is being created")
        if tenant.conf.mode == "AttachedStale":
            raise ApiError(409, f"tenant {tenant.shard} is attached in mode AttachedStale: timelines are created elsewhere")
        task = asyncio.get_running_loop().create_task(
            self._create(timeline_id, make), name=f"create {tenant.shard}/{timeline_id}"
        )
        self.under_way[timeline_id] = task, ancestor
        task.add_done_callback(lambda _: self.under_way.pop(timeline_id, None))
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            if task.cancelled():
                raise ApiError(503, f"tenant {tenant.shard} is being detached or stopped: try again") from None
            raise

    async def _create(self, timeline_id: TimelineId, make: Callable[[], Awaitable[Timeline]]) -> Timeline:
        tenant = self._tenant
        try:
            # of an attempt that failed
            await tenant.node.environment.writes.ended(timeline_prefix(tenant.shard, timeline_id))
            timeline = await make()
        except BaseException:
            tenant.node.environment.disk.remove_tree(tenant.timeline_directory(timeline_id), ignore_errors=True)
            raise
        tenant.timelines[timeline_id] = timeline
        tenant.node.services.activated(timeline)
        return timeline

    def _check_same(self, existing: Timeline, pg_version: int, ancestor: TimelineId | None, start_lsn: Lsn | None) -> None:
        has = None if existing.ancestor is None else existing.ancestor.timeline_id
        same = has == ancestor and (ancestor is not None or existing.pg_version == pg_version)
        if start_lsn is not None and branch_lsn(start_lsn) != branch_lsn(existing.ancestor_lsn):
            same = False
        if existing.state == "Stopping" or not same:
            raise ApiError(409, f"timeline {existing.timeline_id} already exists with other parameters, or is being deleted")

    async def _bootstrap(self, timeline_id: TimelineId, pg_version: int) -> Timeline:
        node, shard = self._tenant.node, self._tenant.shard

        async def fill(make: TimelineFactory) -> Timeline:
            timeline = await node.services.bootstrap(shard, timeline_id, pg_version, make)
            if not any(name.is_image for name in timeline.layer_map.view.layers):
                await create_image_layers(timeline)  # every compute's first reads, and every branch's, go there
            return timeline

        return await self._fill(timeline_id, pg_version, fill)

    async def _fill(
        self,
        timeline_id: TimelineId,
        default_pg_version: int,
        fill: Fill,
        ancestor: Timeline | None = None,
        ancestor_lsn: Lsn = INVALID_LSN,
    ) -> Timeline:
        """Create a timeline with ``fill``. The timeline exists only once it is filled."""
        made: list[Timeline] = []

        def make(initdb_lsn: Lsn, *, first_lsn: Lsn | None = None, pg_version: int | None = None) -> Timeline:
            nothing_yet = IndexPart(
                disk_consistent_lsn=ancestor_lsn,
                prev_record_lsn=None,
                ancestor_timeline=None if ancestor is None else ancestor.timeline_id,
                ancestor_lsn=ancestor_lsn,
                latest_gc_cutoff_lsn=initdb_lsn,
                initdb_lsn=first_lsn or initdb_lsn,
                pg_version=pg_version or default_pg_version,
            )
            timeline = self._tenant.make_timeline(timeline_id, nothing_yet)
            timeline.start()  # uploads come later: an index of half an import must never exist
            timeline.state = "Loading"
            made.append(timeline)
            return timeline

        node = self._tenant.node
        # layers here without anything there are taken for all that is left of a timeline
        mark = f"{timeline_prefix(self._tenant.shard, timeline_id)}{_BEING_MADE}"
        await node.environment.writes.carry_out(mark, node.remote.put(mark, b""))
        try:
            timeline = await fill(make)
            await timeline.freeze_and_flush()
            self._tenant.apply_mode(timeline)
            timeline.uploads.upload(timeline.layer_map.layers)
            timeline.uploads.delete_objects([mark])
            await (timeline.uploads.wait() if ancestor is None else self._finish_branch(timeline, ancestor))
        except BaseException:
            for unfinished in made:
                await unfinished.shutdown(flush=False)
                if ancestor is not None:
                    ancestor.branches.discard(unfinished)
            node.environment.disk.remove_tree(self._tenant.timeline_directory(timeline_id), ignore_errors=True)
            with contextlib.suppress(RemoteStorageError):  # then it stays, which harms nobody
                await node.environment.writes.carry_out(mark, node.remote.delete([mark]))
            raise
        timeline.state = "Active"
        return timeline

    async def _branch(self, timeline_id: TimelineId, ancestor: Timeline, start_lsn: Lsn | None, committed_lsn: Lsn) -> Timeline:
        if ancestor.state != "Active":
            raise ApiError(503, f"ancestor timeline {ancestor.timeline_id} is not active (it is {ancestor.state})")
        if ancestor.is_archived:
            raise ApiError(406, f"ancestor timeline {ancestor.timeline_id} is archived: unarchive it first")
        self._tenant.refuse_if_superseded(ancestor)
        if start_lsn is None:
            lsn = await ancestor.latest_lsn(BRANCH_WAIT_LSN_TIMEOUT_S, committed_lsn)
        else:
            lsn = branch_lsn(start_lsn)
        if lsn < ancestor.ancestor_lsn:
            raise ApiError(
                406,
                f"invalid start lsn {format_lsn(lsn)} for ancestor timeline {ancestor.timeline_id}: "
                f"less than timeline ancestor lsn {format_lsn(ancestor.ancestor_lsn)}",
            )
        if lsn < ancestor.consistent_lsn:
            raise ApiError(406, f"invalid branch start lsn: the first copy ends at {format_lsn(ancestor.consistent_lsn)}")
        if not ancestor.retention.keeps(lsn):
            cutoff = format_lsn(ancestor.retention.cutoff_lsn)
            raise ApiError(406, f"invalid branch start lsn: less than latest GC cutoff {cutoff}")
        with ancestor.retention.reading(lsn):  # until the branch itself sees to that
            await ancestor.wait_lsn(lsn, BRANCH_WAIT_LSN_TIMEOUT_S)
            timeline = self._make_branch(timeline_id, ancestor, lsn)
        self._tenant.apply_mode(timeline)
        timeline.start()
        try:
            timeline.uploads.upload([])
            await self._finish_branch(timeline, ancestor)
        except BaseException:
            await timeline.shutdown(flush=False)
            ancestor.branches.discard(timeline)
            raise
        return timeline

    async def _finish_branch(self, timeline: Timeline, ancestor: Timeline) -> None:
        """Wait for the uploads, and check that the ancestor is still ours.

        A newer attachment that read the indexes before ours was there may forget what the branch inherits.
        """

        async def look() -> int:
            await timeline.uploads.first_index()
            return await newest_generation(self._tenant.node.remote, ancestor.owner)

        ancestor.unconfirmed_branches.setdefault(timeline.timeline_id, set()).add(timeline.ancestor_lsn)
        looking = asyncio.create_task(look())
        try:
            await timeline.uploads.wait()
            newest = await looking
        finally:
            looking.cancel()
            await asyncio.gather(looking, return_exceptions=True)
        if newest > self._tenant.generation:
            key = index_key(timeline.owner)
            await self._tenant.node.environment.writes.carry_out(key, self._tenant.node.remote.put(key, deletion_mark()))
            raise ApiError(409, f"the tenant is attached elsewhere with generation {newest}: timelines are created there")
        del ancestor.unconfirmed_branches[timeline.timeline_id]

    def _make_branch(self, timeline_id: TimelineId, ancestor: Timeline, lsn: Lsn) -> Timeline:
        if ancestor.uploads.remote_consistent_lsn < lsn:
            # The branch inherits what is not in the bucket yet. Uploading it begins at once, and nobody waits for that: until
            # then safekeepers keep the WAL, and after a crash reads of the branch wait until it was ingested again.
            ancestor.freeze()
        branch_point = IndexPart(
            disk_consistent_lsn=lsn,
            prev_record_lsn=ancestor.prev_record_lsn if lsn == ancestor.last_record_lsn else None,
            ancestor_timeline=ancestor.timeline_id,
            ancestor_lsn=lsn,
            latest_gc_cutoff_lsn=min(ancestor.retention.cutoff_lsn, lsn),
            initdb_lsn=ancestor.initdb_lsn,
            pg_version=ancestor.pg_version,
        )
        return self._tenant.make_timeline(timeline_id, branch_point)
