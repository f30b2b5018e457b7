"""One timeline on this safekeeper: the acceptor, its log and control file, and everybody who is connected to it.

Invariant: acceptor, log and control file change only inside ``run``, which carries out the effects of one method at a time,
synchronously, on the event loop: so no lock is needed, and whoever is told of a change sees all of it. While the loop waits,
C code may append to the log (append_lane.py); ``run`` revokes its right to do so first.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

from neon_services.consensus.acceptor import Acceptor, Effect, PeerInfo, ProposerConnection, run
from neon_services.ground.errors import Cancelled, CorruptionError, NeonError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.protocols.feedback import PageserverFeedback
from neon_services.protocols.safekeeper_messages import AcceptorMessage, AppendRequest
from neon_services.safekeeper import metrics
from neon_services.safekeeper.connections import (
    BUSY_DELAY_S,
    Peer,
    WalReceiverState,
    WalSenderState,
    aggregate_standby_feedback,
    standby_horizon,
)
from neon_services.safekeeper.log.control_file import DELETING, FILE_NAME, UPLOADED, ControlFile, PartialSegment
from neon_services.safekeeper.log.interpreted_chunks import InterpretedReaders
from neon_services.safekeeper.log.offloaded_segment import bring_back
from neon_services.safekeeper.log.remote_wal import RemoteWal
from neon_services.safekeeper.log.timeline_storage import TimelineStorage
from neon_services.safekeeper.log.wal_reader import WalReader
from neon_services.safekeeper.upload_lag import UploadLag

Result = TypeVar("Result")

RESIDENCE_TIMEOUT_S = 30.0
FEEDBACK_S = 0.1  # so often at most computes hear of the progress of pageservers


class Timeline(TimelineStorage):
    """One timeline on this safekeeper, with its acceptor, its files and its connections. Create it with ``Timeline.open``."""

    def __init__(self, node_id: int, directory: Path, control: ControlFile, *, sync: bool) -> None:
        super().__init__(directory, control, sync=sync)
        self.ttid: TenantTimelineId = control.ttid
        self.acceptor = Acceptor(node_id, control.ttid, control.acceptor, self.store)
        self.receivers: dict[int, WalReceiverState] = {}
        self.senders: dict[int, WalSenderState] = {}
        self.peers: dict[int, Peer] = {}
        self.may_lag = True  # False from when no peer was ahead until the next message of one
        self.interpreted = InterpretedReaders(self.reader)
        self.cancelled = False
        self.active = False
        #: Tell the broker once more although the timeline is not active: a peer does not know what we know.
        self.tell_broker_once = False
        #: Tell the other safekeepers, too, but nobody else: there may be nothing to do.
        self.greet_peers_once = False
        self.removed_segment = 0  # the highest segment that is not here any more
        self.removed_offloaded_below = 0  # segments with lower numbers are not in object storage any more
        self.lost_objects: list[str] = []  # WAL that has vanished from object storage, and is not on this disk
        #: The timeline's WAL in object storage; None when this safekeeper has none.
        self.remote: RemoteWal | None = None
        #: Why no WAL is accepted at the moment; None when it is. Read for every message of a proposer.
        self.wal_refusal: str | None = None
        self.offloading = False  # this safekeeper sends the timeline's full segments
        self.uploaded_lsn = INVALID_LSN  # by its own uploads, the bucket has all commits up to here
        self.upload_lag = UploadLag()
        self.wal_users = 0  # operations that need the WAL on the disk
        self.resident_since = time.monotonic()
        self.written_at = time.monotonic()  # when the manager last saw a possible writer
        self._residence = asyncio.Lock()
        self._removal_holds = 0
        self._unbroken: set[asyncio.Future[Any]] = set()
        #: Held by whoever changes the partial segments in the bucket.
        self.partial_backup_lock = asyncio.Lock()
        #: Held while obsolete ones are deleted; taken before the other lock, never inside it.
        self.partial_deletion_lock = asyncio.Lock()
        #: Pageservers keep no history and no replication slot that needs WAL below.
        self.wal_needed_lsn = INVALID_LSN
        self.ps_feedback_count = 0
        self.ps_corruption_detected = False
        self.last_ps_feedback: PageserverFeedback | None = None
        self._unsent_feedback: dict[int, PageserverFeedback] = {}  # by shard
        self._feedback_rests = False  # computes were sent some less than FEEDBACK_S ago
        #: Called whenever something moved; the manager looks at the timeline soon after.
        self.on_change: Callable[[Timeline], None] = lambda _: None
        self._seen = (INVALID_LSN, INVALID_LSN, 0)

    @classmethod
    def open(cls, node_id: int, directory: Path, *, sync: bool) -> "Timeline":
        """Load a timeline and find the end of its log. Raises OSError, CorruptionError."""
        timeline = cls(node_id, directory, ControlFile.load(directory / FILE_NAME), sync=sync)
        timeline.recover()
        timeline.removed_segment = timeline._find_removed_segment()
        return timeline

    def _find_removed_segment(self) -> int:
        """Return the last segment that earlier processes removed, which is the one below the lowest local segment."""
        first = min(self.store.segments.existing(), default=self.store.flush_lsn // self.segment_size)
        return max(0, first - 1)

    # -- carrying out the acceptor's effects

    def save_partial_backup(self, segments: tuple[PartialSegment, ...]) -> None:
        """Remember durably which partial segments are, or may be, in the bucket. Raises WalStoreError."""
        self.save_control(replace(self.control, partial_backup=segments))

    def save_eviction(self, offloaded_flush_lsn: Lsn | None) -> None:
        """Remember durably whether the WAL is in the bucket only, and where it ends. Raises WalStoreError."""
        self.save_control(replace(self.control, offloaded_flush_lsn=offloaded_flush_lsn))
        self.resident_since = time.monotonic()

    def run(self, steps: Generator[Effect, Any, Result]) -> Result:
        """Run one method of the acceptor and tell everybody who waits. Raises what the method or an effect raises."""
        if self.cancelled:
            raise Cancelled(f"timeline {self.ttid} is being deleted or shut down")
        self.store.revoke_lane()
        try:
            return run(steps, self.perform)
        finally:
            self.changed()

    def append(self, connection: ProposerConnection, message: AppendRequest) -> list[AcceptorMessage]:
        """Handle an append like ``run``, but notify no waiter, because an append is invisible until it is flushed."""
        if self.cancelled:
            raise Cancelled(f"timeline {self.ttid} is being deleted or shut down")
        self.store.revoke_lane()
        return run(self.acceptor.append_request(connection, message), self.perform)

    def flush(self, connection: ProposerConnection, answer: Callable[[AcceptorMessage], None]) -> None:
        """End a batch of appends like ``run``. Afterwards none of its bytes is only in memory.

        The proposer is answered first, because commits wait for it.
        """
        if self.cancelled:
            raise Cancelled(f"timeline {self.ttid} is being deleted or shut down")
        self.store.revoke_lane()
        try:
            for reply in run(self.acceptor.flush_batch(connection), self.perform):
                answer(reply)
            self.store.write_out()
        finally:
            self.changed()

    def changed(self) -> None:
        """Wake readers when a position or the term moved, and the manager."""
        seen = (self.acceptor.commit_lsn, self.store.flush_lsn, self.acceptor.state.term)
        if seen != self._seen:
            self._seen = seen
            for sender in self.senders.values():
                sender.wake()
            self.on_change(self)

    # -- what others ask

    @property
    def computes(self) -> int:
        """Return how many proposers are connected."""
        return len(self.receivers)

    @property
    def leading_term(self) -> int:
        """The term of the leader that is connected; 0 without one."""
        leads = any(self.acceptor.is_streaming(receiver.proposer) for receiver in self.receivers.values())
        return self.acceptor.state.term if leads else 0

    @property
    def reader_delay_s(self) -> float:
        """The maximum delay until readers hear of new WAL: that of the most impatient one."""
        return min((sender.max_delay_s for sender in self.senders.values()), default=BUSY_DELAY_S)

    def reader_delay_changed(self) -> None:
        """Tell the WAL receivers that ``reader_delay_s`` has changed."""
        for receiver in self.receivers.values():
            receiver.reader_delay_changed()

    @property
    def standby_horizon(self) -> Lsn:
        """The lowest position replayed by a replica; 0 without replicas."""
        return standby_horizon(list(self.senders.values()))

    def reader(self) -> WalReader:
        """A new reader of this timeline's WAL."""
        state = self.acceptor.state
        # in its first segment the timeline has no WAL below its start, here or elsewhere
        joined_later = state.local_start_lsn if state.local_start_lsn > state.timeline_start_lsn else INVALID_LSN
        return WalReader(self.directory, self.segment_size, remote=self.remote, local_start_lsn=joined_later)

    @property
    def first_available_lsn(self) -> Lsn:
        """The first position of the oldest segment that a reader may ask for, here or in object storage."""
        start = self.acceptor.state.timeline_start_lsn
        if self.remote is None:
            return Lsn(max(start - start % self.segment_size, self.first_local_segment * self.segment_size))
        return Lsn(start - start % self.segment_size)

    @property
    def first_local_segment(self) -> int:
        """The lowest segment that can be on this disk."""
        return max(self.acceptor.state.local_start_lsn // self.segment_size, self.removed_segment + 1)

    @property
    def disk_usage_bytes(self) -> int:
        """Bytes of the segments that are here: from the first that was not removed to the one being written."""
        if self.evicted:
            return 0
        return max(0, self.acceptor.flush_lsn // self.segment_size - self.first_local_segment + 1) * self.segment_size

    # -- what is on the disk

    @contextlib.contextmanager
    def hold_removal(self) -> Iterator[None]:
        """Prevent the removal of WAL inside the context, while the files are being copied."""
        self._removal_holds += 1
        try:
            yield
        finally:
            self._removal_holds -= 1
            self.on_change(self)

    @property
    def removal_held(self) -> bool:
        """Whether WAL must not be removed just now."""
        return self._removal_holds > 0

    @property
    def evicted(self) -> bool:
        """Whether the WAL is in the bucket only."""
        return self.control.offloaded_flush_lsn is not None

    @contextlib.asynccontextmanager
    async def residence(self) -> AsyncIterator[None]:
        """Keep the WAL on this disk inside the context. An evicted timeline is downloaded first.

        Raises NeonError when that fails or takes longer than 30 s; OSError.
        """
        self.wal_users += 1
        try:
            if self.evicted:
                try:
                    async with asyncio.timeout(RESIDENCE_TIMEOUT_S):
                        await self.unbroken(self._bring_back())
                except TimeoutError:
                    raise NeonError(
                        f"timeline {self.ttid} is in object storage and did not come back within {RESIDENCE_TIMEOUT_S:.0f} s"
                    ) from None
            yield
        finally:
            self.wal_users -= 1
            self.on_change(self)

    async def _bring_back(self) -> None:
        async with self._residence:
            if not self.evicted:
                return
            metrics.EVICTION_EVENTS_STARTED.labels("restore").inc()
            own = {part.name for part in self.control.partial_backup if part.status == UPLOADED}
            try:
                is_from_peer = await bring_back(self.directory, self.control, self.segment_size, self.remote, sync=self._sync)
            except CorruptionError:
                self.lost_objects = sorted(own.union(self.lost_objects))
                raise
            if self.cancelled:
                raise Cancelled(f"timeline {self.ttid} is being deleted or shut down")
            self.save_eviction(None)
            self.lost_objects = [name for name in self.lost_objects if name not in own]
            if is_from_peer:  # so that it is uploaded again
                self.save_partial_backup(tuple(replace(part, status=DELETING) for part in self.control.partial_backup))
            metrics.EVICTION_EVENTS_COMPLETED.labels("restore").inc()

    async def unbroken(self, work: Coroutine[Any, Any, Result]) -> Result:
        """Await a change of the bucket that goes on to its end when the waiter is cancelled; see bucket_is_quiet()."""
        task = asyncio.ensure_future(work)
        self._unbroken.add(task)
        task.add_done_callback(self._unbroken.discard)
        return await asyncio.shield(task)

    async def bucket_is_quiet(self) -> None:
        """Wait until nothing of this timeline is on its way to the bucket."""
        if self._unbroken:
            await asyncio.wait(self._unbroken)

    # -- feedback

    def pageserver_feedback(self, feedback: PageserverFeedback) -> None:
        """Record a pageserver's progress, and forward it to the connected computes."""
        metrics.RECEIVED_PS_FEEDBACKS.inc()
        self.ps_feedback_count += 1
        self.last_ps_feedback = feedback
        self.ps_corruption_detected |= feedback.corruption_detected
        acceptor = self.acceptor
        if feedback.remote_consistent_lsn > acceptor.remote_consistent_lsn:
            acceptor.remote_consistent_lsn = feedback.remote_consistent_lsn
            self.on_change(self)
        if feedback.wal_needed_lsn > self.wal_needed_lsn:
            self.wal_needed_lsn = feedback.wal_needed_lsn
            self.on_change(self)
        self._unsent_feedback[feedback.shard_number] = feedback
        if not self._feedback_rests:
            self._hand_on_feedback()

    def _hand_on_feedback(self) -> None:
        """Forward unsent pageserver feedback at a limited rate.

        Computes use it for backpressure and display, and each message costs them more than a commit.
        """
        unsent, self._unsent_feedback = self._unsent_feedback, {}
        self._feedback_rests = bool(unsent)
        if unsent:
            asyncio.get_running_loop().call_later(FEEDBACK_S, self._hand_on_feedback)
        acceptor = self.acceptor
        for receiver in self.receivers.values():
            if acceptor.is_streaming(receiver.proposer):
                for feedback in unsent.values():
                    response = acceptor.append_response()
                    response.pageserver_feedback = feedback
                    receiver.send(receiver.pack(response))

    def standby_feedback_changed(self) -> None:
        """Recompute the replicas' combined feedback for the next response to the compute, after a replica reported or left."""
        self.store.revoke_lane()  # the answers that it sends have the old feedback in them
        self.acceptor.standby_feedback = aggregate_standby_feedback(list(self.senders.values()))

    def record_peer(self, peer: Peer) -> None:
        """Record what the broker says about a member, which may be this safekeeper itself."""
        self.peers[peer.sk_id], self.may_lag = peer, True
        self.wal_needed_lsn = max(self.wal_needed_lsn, peer.wal_needed_lsn)
        ours, size = self.acceptor, self.segment_size
        if (
            peer.info.remote_consistent_lsn < ours.remote_consistent_lsn
            or peer.info.backup_lsn // size < ours.backup_lsn // size
            or (peer.info.last_log_term, peer.flush_lsn) < (ours.last_log_term, ours.flush_lsn)
        ):
            self.tell_broker_once = True  # else the peer waits for ever for positions, or for WAL, that only we know of
        elif not peer.pg_connstr and (peer.info.last_log_term, peer.flush_lsn) > (ours.last_log_term, ours.flush_lsn):
            self.greet_peers_once = True  # it says its address when it knows that we lag
        if peer.sk_id != self.acceptor.node_id and self.acceptor.peer_info(peer.info):
            self.changed()
            self.on_change(self)
        elif self.active:
            self.on_change(self)  # who sends WAL to the bucket depends on who is heard

    def learn(self, info: PeerInfo) -> None:
        """Adopt a peer's positions (tests inject them by HTTP)."""
        if self.acceptor.peer_info(info):
            self.changed()
            self.on_change(self)

    # -- the end

    def close(self, reason: str) -> None:
        """End all connections and let go of the files. Nothing runs afterwards."""
        if self.cancelled:
            return
        failure: NeonError | None = None
        if self.store.write_lsn > self.store.flush_lsn:
            try:
                self.store.flush()
            except NeonError as error:
                failure = error
        self.cancelled = True
        self.store.revoke_lane()
        for receiver in list(self.receivers.values()):
            receiver.close(reason)
        for sender in list(self.senders.values()):
            sender.close(reason)
        self.store.close()
        if failure is not None:
            raise failure
