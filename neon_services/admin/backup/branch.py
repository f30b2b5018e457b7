"""The backup of one branch: extends its WAL, adds base backups, and deletes what has expired.

Invariants: an object is stored before the catalog and the notes name it, and deleted after they stop naming it. Only the
chains that the catalog lists are ever deleted from. So a run can be killed anywhere, and the next one goes on.
"""

import contextlib
import hashlib
import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass

import msgspec

from neon_services.admin.backup.age import encrypted
from neon_services.admin.backup.base import base_archive, written
from neon_services.admin.backup.catalog import CATALOG, Base, Chain, missing, stamp
from neon_services.admin.backup.note import notes
from neon_services.admin.backup.source import BaseSource, HistoryLost, WalSource
from neon_services.admin.backup.target import Target
from neon_services.admin.client import Client
from neon_services.admin.cluster import Node, Tenant, Timeline
from neon_services.admin.progress import Progress
from neon_services.developer.output import printable
from neon_services.ground.errors import Cancelled, ConfigError, NeonError
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, format_lsn, segment_number
from neon_services.wal.first_checkpoint import segments_with
from neon_services.wal.framing import record_start

_TAIL_BYTES = 64 << 10
_SAVE_EVERY_SEGMENTS = 64
_PIECE_BYTES_MIN = 32 << 10


@dataclass(frozen=True)
class Policy:
    recipients: list[str]
    base_every_s: float
    keep_s: float | None  #: None: nothing expires
    interval_s: float  #: between copies of WAL


@dataclass(frozen=True)
class Placement:
    """A branch's current tenant, timeline and nodes, according to the control plane."""

    nodes: list[Node]
    tenant: Tenant
    timeline: Timeline
    settings: dict[str, str]  #: the endpoint's settings that change the answers to queries

    @property
    def settings_sha256(self) -> str:
        return hashlib.sha256(json.dumps(self.settings, sort_keys=True).encode()).hexdigest() if self.settings else ""


class BranchBackup:
    """The backup of one branch. Every method may raise NeonError."""

    def __init__(self, client: Client, target: Target, policy: Policy, placement: Placement) -> None:
        self._client, self._policy = client, policy
        self.ids = placement.tenant.project_id, placement.timeline.branch_id
        self.folder = target.open(*self.ids)
        self._lock = _lock(self.folder.location)
        self.catalog = self.folder.catalog()
        self._notes = {} if self.catalog.upgrade() else notes(self.catalog)  # as stored
        self.events: list[str] = []
        if self.catalog.chains and self.catalog.chains[-1].recipients and not policy.recipients:
            self._lock.close()
            raise ConfigError(f"the backup in {self.folder.location} is encrypted: give --encrypt-to, or choose another target")
        self._notice_losses()

    def _notice_losses(self) -> None:
        """Update the catalog for files that the target has lost.

        Otherwise retention would count on a base that is gone, and a broken chain would go on until the next base.
        """
        stored = self.folder.sizes("") if self.catalog.chains else {}
        self._notes = {key: content for key, content in self._notes.items() if stored.get(key) == len(content)}
        for chain, base in self.catalog.bases():
            if stored.get(chain.base_key(base), 0) < base.stored_bytes:
                chain.bases.remove(base)
                self.events.append(f"{chain.base_key(base)} is missing or truncated")
        if (last := self.catalog.open_chain) and last.bases and (lost := missing(last.wal_sizes(last.bases[-1]), stored)):
            self._close(last, f"{lost[0]} is missing or truncated")

    def copy_wal(self, placement: Placement) -> None:
        """Extend the open chain to the last commit, or close it."""
        self.catalog.project, self.catalog.branch = placement.tenant.name, placement.timeline.branch
        if (chain := self.catalog.open_chain) is None:
            return
        if chain.recipients != self._policy.recipients:
            self._close(chain, "the encryption keys changed")
        elif chain.timeline_id != placement.timeline.id:
            self._copy_rest(chain, placement)
            self._close(chain, "the branch was restored, reset or upgraded")
        else:
            source = WalSource(self._client, placement.nodes, placement.tenant, placement.timeline)
            try:
                self._extend(chain, source)
                chain.complete_s = source.asked_s
            except HistoryLost as error:
                self._close(chain, printable(str(error)))
        self._save()

    def _copy_rest(self, chain: Chain, placement: Placement) -> None:
        """Copy the last commits of a timeline that the branch has left, if the cluster still has that timeline."""
        for timeline in placement.tenant.timelines:
            if timeline.id == chain.timeline_id:
                try:
                    self._extend(chain, WalSource(self._client, placement.nodes, placement.tenant, timeline))
                except NeonError as error:  # the branch's new history is more urgent
                    self.events.append(f"{chain.name} lacks the last WAL of its timeline: {error}")

    def _close(self, chain: Chain, reason: str) -> None:
        chain.closed = reason
        self.events.append(f"{chain.name} ends because {reason}")

    def _extend(self, chain: Chain, source: WalSource) -> None:
        if source.commit_lsn != chain.end_lsn and chain.tail_sha256:  # an idle timeline may be evicted, and stays so
            source.check_history(chain.tail_lsn, chain.end_lsn, chain.tail_sha256)
        while chain.end_lsn < source.commit_lsn:
            segment = segment_number(chain.end_lsn)
            first = segment * WAL_SEGMENT_SIZE
            until_lsn, pieces = min(first + WAL_SEGMENT_SIZE, source.commit_lsn), chain.piece_keys()
            is_whole = until_lsn % WAL_SEGMENT_SIZE == 0
            offset = 0 if is_whole else _piece_offset(chain)
            # The digest of the tail needs more than a short piece.
            from_lsn = max(first, chain.timeline_start_lsn, first + offset - _TAIL_BYTES)
            wal = source.read(Lsn(from_lsn), Lsn(until_lsn))
            content = wal[first + offset - from_lsn :] if offset else _page_headers(chain, from_lsn - first) + wal
            key = chain.segment_key(segment) if is_whole else chain.piece_key(segment, offset)
            self.folder.put(key, b"".join(encrypted([content], chain.recipients)))
            tail = wal[-_TAIL_BYTES:]
            chain.pieces = sorted({*chain.pieces, offset}) if offset else []
            chain.end_lsn, chain.tail_lsn = Lsn(until_lsn), Lsn(until_lsn - len(tail))
            chain.tail_sha256 = hashlib.sha256(tail).hexdigest()
            if is_whole and (pieces or segment % _SAVE_EVERY_SEGMENTS == 0):
                self._save()
                self.folder.delete(pieces)

    def base_is_due(self, placement: Placement) -> bool:
        chain = self.catalog.open_chain
        if chain is None or not chain.bases:
            return True
        newest = chain.bases[-1]
        if newest.settings_sha256 != placement.settings_sha256:  # the WAL does not have the endpoint's settings
            return True
        return chain.end_lsn > newest.lsn and time.time() - newest.time_s >= self._policy.base_every_s

    def take_base(self, placement: Placement, meanwhile: Callable[[], None]) -> None:
        """Take a base backup. ``meanwhile`` is called at the policy's interval, so that a long base backup delays no WAL."""
        if (chain := self.catalog.open_chain) is not None and not chain.bases:
            chain.closed = "its first base backup failed"
        self.folder.abort_uploads()
        source = BaseSource(self._client, placement.nodes, placement.tenant, placement.timeline)
        wal = WalSource(self._client, placement.nodes, placement.tenant, placement.timeline)
        base = source.base(wal.start_lsn)
        chain = self.catalog.open_chain or self._begin_chain(placement.timeline, source, base, wal.start_lsn)
        if chain.timeline_id != placement.timeline.id or chain.recipients != self._policy.recipients:
            raise NeonError("the branch changed during this run")
        if chain.bases and base.lsn < chain.bases[-1].lsn:
            raise NeonError(f"the pageserver, at {format_lsn(base.lsn)}, is still behind the last base backup")
        self._extend(chain, wal)
        if chain.end_lsn < base.lsn:
            raise NeonError(f"no safekeeper that answers knows yet that {format_lsn(base.lsn)} is committed")
        chain.complete_s = wal.asked_s
        interrupted = threading.Event()
        with ThreadPoolExecutor(1) as thread:
            try:
                storing = thread.submit(self._store_base, chain, base, source, placement.settings, interrupted)
                while not wait([storing], self._policy.interval_s).done:
                    meanwhile()
            finally:
                interrupted.set()
        base = msgspec.structs.replace(base, stored_bytes=storing.result(), settings_sha256=placement.settings_sha256)
        chain.bases = [*(other for other in chain.bases if chain.base_key(other) != chain.base_key(base)), base]
        self._notes = {}  # restores those that were deleted by accident
        self._save()
        self._sweep()

    def _begin_chain(self, timeline: Timeline, source: BaseSource, base: Base, start_lsn: Lsn) -> Chain:
        from_lsn = Lsn(max(start_lsn, base.wal_from_lsn - base.wal_from_lsn % WAL_SEGMENT_SIZE))
        chain = Chain(
            name=f"{stamp(base.time_s)}_{os.urandom(2).hex()}",
            timeline_id=timeline.id,
            pg_version=source.pg_version,
            system_identifier=source.system_identifier(),
            recipients=self._policy.recipients,
            timeline_start_lsn=start_lsn,
            end_lsn=from_lsn,
            tail_lsn=from_lsn,
        )
        self.catalog.chains.append(chain)
        self._save()
        return chain

    def _store_base(
        self, chain: Chain, base: Base, source: BaseSource, settings: dict[str, str], interrupted: threading.Event
    ) -> int:
        progress = Progress()
        progress.total_bytes = base.size_bytes

        def received(chunks: Iterator[bytes]) -> Iterator[bytes]:
            for chunk in chunks:
                if interrupted.is_set():
                    raise Cancelled("interrupted")
                progress.add(len(chunk))
                yield chunk

        with contextlib.closing(source.fullbackup()) as fullbackup:
            archive = base_archive(received(fullbackup), base, chain.pg_version, settings)
            with contextlib.closing(encrypted(archive, chain.recipients)) as content:
                return self.folder.put_stream(chain.base_key(base), content, base.size_bytes)

    def expire(self) -> None:
        keep_s = self._policy.keep_s
        expired = keep_s is not None and self.catalog.expire(time.time() - keep_s)
        if expired or any(chain.closed and not chain.bases for chain in self.catalog.chains):
            self._save()
            self._sweep()

    def _sweep(self) -> None:
        """Delete what has expired, and what killed runs have left."""
        for chain in self.catalog.chains:
            stored, needed = self.folder.list_keys(f"{chain.name}/"), {*chain.needed_sizes(), *self._notes}
            self.folder.delete([key for key in stored if key not in needed])
        self.catalog.chains = [chain for chain in self.catalog.chains if chain.bases]
        self._save()

    def _save(self) -> None:
        wanted = notes(self.catalog)
        for key, content in wanted.items():
            if self._notes.get(key) != content:
                self.folder.put(key, content)
        self._notes = wanted
        self.folder.put(CATALOG, self.catalog.encode())


def _piece_offset(chain: Chain) -> int:
    """Return the offset at which the next upload of the last segment begins.

    A short piece is replaced by a longer one, which bounds their number.

    It depends on the catalog alone, so a run replaces what a killed one has stored.
    """
    last, end = max(chain.pieces, default=0), chain.end_lsn % WAL_SEGMENT_SIZE
    return last if end - last < _PIECE_BYTES_MIN or chain.end_lsn == chain.timeline_start_lsn else end


def _page_headers(chain: Chain, size: int) -> bytes:
    """Return the bytes that precede a timeline's start in its first segment.

    The safekeepers' own headers may lack the system identifier.
    """
    if not size:
        return b""
    position = record_start(chain.timeline_start_lsn)
    segments = segments_with([], position, chain.system_identifier, WAL_SEGMENT_SIZE, chain.pg_version)
    return bytes(written(next(iter(segments.values())), WAL_SEGMENT_SIZE)[:size])


def _lock(location: str) -> socket.socket:
    """Lock the location until the process ends.

    The lock is an abstract socket, so it needs no file and holds between users.
    """
    lock = socket.socket(socket.AF_UNIX)
    try:
        lock.bind(f"\0neon-backup-{hashlib.sha256(os.fsencode(location)).hexdigest()}")
    except OSError as error:
        lock.close()
        raise NeonError(f"another backup to {location} is running on this host ({error.strerror})") from None
    return lock
