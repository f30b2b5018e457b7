"""The lane of a proposer's connection: C code takes appends from the socket to the disk and answers them.

Invariant: it is granted only while Acceptor.takes() and WalStore.plain_writes() say that an append of this leader needs one
durable write and nothing else. Python code that changes what they depend on calls ``WalStore.revoke_lane`` first (every
operation of the log does; Timeline.run does for the acceptor). ``collect`` tells acceptor and log what was appended before any
other Python code runs.

All other messages are left to the plain path: Acceptor.append_request, WalStore.write and flush, and Acceptor.flush_batch. It
defines what an append means, and does the same to the same bytes.
"""

import ctypes
import errno
import os
from collections.abc import Callable
from typing import NoReturn

from neon_services.consensus.acceptor import Acceptor, ProposerConnection
from neon_services.ground import linux
from neon_services.ground.disk import REAL_DISK, Views, write_all
from neon_services.ground.errors import NeonError, invariant
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.lanes.event_loop import Lane
from neon_services.lanes.structures import WRITER, CAppendLane, function_address, library
from neon_services.protocols.safekeeper_messages import FRAMED_APPEND_RESPONSE
from neon_services.safekeeper.connections import WAITING_DELAY_S
from neon_services.safekeeper.log.wal_store import WalStore

_NOT_WAL = -1


def _nothing() -> None:
    pass


class AppendLane(Lane):
    """The lane of one proposer's connection to one timeline. Raises ConfigError if there is no compiled library.

    ``refused``: whether no WAL is accepted at the moment. ``notify_s``: the maximum delay with which readers hear of an append.
    """

    def __init__(
        self,
        acceptor: Acceptor,
        store: WalStore,
        connection: ProposerConnection,
        *,
        refused: Callable[[], bool] = lambda: False,
        notify_s: Callable[[], float] = lambda: WAITING_DELAY_S,
    ) -> None:
        super().__init__(CAppendLane())
        self._acceptor, self._store, self._proposer = acceptor, store, connection
        self._refused, self._notify_s = refused, notify_s
        self._library = library()
        self.base.readable = function_address(self._library.append_lane_readable)
        self.base.due = function_address(self._library.append_lane_due)
        self._raised: BaseException | None = None
        self.base.syncs = store.disk is REAL_DISK  # the writes to a simulated disk must keep their order
        if store.disk is not REAL_DISK:
            self._writer = WRITER(self._write)
            self.c.writer = function_address(self._writer)
        #: Called with the number of appends that the C code took.
        self.on_taken: Callable[[int], None] = lambda _: None
        #: Called when readers must hear of the appends now.
        self.on_notify: Callable[[], None] = lambda: None
        #: Called with what ends the connection.
        self.on_failed: Callable[[NeonError | OSError], None] = self._raise

    @staticmethod
    def _raise(error: NeonError | OSError) -> NoReturn:
        raise error

    def _write(self, descriptor: int, pieces: int, count: int, offset: int, flags: int) -> int:
        """Write to a disk that is not the kernel's."""
        vectors = (ctypes.c_size_t * 2 * count).from_address(pieces)
        views: Views = [memoryview((ctypes.c_uint8 * length).from_address(base)).cast("B") for base, length in vectors]
        try:
            disk = self._store.disk
            if disk.pwritev(descriptor, views, offset, flags) != sum(map(len, views)):
                write_all(disk, descriptor, views, offset, flags)  # once more, from the beginning
        except BaseException as error:
            self._raised = error
            return (error.errno if isinstance(error, OSError) else None) or errno.EIO
        return 0

    # -- before the wait

    def grant(self) -> bool:
        """Let the C code append if all that an append needs is one durable write; whether it may."""
        c, acceptor, store = self.c, self._acceptor, self._store
        state = acceptor.state
        store.revoke_lane()  # of another connection
        writes = store.plain_writes()
        if writes is None or self._refused() or not acceptor.takes(self._proposer, state.mconf.generation, state.term):
            return False
        invariant(not c.appends, "the last appends were collected before the lane gets the log's state again")
        invariant(
            writes.segment_lsn <= store.write_lsn and store.flush_lsn <= store.write_lsn, "the log ends in the open segment"
        )
        c.scanner, c.file, c.segment_lsn, c.plain_end = writes.scanner, writes.descriptor, writes.segment_lsn, writes.end
        c.generation, c.term = state.mconf.generation, state.term
        c.write_lsn, c.flush_lsn, c.timeline_start_lsn = store.write_lsn, store.flush_lsn, state.timeline_start_lsn
        c.commit_lsn = c.truncate_lsn = INVALID_LSN
        c.early_bytes = store.early_bytes if store.disk is REAL_DISK else 0
        c.flags, c.error = linux.RWF_DSYNC, 0
        self.notify_delay_changed()
        answer = FRAMED_APPEND_RESPONSE.pack(
            b"d",
            FRAMED_APPEND_RESPONSE.size - 1,
            b"a",
            state.mconf.generation,
            state.term,
            acceptor.flush_lsn,
            state.commit_lsn,
            *acceptor.standby_feedback,
        )
        ctypes.memmove(c.answer, answer, len(answer))
        store.revoke_lane = self.revoke
        self.base.granted = 1
        return True

    def notify_delay_changed(self) -> None:
        """Adopt a new maximum delay for notifying readers of appends."""
        c, base = self.c, self.base
        c.notify_ns = int(self._notify_s() * 1e9)
        if base.due_ns:
            base.due_ns = min(base.due_ns, c.notified_ns + c.notify_ns)

    def detach(self) -> None:
        super().detach()
        if self._store.revoke_lane == self.revoke:
            self._store.revoke_lane = _nothing

    def collect(self) -> bool:
        """Tell acceptor and log what was appended; whether there is more to do."""
        c, base = self.c, self.base
        if count := c.appends:
            c.appends = 0
            flush_lsn = Lsn(c.flush_lsn)
            store, state = self._store, self._acceptor.state
            invariant(
                (c.term, c.generation) == (state.term, state.mconf.generation), "a new term or membership revokes the lane"
            )
            invariant(store.write_lsn + sum(c.sizes[: c.writes]) == c.write_lsn, "only the lane has written since the grant")
            invariant(store.flush_lsn <= flush_lsn <= c.write_lsn, "the lane acknowledged only what it wrote")
            sizes, seconds = c.sizes[: c.writes], [ns / 1e9 for ns in c.took_ns[: c.writes]]
            c.writes = 0
            store.appended(Lsn(c.write_lsn), flush_lsn, sizes, seconds)
            self._acceptor.appended(self._proposer, flush_lsn, Lsn(c.commit_lsn), Lsn(c.truncate_lsn))
            if c.unsent and self.connection is not None:
                self.connection.write(bytes(c.answer)[-c.unsent :])
            c.unsent = 0
            self.on_taken(count)
        self.count_traffic()
        wanted, base.needs_python = base.needs_python, 0
        if c.error:
            base.granted = 0
        return bool(wanted or base.leftover or c.error)

    def follow_up(self) -> None:
        c = self.c
        if c.error:
            self.base.filled = self.base.leftover = 0  # what could not be written goes with the connection
            try:
                self.raise_failure()
            except (NeonError, OSError) as failure:
                self.on_failed(failure)
            except BaseException:
                if self.connection is not None:
                    self.connection.abort()
                raise
            return
        if self.base.leftover:
            self.hand_over()
        else:
            self.notify_delay_changed()
        self.on_notify()

    def raise_failure(self) -> None:
        """Report a failure of the C code to the WAL store, and raise what the store's own write() and flush() would have
        raised.
        """
        error, self.c.error = self.c.error, 0
        raised, self._raised = self._raised, None
        if error == _NOT_WAL:
            self._store.append_failed(None)
        elif error:
            self._store.append_failed(raised or OSError(error, os.strerror(error)))
