"""When a majority has lost a timeline: one member takes its log back from object storage, and the others copy it from there.

Invariants:

1. Everything that is restored counts as committed, so no leader can cut it; and it is in a term that no proposer of the lost
   members can have reached, so none of them can go on with a log of its own.
2. The log is a continuation of what the pageserver has: it holds the pageserver's position as the end of a record. Where the
   pageserver is further than the WAL in the bucket, the log begins anew at its position.
3. No object in the bucket changes. When the last full segment ends within a record, whose rest is lost, the next segment
   begins as after a crash of Postgres: its first page says that the broken record is void.
4. Bytes are taken only when they are WAL without a break, up to the end that their object's name promises.
5. A copy that outlived the majority gives way only to a log with everything in it that can have been committed: one that
   ends in WAL of a newer leader, or of the same one and further on; or that is known to be committed, and goes on behind the
   copy's end or parts from it.
"""

import asyncio
import logging
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from neon_services.consensus.acceptor import AcceptorState
from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import (
    INVALID_LSN,
    LONG_PAGE_HEADER,
    SHORT_PAGE_HEADER,
    WAL_SEGMENT_SIZE,
    XLOG_BLCKSZ,
    Lsn,
    format_lsn,
    skip_page_header,
)
from neon_services.ground.postgres_majors import postgres_major
from neon_services.protocols.safekeeper_messages import MembershipConfiguration, TermLsn
from neon_services.safekeeper.log.control_file import ControlFile
from neon_services.safekeeper.log.offloaded_segment import install_segment
from neon_services.safekeeper.log.remote_wal import READ_CHUNK_BYTES, Offloaded, PartialObject, RemoteWal
from neon_services.safekeeper.timeline import Timeline
from neon_services.safekeeper.timelines import Timelines
from neon_services.wal import framing
from neon_services.wal.records import WalDecodeError, check_segment_size
from neon_services.wal.scanner import WalScanner

log = logging.getLogger(__name__)

_XLOG_NOOP = 0x20


class NothingToRestore(NeonError):
    """Object storage has no WAL of the timeline."""


class RestoreRefused(NeonError):
    """The WAL in object storage does not continue the pageserver's, or the local timeline is being written."""


@dataclass(frozen=True, slots=True)
class RestoredLog:
    """``content`` are the bytes of the segment that the log ends in, from the segment's begin on; empty when it has none."""

    start_lsn: Lsn
    end_lsn: Lsn
    content: bytes = b""


async def restore(
    timelines: Timelines, ttid: TenantTimelineId, mconf: MembershipConfiguration, pageserver_lsn: Lsn, *, sync: bool = True
) -> Lsn:
    """Create the timeline from object storage, and return the LSN up to which it was kept.

    ``pageserver_lsn`` is the end of what the pageserver has. Raises NothingToRestore, RestoreRefused, CorruptionError,
    RemoteStorageError, OSError, and as Timelines.publish().
    """
    existing = timelines.find_or_admit(ttid, mconf.generation)
    if existing is not None:
        return existing.acceptor.flush_lsn
    if timelines.storage is None:
        raise NothingToRestore("this safekeeper has no --remote-storage")
    remote = RemoteWal(timelines.storage, ttid)
    names = await remote.names()
    header = await _any_page_header(remote, names)
    offloaded = Offloaded.of(names, header.segment_size)
    restored = await read_log(remote, offloaded, pageserver_lsn)
    state = restored_state(restored, offloaded, header, mconf)
    timeline = await _install(
        timelines, ttid, restored, state, lambda staged: timelines.publish(ttid, staged, mconf.generation), sync
    )
    return timeline.acceptor.flush_lsn


async def restore_survivor(
    timelines: Timelines, ttid: TenantTimelineId, mconf: MembershipConfiguration, pageserver_lsn: Lsn, *, sync: bool = True
) -> bool:
    """Replace this member's copy of a timeline that a majority has lost, if more of it is kept elsewhere.

    Return whether the copy was replaced. Raises TimelineNotFound, StaleGeneration, and the errors of restore().
    """
    timeline = timelines.get(ttid)
    acceptor = timeline.acceptor
    timeline.run(acceptor.membership_switch(mconf))
    if timelines.storage is None:
        return False
    rank, promised = (acceptor.last_log_term, acceptor.flush_lsn), acceptor.term
    remote = RemoteWal(timelines.storage, ttid)
    names = await remote.names()
    try:
        header = await _any_page_header(remote, names)
    except NothingToRestore:
        header = _own_page_header(timeline)
    offloaded = Offloaded.of(names, header.segment_size)
    better = tuple(part for part in offloaded.partials if (part.term, part.flush_lsn) > rank)
    async with timeline.residence():
        parted = await _parted(timeline, remote, offloaded, pageserver_lsn)
    if not (better or parted or max(offloaded.full_end, pageserver_lsn) > rank[1]):
        return False
    restored = await read_log(remote, replace(offloaded, partials=better), pageserver_lsn)
    if not (parted or restored.end_lsn > rank[1] or restored.end_lsn in {part.flush_lsn for part in better}):
        return False  # the better object turned out to be none
    state = restored_state(restored, offloaded, header, mconf, promised)

    def take_its_place(staged: Path) -> Timeline:
        if ((acceptor.last_log_term, acceptor.flush_lsn), acceptor.term) != (rank, promised):
            raise RestoreRefused(f"timeline {ttid} was written while it was restored from object storage: try again")
        return timelines.replace(timeline, staged)

    await _install(timelines, ttid, restored, state, take_its_place, sync)
    log.warning("timeline %s had ended here at %s of term %d", ttid, format_lsn(rank[1]), rank[0])
    return True


async def _install(
    timelines: Timelines,
    ttid: TenantTimelineId,
    restored: RestoredLog,
    state: AcceptorState,
    publish: Callable[[Path], Timeline],
    sync: bool,
) -> Timeline:
    staged = timelines.stage(ttid)
    try:
        if restored.content:
            segment = (restored.end_lsn - 1) // state.wal_seg_size
            await asyncio.to_thread(install_segment, staged, segment, state.wal_seg_size, restored.content, sync)
        ControlFile(ttid, state).save(staged, sync=sync)
        timeline = publish(staged)
    finally:
        await asyncio.to_thread(shutil.rmtree, staged, True)
    log.warning("timeline %s is restored from object storage up to %s", ttid, format_lsn(restored.end_lsn))
    return timeline


async def _parted(timeline: Timeline, remote: RemoteWal, offloaded: Offloaded, pageserver_lsn: Lsn) -> bool:
    """Return whether the local log beyond its commit_lsn diverges from the pageserver's WAL or from the last full segment.

    The pageserver has only committed WAL.
    """
    commit_lsn, flush_lsn, end = timeline.acceptor.commit_lsn, timeline.acceptor.flush_lsn, offloaded.full_end
    reader = timeline.reader()
    try:
        if commit_lsn < pageserver_lsn <= flush_lsn:
            scanner = WalScanner(commit_lsn, segment_size=timeline.segment_size)
            while (left := pageserver_lsn - scanner.position) > 0:
                scanner.feed(await reader.read(scanner.position, min(left, READ_CHUNK_BYTES)))
            if scanner.record_end_lsn != pageserver_lsn:
                return True
        if not commit_lsn < end <= flush_lsn:
            return False
        ours = await reader.read(end - XLOG_BLCKSZ, XLOG_BLCKSZ)
    finally:
        reader.close()
    size = offloaded.segment_size
    return ours != await remote.read(remote.segment_key(end // size - 1, size), size - XLOG_BLCKSZ, size)


def restored_state(
    restored: RestoredLog,
    offloaded: Offloaded,
    header: framing.PageHeader,
    mconf: MembershipConfiguration,
    promised: int = 0,
) -> AcceptorState:
    """Return the acceptor state that a restored member may claim, given the term that it has ``promised``."""
    # no object tells the last terms of the lost members; the seconds since 1970 are more than all elections there can have been
    term = max([int(time.time()), promised + 1, *(part.term + 1 for part in offloaded.partials)])
    start, end = restored.start_lsn, restored.end_lsn
    local_start = Lsn(max(start, end - len(restored.content)))
    return AcceptorState(
        mconf=mconf,
        term=term,
        term_history=(TermLsn(0, start), TermLsn(term, end)),
        pg_version=10000 * header.pg_major,
        system_id=header.system_identifier,
        wal_seg_size=header.segment_size,
        timeline_start_lsn=start,
        local_start_lsn=local_start,
        commit_lsn=end,
        backup_lsn=local_start,
        peer_horizon_lsn=end,
        remote_consistent_lsn=start,
    )


async def _any_page_header(remote: RemoteWal, names: list[str]) -> framing.PageHeader:
    """Return the header of any segment's first page, which has the segment size, the system's id and the Postgres major."""
    wal = [name for name in names if Offloaded.of([name], WAL_SEGMENT_SIZE).end_lsn]
    if not wal:
        raise NothingToRestore(f"object storage has no WAL below {remote.key('')}")
    key = remote.key(wal[-1])
    header = framing.parse_page_header(await remote.read(key, 0, LONG_PAGE_HEADER))
    postgres_major(header.pg_major)
    check_segment_size(header.segment_size)
    return header


def _own_page_header(timeline: Timeline) -> framing.PageHeader:
    """Return the long page header that a local timeline's WAL segments begin with."""
    state = timeline.acceptor.state
    page = framing.build_page_header(
        0, pg_major=state.pg_version // 10000, system_identifier=state.system_id, segment_size=timeline.segment_size
    )
    return framing.parse_page_header(page)


async def read_log(remote: RemoteWal, offloaded: Offloaded, pageserver_lsn: Lsn) -> RestoredLog:
    """The best log that goes on from the pageserver's position. Raises RestoreRefused, CorruptionError, RemoteStorageError."""
    size = offloaded.segment_size
    needed = pageserver_lsn // size
    tail = max(offloaded.full_end // size, needed)  # the segment of which there can be only a part
    missing = [number for number in range(needed, tail) if number not in offloaded.segments]
    if missing:
        raise RestoreRefused(
            f"the pageserver has everything up to {format_lsn(pageserver_lsn)}, and of the WAL after that, object "
            f"{remote.segment_key(missing[0], size)} is missing: restore it, for example from the bucket's older versions"
        )
    first = tail
    while first - 1 in offloaded.segments:
        first -= 1
    chain = _Chain(remote, size, tail, pageserver_lsn)
    if first < tail:
        chain.before = await remote.read(remote.segment_key(tail - 1, size), 0, size)
        oldest = chain.before if first == tail - 1 else await remote.read(remote.segment_key(first, size), 0, size)
        chain.start = first_wal(oldest, first * size)
    for part in offloaded.loose:
        if part.flush_lsn > offloaded.end_lsn:
            log.error("object %s is not used: an object before it is missing", remote.key(part.name))
    for part in offloaded.partials:
        if part.flush_lsn // size == tail and (found := await chain.with_part(part)) is not None:
            return found
        if part.flush_lsn > tail * size:
            log.error("object %s is not used: it does not continue the WAL before it", remote.key(part.name))
    if pageserver_lsn >= tail * size:
        return RestoredLog(pageserver_lsn, pageserver_lsn)
    return await asyncio.to_thread(chain.closed)


@dataclass(slots=True)
class _Chain:
    """A segment and the one before it, whose bytes are committed. The earlier one is empty where the WAL begins."""

    remote: RemoteWal
    size: int
    tail: int
    pageserver_lsn: Lsn
    before: bytes = b""
    start: Lsn = INVALID_LSN

    async def with_part(self, part: PartialObject) -> RestoredLog | None:
        """The log with this partial segment at its end, unless it is of another history or the pageserver is further."""
        if part.flush_lsn < self.pageserver_lsn:
            return None
        begin = self.tail * self.size
        content = await self.remote.read_partial(part, self.size)
        start = self.start if self.before else first_wal(content, begin)
        self._check_start(start)
        scanner = self._scanner(start)
        # both are of one history when the part's member knew the segment before as committed, or when a record with its
        # checksum covers bytes of both
        joined = not self.before or part.commit_lsn >= begin or scanner.record_end_lsn < begin
        position = max(begin, start)
        seen = min(max(self.pageserver_lsn, position), part.flush_lsn)
        try:
            scanner.feed(content[position - begin : seen - begin])
            fits = self.pageserver_lsn <= position or scanner.record_end_lsn == self.pageserver_lsn
            scanner.feed(content[seen - begin :])
        except WalDecodeError as error:
            log.error("object %s is not a valid continuation of the WAL: %s", self.remote.key(part.name), error)
            return None
        if not fits and self.pageserver_lsn <= part.commit_lsn:
            raise RestoreRefused(
                f"no record ends at {format_lsn(self.pageserver_lsn)}, where the pageserver is, in object "
                f"{self.remote.key(part.name)}: one of them is of another history"
            )
        if not (joined and fits and scanner.record_end_lsn == part.flush_lsn):
            return None
        return RestoredLog(start, part.flush_lsn, content)

    def closed(self) -> RestoredLog:
        """The log up to the end of the last full segment; a record that is cut there is declared void."""
        begin = Lsn(self.tail * self.size)
        self._check_start(self.start)
        if (scanner := self._scanner(self.start)).record_end_lsn == begin:
            return RestoredLog(self.start, begin)
        header = framing.parse_page_header(self.before)
        major = header.pg_major
        page = framing.build_page_header(
            begin,
            pg_major=major,
            system_identifier=header.system_identifier,
            segment_size=self.size,
            info=postgres_major(major).wal_overwrite_flag,
        )
        content = page + framing.build_record(framing.RM_XLOG, _XLOG_NOOP, b"", prev_lsn=scanner.record_start_lsn)
        return RestoredLog(self.start, Lsn(begin + len(content)), content)

    def _scanner(self, start: Lsn) -> WalScanner:
        """A scanner that has seen the segment before."""
        begin = self.tail * self.size
        if not self.before:
            return WalScanner(max(start, begin), segment_size=self.size)
        scan_from = max(begin - self.size, start)
        scanner = WalScanner(scan_from, segment_size=self.size)
        try:
            scanner.feed(self.before[scan_from - begin :])
        except WalDecodeError as error:
            key = self.remote.segment_key(self.tail - 1, self.size)
            raise CorruptionError(f"object {key} is not WAL: {error}; restore its older version") from error
        return scanner

    def _check_start(self, start: Lsn) -> None:
        if skip_page_header(self.pageserver_lsn, self.size) < start:
            raise RestoreRefused(
                f"the WAL in object storage begins at {format_lsn(start)}, after {format_lsn(self.pageserver_lsn)}, where "
                "the pageserver is: the WAL in between is permanently lost, unless the bucket has older versions of the "
                "pageserver's index"
            )


def first_wal(content: bytes, begin: int) -> Lsn:
    """Return the LSN at which WAL begins in a segment: the segment's start, or the position after leading zeros and page
    headers.
    """
    header = framing.parse_page_header(content)
    if header.remaining_len or header.overwrites:
        return Lsn(begin)
    position = header.size
    for _ in range(2):  # behind the segment's header; and behind that of the page on which the WAL begins
        rest = content[position:]
        position += len(rest) - len(rest.lstrip(b"\0"))
        if position % XLOG_BLCKSZ == 0 and position < len(content):
            position += SHORT_PAGE_HEADER
    position -= position % 8  # a record begins with its length, so that one of its first bytes is not zero
    return Lsn(begin if position == header.size else begin + position)
