"""Control file and log of one timeline, and the order in which they change.

Invariant: every effect of the acceptor is durable when ``perform`` returns (written WAL only when it is flushed), and the
control file in memory is one that was saved: a save that failed leaves the former one in force. The simulator runs this code.
"""

import os
import struct
import time
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

from neon_services.consensus.acceptor import (
    AcceptorState,
    Effect,
    FlushWal,
    InitializeWal,
    PersistState,
    TruncateWal,
    WriteWal,
)
from neon_services.ground.disk import REAL_DISK, Disk
from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, XLOG_BLCKSZ, format_lsn, segment_file_name
from neon_services.safekeeper import metrics
from neon_services.safekeeper.log.control_file import FILE_NAME, ControlFile
from neon_services.safekeeper.log.wal_store import WalStore, WalStoreError

_PAGE_ADDRESS = struct.Struct("<8xQ")  # xlp_pageaddr of a page header


class TimelineStorage:
    """The control file and the log of one timeline on disk. Create it with ``load``."""

    def __init__(self, directory: Path, control: ControlFile, *, sync: bool, disk: Disk = REAL_DISK) -> None:
        self.directory = directory
        self.control = control
        self.store = WalStore(directory, self.segment_size, sync=sync, disk=disk)
        self.control_saved_at = time.monotonic()
        self._sync = sync
        self._disk = disk

    @classmethod
    def load(cls, directory: Path, *, sync: bool = True, disk: Disk = REAL_DISK) -> Self:
        """Read the control file and find the end of the log. Raises OSError, CorruptionError."""
        storage = cls(directory, ControlFile.load(directory / FILE_NAME, disk=disk), sync=sync, disk=disk)
        storage.recover()
        return storage

    def recover(self) -> None:
        """Find the end of the log; once, before anything else. Raises OSError, CorruptionError."""
        self._check_committed()
        self.store.recover(self.control.acceptor.commit_lsn, offloaded_flush_lsn=self.control.offloaded_flush_lsn)

    def _check_committed(self) -> None:
        """Check that the file with the end of committed WAL is here.

        Without it, zeros would pass for WAL that this member has.
        """
        state, size = self.control.acceptor, self.segment_size
        written = any(entry.term for entry in state.term_history) and state.commit_lsn > state.local_start_lsn
        if not written or state.commit_lsn % size == 0 or self.control.offloaded_flush_lsn is not None:
            return  # nothing of it needs to be here
        segment, last = divmod(state.commit_lsn - 1, size)
        page = last - last % XLOG_BLCKSZ
        path = self.store.segments.find(segment)
        if path is not None and segment * size + page < state.local_start_lsn:
            return  # the log begins in this page
        header = b"" if path is None else self._read(path, page, _PAGE_ADDRESS.size)
        if len(header) < _PAGE_ADDRESS.size or _PAGE_ADDRESS.unpack(header) != (segment * size + page,):
            name = segment_file_name(segment, size)
            raise CorruptionError(
                f"{self.directory}: WAL up to {format_lsn(state.commit_lsn)} was here, and segment {name} "
                f"{'is missing' if path is None else 'does not have it'}"
            )

    def _read(self, path: Path, offset: int, count: int) -> bytes:
        descriptor = self._disk.open(path, os.O_RDONLY)
        try:
            return bytes(self._disk.pread(descriptor, count, offset))
        finally:
            self._disk.close(descriptor)

    @property
    def segment_size(self) -> int:
        """Bytes of a WAL segment."""
        return self.control.acceptor.wal_seg_size or WAL_SEGMENT_SIZE

    def perform(self, effect: Effect) -> Any:
        """Carry out one effect. Raises WalStoreError or ProtocolViolation."""
        if isinstance(effect, FlushWal):
            return self.store.flush()
        if isinstance(effect, WriteWal):
            return self.store.write(effect.begin_lsn, effect.data)
        state = self.control.acceptor
        if isinstance(effect, PersistState):
            return self._persist(effect.state)
        if isinstance(effect, TruncateWal):
            return self.store.truncate(effect.lsn, pg_version=state.pg_version, system_id=state.system_id)
        assert isinstance(effect, InitializeWal)
        return self.store.initialize(effect.lsn, pg_version=state.pg_version, system_id=state.system_id)

    def _persist(self, state: AcceptorState) -> None:
        self.save_control(replace(self.control, acceptor=state))

    def save_control(self, control: ControlFile) -> None:
        """Replace the control file; only then it is in force. Raises WalStoreError."""
        started = time.perf_counter()
        try:
            control.save(self.directory, sync=self._sync, disk=self._disk)
        except OSError as error:
            raise WalStoreError(f"saving {self.directory}/{FILE_NAME} failed: {error.strerror or error}") from error
        metrics.PERSIST_CONTROL_FILE_SECONDS.observe(time.perf_counter() - started)
        self.control = control
        self.control_saved_at = time.monotonic()
