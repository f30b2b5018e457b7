"""A timeline: one branch's history in one tenant shard, as this node ingests and serves it.

Invariants:
* a value is in exactly one of: the open layer, a frozen layer, a layer file (per LSN), so a read finds it once;
* a batch of WAL becomes visible at once: its values are there before ``last_record_lsn`` moves over them;
* the state that survives a restart is what ``index()`` says, and a timeline begins as an index says.

What has a state of its own is in open_layer.py (ingested, not yet frozen), flush.py (frozen, becoming files),
timeline/uploads.py (remote storage), retention.py and relations.py. Layers are rewritten by the package ``compaction``.
"""

import asyncio
import dataclasses
import logging
import time
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Protocol, TypeVar

import msgspec
import numpy as np

from neon_services.ground.errors import Cancelled, NeonError, invariant
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer import Layer, LayerEnvironment
from neon_services.pageserver.layers.layer_map import Draft, LayerMap
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.values import MissingKey, U8Array, U64Array, ValueBatch
from neon_services.pageserver.location_config import TenantConf
from neon_services.pageserver.read.ancestry import keys_in_range
from neon_services.pageserver.read.eras import Era, reconstruct_across
from neon_services.pageserver.read.published_view import PublishedView
from neon_services.pageserver.read.reconstruct import History, Reconstructor
from neon_services.pageserver.read.thread_reads import ThreadReads
from neon_services.pageserver.remote.index_part import IndexPart, listed_layers, naive_now
from neon_services.pageserver.remote.upload_queue import UploadTimeout
from neon_services.pageserver.timeline.broken_pages import BrokenPages
from neon_services.pageserver.timeline.flush import Flusher
from neon_services.pageserver.timeline.lsn_waiters import LsnTimeout, LsnWaiters
from neon_services.pageserver.timeline.open_layer import OpenLayer
from neon_services.pageserver.timeline.page_images import make_images
from neon_services.pageserver.timeline.relations import Relations
from neon_services.pageserver.timeline.retention import Retention
from neon_services.pageserver.timeline.uploads import TimelineUploads
from neon_services.pageserver.timeline.verifier import Verifier
from neon_services.pageserver.timeline.wal_arrivals import WalArrivals
from neon_services.protocols.follow import Origin

__all__ = ["LsnTimeout", "MissingKey", "Timeline", "TimelineResources", "WalSource"]

log = logging.getLogger(__name__)

DEFAULT_WAIT_LSN_TIMEOUT_S = 300.0
_SHUTDOWN_FLUSH_TIMEOUT_S = 60.0  # of the 120 s that the unit gives the process to stop

_ORIGIN = "source_origin"  # in the index

T = TypeVar("T")


class WalSource(Protocol):
    """The connection to a safekeeper whose WAL a timeline ingests. It may hold WAL back to ingest more at a time."""

    def lsn_is_awaited(self) -> None:
        """Stop holding WAL back, because a reader has begun to wait for an LSN above ``last_record_lsn``."""

    async def ingest_latest(self, timeout_s: float) -> None:
        """Return when all WAL that the safekeeper has by now is ingested. Raises LsnTimeout."""


@dataclass
class TimelineResources:
    """The resources that a timeline needs from its tenant and the process."""

    environment: LayerEnvironment
    reconstructor: Reconstructor
    directory: Path  #: the directory of the timeline's layer files
    conf: TenantConf = field(default_factory=TenantConf)
    needs_validation: bool = False  #: a control plane may have given the tenant to another node


class Timeline:
    """One timeline of one tenant shard on this node."""

    def __init__(
        self, owner: LayerOwner, index: IndexPart, resources: TimelineResources, ancestor: "Timeline | None" = None
    ) -> None:
        self.owner = owner
        self.tenant_shard_id = owner.shard
        self.tenant_id = owner.shard.tenant_id
        self.timeline_id = owner.timeline_id
        self.pg_version = index.pg_version  #: major
        self.initdb_lsn = index.initdb_lsn
        self.ancestor = ancestor
        self.ancestor_lsn = index.ancestor_lsn
        self.branches: set[Timeline] = set()  #: timelines that began in this one: it keeps what they inherit
        #: Where branches begin whose creation has not succeeded. The next attachment may find their index in the bucket.
        self.unconfirmed_branches: dict[TimelineId, set[Lsn]] = {}
        self.eras: tuple[Era, ...] = () if ancestor is None else ancestor.eras
        if ancestor is not None:
            ancestor.branches.add(self)
            if ancestor.pg_version != self.pg_version:
                self.eras += (Era(ancestor.pg_version, self.ancestor_lsn, ancestor._reconstructor),)
        self.prev_record_lsn = index.prev_record_lsn or INVALID_LSN  #: the start of the last ingested record, if known
        self.conf = resources.conf  #: the tenant's effective settings; its tenant replaces them when they change
        self.state = "Loading"  #: "Loading", "Active" or "Stopping"
        lease_ends_ms = time.time_ns() // 1_000_000 + int(self.conf.seconds("lsn_lease_length") * 1000)
        self.retention = Retention(index.latest_gc_cutoff_lsn, index.leased_lsns, lease_ends_ms)
        self.wal_arrivals = WalArrivals(index.wal_arrivals)
        self.wal_needed_lsn = (
            INVALID_LSN  #: no history that is kept and no replication slot needs WAL below; set by housekeeping
        )
        self.tidied_lsns: tuple[Lsn, ...] = ()  #: what was forgotten, received and flushed when housekeeping last read pages
        self.has_wide_deltas = index.has_wide_deltas
        #: Set if the timeline takes the WAL of an outside Postgres, or did so. No compute may write to it.
        self.origin: Origin | None = msgspec.convert(index.extra.get(_ORIGIN), Origin | None)
        #: Compaction's next steps, which stay valid until something else rewrites layers.
        self.planned_steps: deque[Any] = deque()
        self.relations = Relations(self)
        self.wal_source: WalSource | None = None
        #: Called when somebody begins to wait for WAL while there is no source.
        self.on_wal_wanted: Callable[[], None] = lambda: None
        self._reconstructor: Reconstructor = resources.reconstructor
        self._index = index
        self._last_record = LsnWaiters(index.disk_consistent_lsn, self._lsn_is_awaited)
        #: All WAL up to here was taken in; last_record_lsn may be lower, in front of an incomplete record.
        self._taken_in = LsnWaiters(index.disk_consistent_lsn, self._lsn_is_awaited)
        self._open = OpenLayer(Lsn(index.disk_consistent_lsn + 1) if index.disk_consistent_lsn else index.initdb_lsn)
        self.layer_map = LayerMap(resources.environment, resources.directory, owner)
        self.layer_map.replace(add=listed_layers(index, self.layer_map))
        self.uploads = TimelineUploads(self.layer_map, self.index, needs_validation=resources.needs_validation)
        self.verifier = Verifier(self, self.uploads, index.extra)
        self.broken_pages = BrokenPages()
        self._flusher = Flusher(
            self.layer_map,
            index.disk_consistent_lsn,
            self.prev_record_lsn,
            self._flushed,
            partial(make_images, self),
            self.verifier.flush,
        )
        self._one_rewrite = asyncio.Lock()
        self._rewrite: asyncio.Task[Any] | None = None
        self.thread_reads = ThreadReads(self, resources.environment.readers)

    def __str__(self) -> str:
        return str(self.owner)

    @property
    def last_record_lsn(self) -> Lsn:
        """The end LSN of the last ingested record: reads up to here see everything."""
        return self._last_record.lsn

    @property
    def disk_consistent_lsn(self) -> Lsn:
        """Return the LSN up to which all data is in synced local layer files."""
        return self._flusher.disk_consistent_lsn

    def branch_points(self) -> list[Lsn]:
        """The LSNs at which its branches begin, including those whose creation has not succeeded."""
        unconfirmed = [lsn for lsns in self.unconfirmed_branches.values() for lsn in lsns]
        return [branch.ancestor_lsn for branch in self.branches] + unconfirmed

    def lineage(self) -> "list[Timeline]":
        """This timeline, then its ancestors."""
        found = [self]
        while (ancestor := found[-1].ancestor) is not None:
            found.append(ancestor)
        return found

    @property
    def consistent_lsn(self) -> Lsn:
        """Return the LSN below which the pages are those of a base backup that its WAL has not yet made consistent."""
        return Lsn(max(one.origin.consistent_lsn if one.origin else 0 for one in self.lineage()))

    def is_at_branch_point(self, lsn: Lsn) -> bool:
        """Return whether this timeline is a branch that has no WAL of its own up to this LSN."""
        return INVALID_LSN < lsn == self.ancestor_lsn

    def index(self) -> IndexPart:
        """The index of the timeline's present state on disk."""
        fanout = self.conf.integer("compaction_fanout")
        # a deletion removes the lists before the index that says so
        may_have_lists = self.has_wide_deltas and fanout > 1 and not self.is_deleted and not self.verifier.failure
        return dataclasses.replace(
            self._index,
            disk_consistent_lsn=self.disk_consistent_lsn,
            prev_record_lsn=self._flusher.prev_record_lsn or None,
            latest_gc_cutoff_lsn=self.retention.cutoff_lsn,
            leased_lsns=tuple(self.retention.leased_lsns()),
            wal_arrivals=tuple(self.wal_arrivals.notes),
            layers=self.layer_map.listing,
            extra=self.verifier.noted_in(self._index.extra),
            has_wide_deltas=self.has_wide_deltas,
            own_entries_max=fanout * fanout if may_have_lists else 0,
        )

    # -- life

    def start(self) -> None:
        """Begin to flush; the timeline is Active. Reads and ingest work before, too."""
        self.state = "Active"
        self._flusher.start()

    async def shutdown(self, *, flush: bool, upload_timeout_s: float = 5.0) -> None:
        """Stop. With ``flush`` everything is first written to layer files and, if there is time, uploaded."""
        self.state = "Stopping"
        self.thread_reads.stop()
        if self._rewrite is not None:
            self._rewrite.cancel()
            await asyncio.gather(self._rewrite, return_exceptions=True)
        try:
            if flush:
                async with asyncio.timeout(_SHUTDOWN_FLUSH_TIMEOUT_S):
                    await self.freeze_and_flush()
                if not self.uploads.paused:
                    await self.uploads.wait(upload_timeout_s)
        except (Cancelled, UploadTimeout, TimeoutError) as error:
            reason = str(error) or "layer files cannot be written in time"
            log.warning(
                "timeline %s: not everything is uploaded at shutdown; the rest will be ingested from WAL again: %s",
                self,
                reason,
            )
        finally:
            self.layer_map.environment.memory.opened(self, 0)
            self._last_record.close(self._stopped())
            self._taken_in.close(self._stopped())
            await self._flusher.stop(self._stopped())
            await self.uploads.stop(self._stopped())
            for layer in self.layer_map.layers:
                layer.close()

    def _stopped(self) -> Cancelled:
        return Cancelled(f"timeline {self} is shutting down")

    @property
    def is_deleted(self) -> bool:
        """Whether its deletion has begun: all that is left to do is to finish it."""
        return self._index.deleted_at is not None

    @property
    def is_archived(self) -> bool:
        """Whether nobody uses it for now: it is kept in remote storage alone."""
        return self._index.archived_at is not None

    async def set_archived(self, archived: bool) -> None:
        """Archive or unarchive the timeline, and wait until the index in the bucket says so."""
        self._index = dataclasses.replace(self._index, archived_at=naive_now() if archived else None)
        self.uploads.upload([])
        await self.uploads.wait()

    def stand_alone(self, notes: Mapping[str, str] = {}) -> None:
        """Drop the ancestor, in memory and in the index, and add the notes to the index.

        All inherited data must already be in the timeline's own layers.
        """
        self.ancestor, self._index = None, dataclasses.replace(self._index, ancestor_timeline=None)
        self.note_in_index(notes)
        self.retention.advance(self.ancestor_lsn, time.time_ns() // 1_000_000)
        self.publish_layers()
        self.uploads.upload([])

    def follow(self, origin: Origin) -> None:
        """Record the outside Postgres that this timeline follows. Call this before the timeline's first index is written."""
        self.origin = origin
        self.note_in_index({_ORIGIN: msgspec.to_builtins(origin)})

    def note_in_index(self, notes: Mapping[str, Any]) -> None:
        """Add these fields to every index that is uploaded from now on."""
        self._index = dataclasses.replace(self._index, extra={**self._index.extra, **notes})

    async def mark_deleted(self) -> None:
        """Make the deletion durable: from here on a restart resumes it."""
        if not self.is_deleted:
            self._index = dataclasses.replace(self._index, deleted_at=naive_now())
        self.uploads.upload([])
        await self.uploads.wait()

    # -- ingest

    def ingest(self, batch: ValueBatch, last_record_lsn: Lsn, prev_record_lsn: Lsn) -> None:
        """Add rows and move ``last_record_lsn`` there (both at once: a read sees all of the batch or nothing).

        Synchronous and cheap. Rows must lie above the last frozen layer and not above ``last_record_lsn``. ``prev_record_lsn``
        is the *start* of the last record, as the next record's ``xl_prev`` will name it. An empty batch only moves the LSNs.
        """
        if self.state == "Stopping":
            raise self._stopped()
        if len(batch):
            invariant(int(batch.lsn.max()) <= last_record_lsn, "a value above the batch's last record")
            if (
                self._open.layer is not None
                and int(batch.lsn.min()) > self.last_record_lsn  # a layer never ends inside one LSN
                and self._open.is_due(last_record_lsn, self.conf, self.tenant_shard_id.count, batch.data_bytes)
            ):
                self.freeze()
            self.layer_map.environment.memory.opened(self, self._open.append(batch))
        self.prev_record_lsn = prev_record_lsn
        self._last_record.advance(last_record_lsn)
        self.thread_reads.publish_tip()
        self._taken_in.advance(last_record_lsn)

    async def ingest_backpressure(self) -> None:
        """Wait while flushing cannot follow and memory is short. Call after each ``ingest``."""
        await asyncio.sleep(0)
        await self._flusher.wait_for_room()
        await self.layer_map.environment.memory.wait_for_room()

    def freeze(self) -> Lsn:
        """Close the open layer at ``last_record_lsn``.

        Return the LSN that ``disk_consistent_lsn`` reaches when all is flushed.
        """
        frozen = self._open.freeze(self.last_record_lsn)
        self.layer_map.environment.memory.opened(self, 0)
        if frozen is not None:
            self._flusher.add(frozen, self.prev_record_lsn)
        return Lsn(self._open.start_lsn - 1)

    def compute_has_stopped(self) -> None:
        """Record that the last ingested record was the mark of a clean shutdown."""
        self._open.stopped_at = time.monotonic()

    def freeze_if_due(self) -> None:
        """Freeze the open layer of a timeline into which little or nothing is ingested; called now and then."""
        has_wal = self.last_record_lsn >= self._open.start_lsn
        if (
            has_wal
            and self.state == "Active"
            and self._open.is_due(self.last_record_lsn, self.conf, self.tenant_shard_id.count)
        ):
            self.freeze()

    async def freeze_and_flush(self) -> Lsn:
        """Freeze, wait until everything is in layer files, and return the new ``disk_consistent_lsn``."""
        target = self.freeze()
        await self._flusher.wait()
        return target

    @property
    def is_being_rewritten(self) -> bool:
        """Whether ``rewrite_layers`` would have to wait: for hours, when somebody has asked for a copy of what is inherited."""
        return self._one_rewrite.locked()

    async def rewrite_layers(self, rewrite: "Callable[[Timeline], Coroutine[Any, Any, T]]") -> T:
        """Carry out a rewrite of layer files: at most one at a time, and none after ``shutdown`` has begun."""
        async with self._one_rewrite:
            if self.state == "Stopping":
                raise self._stopped()
            self.verifier.refuse_rewrites()
            self._rewrite = asyncio.get_running_loop().create_task(rewrite(self), name=f"rewrite {self}")
            try:
                return await asyncio.shield(self._rewrite)
            finally:
                if self._rewrite.done():
                    self._rewrite = None  # its result or traceback would keep removed layers from being deleted

    async def verify_and_replace(self, *, add: Sequence[Layer] = (), remove: Sequence[Layer] = ()) -> None:
        """Do ``replace_layers``, unless that would change a read: then delete the new files and raise VerificationFailed."""
        self.replace_layers(add=add, remove=remove, draft=await self.verifier.change(add, remove))

    def replace_layers(self, *, add: Sequence[Layer] = (), remove: Sequence[Layer] = (), draft: Draft | None = None) -> None:
        """Let readers change over to other layer files in one step; upload the new ones, and delete the old ones everywhere."""
        self.layer_map.replace(add=add, remove=remove, draft=draft)
        self.planned_steps = deque()
        self.publish_layers()
        self.uploads.upload(add)
        self.uploads.delete(remove)

    def publish_layers(self) -> None:
        """Tell the threads that read pages of a change of the layers, the cutoff or the ancestor."""
        self.thread_reads.publish_layers()

    def _flushed(self, added: list[Layer]) -> None:
        self.publish_layers()
        self.uploads.upload(added)

    @property
    def loaded_lists(self) -> tuple[str, ...]:
        """The lists that the index named when the timeline was loaded."""
        return self._index.lists

    @property
    def loaded_layers(self) -> dict[LayerName, int]:
        """The layers that the index named when the timeline was loaded, with their generations."""
        return {name: metadata.generation for name, metadata in self._index.layers.items()}

    # -- waiting for WAL

    async def wait_lsn(self, lsn: Lsn, timeout_s: float = DEFAULT_WAIT_LSN_TIMEOUT_S) -> None:
        """Return when ``last_record_lsn >= lsn``. Raises LsnTimeout, or Cancelled when the timeline shuts down."""
        await self._last_record.wait(lsn, timeout_s, f"timeline {self}")

    @property
    def has_lsn_waiters(self) -> bool:
        """Whether somebody waits for WAL that has not been ingested."""
        return self._last_record.waiting or self._taken_in.waiting

    def wal_taken_in(self, lsn: Lsn) -> None:
        """Record that all WAL up to the LSN has gone through the decoder."""
        self._taken_in.advance(lsn)

    def _lsn_is_awaited(self) -> None:
        if self.wal_source is not None:
            self.wal_source.lsn_is_awaited()
        else:
            self.on_wal_wanted()

    async def latest_lsn(self, timeout_s: float, committed_lsn: Lsn = INVALID_LSN) -> Lsn:
        """``last_record_lsn``, once all WAL that the safekeeper has by now is ingested. Raises LsnTimeout.

        That is only a best effort, and takes a round of feedback. A caller who must miss nothing gives ``committed_lsn``,
        and then waits only for that.
        """
        if committed_lsn:
            await self._taken_in.wait(committed_lsn, timeout_s, f"timeline {self}")
        elif self.wal_source is not None:
            await self.wal_source.ingest_latest(timeout_s)
        return self.last_record_lsn

    # -- reads

    def retention_at(self, lsn: Lsn) -> Retention:
        """Return the retention that decides whether an LSN can be read.

        It is an ancestor's if the LSN is below the branch point.
        """
        return self.retention if self.ancestor is None or lsn >= self.ancestor_lsn else self.ancestor.retention_at(lsn)

    def grant_lease(self, lsn: Lsn) -> int | None:
        """Keep the history at an LSN for ``lsn_lease_length``; until when (ms since 1970), or None when it may be gone."""
        length_ms = int(self.conf.seconds("lsn_lease_length") * 1000)
        return self.retention_at(lsn).grant_lease(lsn, now_ms=time.time_ns() // 1_000_000, length_ms=length_ms)

    async def get_many(self, key_hi: U64Array | Sequence[int], key_lo: U64Array | Sequence[int], lsn: Lsn) -> list[Any]:
        """The values of keys at an LSN (``lsn <= last_record_lsn`` is the caller's business).

        An item is ``bytes``, or a ``MissingKey`` (also for a tombstone), or a ``RedoFailed``; errors of layers are raised, and
        GarbageCollected when the history at this LSN is not kept any more.
        """
        if self.state == "Stopping":
            raise self._stopped()  # whoever still holds a detached timeline must look it up again
        with self.retention_at(lsn).reading(lsn):
            return await self.values_at(np.asarray(key_hi, np.uint64), np.asarray(key_lo, np.uint64), lsn)

    async def values_at(self, key_hi: U64Array, key_lo: U64Array, lsn: Lsn) -> list[Any]:
        """Read values like ``get_many``, for the code that writes and compacts layers.

        This reads whatever is still stored, also while the timeline stops.
        """
        return await self.thread_reads.values(key_hi, key_lo, lsn)

    async def read_pages(self, key_hi: U64Array, key_lo: U64Array, lsn: Lsn, pages: U8Array) -> dict[int, NeonError]:
        """Pages to the rows of ``pages``; the errors of those that cannot be had, by number. Raises as ``get_many``."""
        if self.state == "Stopping":
            raise self._stopped()
        with self.retention_at(lsn).reading(lsn):
            left = await self.thread_reads.fill_pages(key_hi, key_lo, lsn, pages)
        for number, value in left.items():
            if isinstance(value, bytes):
                pages[number] = np.frombuffer(value, np.uint8)
        return {number: value for number, value in left.items() if not isinstance(value, bytes)}

    async def reconstruct(self, key_hi: Sequence[int], key_lo: Sequence[int], histories: list[History], lsn: Lsn) -> list[Any]:
        """Apply each record by the major that wrote it; the items are those of ``get_many``."""
        values = await reconstruct_across(self.eras, self._reconstructor, key_hi, key_lo, histories, lsn)
        self.broken_pages.note(key_hi, key_lo, values)
        return values

    def view_for_threads(self) -> PublishedView:
        """Return the view of the current layers, for a read in C."""
        return self.thread_reads.view()

    async def get(self, key_hi: int, key_lo: int, lsn: Lsn) -> bytes:
        """Return the value of one key at an LSN. Raises MissingKey or RedoFailed."""
        (value,) = await self.get_many([key_hi], [key_lo], lsn)
        if isinstance(value, bytes):
            return value
        raise value

    async def scan(self, start_hi: int, start_lo: int, end_hi: int, end_lo: int, lsn: Lsn) -> list[tuple[int, int, bytes]]:
        """Return all existing values of the keys in ``[start, end)``, in key order.

        This is meant for ranges of metadata keys.
        """
        with self.retention_at(lsn).reading(lsn):
            hi, lo = await keys_in_range(self, (start_hi, start_lo), (end_hi, end_lo), lsn)
            values = await self.get_many(hi, lo, lsn)
        rows = []
        for key_hi, key_lo, value in zip(hi.tolist(), lo.tolist(), values, strict=True):
            if isinstance(value, bytes):
                rows.append((key_hi, key_lo, value))
            elif not isinstance(value, MissingKey):
                raise value
        return rows

    def in_memory_layers(self) -> list[InMemoryLayer]:
        """Open and frozen layers, newest first."""
        return self._flusher.frozen if self._open.layer is None else [self._open.layer, *self._flusher.frozen]
