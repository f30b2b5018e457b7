"""The last, incomplete segment of a timeline goes to object storage too.

The control file lists every object that is or may be in the bucket, and each step is saved before the next begins:

    InProgress saved -> object put -> it Uploaded, replaced ones Deleting, saved -> those deleted -> list without them, saved

An upload holds only the WAL since the commit_lsn of the one before (a piece, see log/remote_wal.py), so the bytes sent follow
the WAL, not the time. To keep the chain short an upload sometimes replaces the last pieces. A byte that is sent again for that
reason lands in a piece at least twice as large.

Invariants: the Uploaded entries are one chain from the segment's first byte, in order, and their objects are whole. An object
whose entry is not Deleting is never deleted, and none is ever replaced by other bytes. A name is listed once. So a crash
between two steps leaves garbage that is listed, and the next run deletes it. An upload waits for a deletion only to reuse the
name that is being deleted.
"""

import asyncio
import itertools
import logging
from dataclasses import replace

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import XLOG_BLCKSZ, Lsn, segment_file_name
from neon_services.safekeeper import metrics
from neon_services.safekeeper.log.control_file import DELETING, IN_PROGRESS, UPLOADED, PartialSegment
from neon_services.safekeeper.log.remote_wal import piece_start, without_skipped
from neon_services.safekeeper.log.segment_check import read_segment
from neon_services.safekeeper.timeline import Timeline

log = logging.getLogger(__name__)

#: With more entries than this that are not Uploaded (uploads kept failing), those become garbage before a new one is added.
MAX_ENTRIES = 10
#: From this length of the chain on, an upload replaces its last pieces.
MERGE_AT = 16
METADATA = {"sk_type": "partial_segment"}

Segments = tuple[PartialSegment, ...]


def partial_name(
    segment_name: str, term: int, flush_lsn: int, commit_lsn: int, node_id: int, start_lsn: int | None = None, skip: int = 0
) -> str:
    """The object's name. ``term`` is that of the log's end: a vote alone changes nothing that would have to be sent."""
    piece = f"_from{start_lsn:016X}" if start_lsn is not None else f"_skip{skip}" if skip else ""
    return f"{segment_name}_{term}_{flush_lsn:016X}_{commit_lsn:016X}{piece}_sk{node_id}.partial"


def describe(timeline: Timeline) -> PartialSegment | None:
    """The entry for the log as it ends now; None when its last segment has no bytes, or its begin was never here."""
    acceptor, size = timeline.acceptor, timeline.segment_size
    flush_lsn, commit_lsn = acceptor.flush_lsn, acceptor.commit_lsn
    first = max(Lsn(flush_lsn - flush_lsn % size), acceptor.state.timeline_start_lsn)  # of the log in its last segment
    if flush_lsn == first or acceptor.state.local_start_lsn > first:
        return None
    term, skip = acceptor.last_log_term, max(0, first % size // XLOG_BLCKSZ - 1)
    name = partial_name(segment_file_name(flush_lsn // size, size), term, flush_lsn, commit_lsn, acceptor.node_id, skip=skip)
    return PartialSegment(IN_PROGRESS, name, commit_lsn, flush_lsn, term)


def uploaded(segments: Segments) -> PartialSegment | None:
    """The last entry of the chain in the bucket."""
    return next((part for part in reversed(segments) if part.status == UPLOADED), None)


def own_uploaded_lsn(timeline: Timeline) -> Lsn:
    """Return the LSN up to which full segments and this safekeeper's pieces hold the committed WAL without a gap."""
    acceptor, last, size = timeline.acceptor, uploaded(timeline.control.partial_backup), timeline.segment_size
    reached = max(acceptor.backup_lsn, acceptor.state.timeline_start_lsn)
    if last is not None and reached // size == last.flush_lsn // size:
        # A recovery takes a piece up to its end, also what was committed only after the upload.
        reached = max(reached, min(last.flush_lsn, acceptor.commit_lsn) if still_true(timeline, last) else last.commit_lsn)
    return reached


def uploaded_lsn(timeline: Timeline) -> Lsn:
    """Return the highest LSN up to which this safekeeper or a peer has uploaded the committed WAL without a gap."""
    return max([own_uploaded_lsn(timeline), *(peer.uploaded_lsn for peer in timeline.peers.values())])


def backlog_bytes(timeline: Timeline) -> int:
    """Committed WAL that this safekeeper does not know to be in the bucket."""
    return max(0, timeline.acceptor.commit_lsn - uploaded_lsn(timeline))


def awaits_full_segment(timeline: Timeline) -> bool:
    """Whether the next upload would replace pieces that are all that the bucket has of an earlier segment."""
    acceptor, size, last = timeline.acceptor, timeline.segment_size, uploaded(timeline.control.partial_backup)
    return last is not None and acceptor.backup_lsn // size <= last.flush_lsn // size < acceptor.flush_lsn // size


def is_covered(segments: Segments, wanted: PartialSegment) -> bool:
    """Whether the bucket has this log, in one object or in pieces."""
    last = uploaded(segments)
    return last is not None and replace(last, status=wanted.status, name=wanted.name) == wanted


def continued(segments: Segments, wanted: PartialSegment, segment_size: int, timeline_start_lsn: Lsn) -> Segments:
    """The entries that stay in the chain when ``wanted`` is uploaded; the new piece begins at the last one's commit_lsn."""
    starts, kept = [wanted.flush_lsn - wanted.flush_lsn % segment_size], list[PartialSegment]()
    for part in segments:
        if part.status == UPLOADED:
            follows = piece_start(part.name) == (kept[-1].commit_lsn if kept else None)
            adds = max(starts[-1], timeline_start_lsn) < part.commit_lsn <= min(part.flush_lsn, wanted.commit_lsn)
            if not (follows and adds and part.commit_lsn < wanted.flush_lsn):
                break
            kept.append(part)
            starts.append(part.commit_lsn)
    if len(kept) >= MERGE_AT:
        for number, (start, end) in enumerate(itertools.pairwise(starts)):
            if end - start <= wanted.flush_lsn - end:
                return tuple(kept[:number])
    return tuple(kept)


def is_uploaded(segments: Segments, wanted: PartialSegment) -> bool:
    """Return whether exactly this partial segment is recorded as uploaded."""
    return replace(wanted, status=UPLOADED) in segments


def begin(segments: Segments, wanted: PartialSegment) -> Segments:
    """Return the list with an in-progress entry for an object that is about to be uploaded.

    It replaces an older entry of the same name, so that the new object is not deleted.
    """
    assert not is_uploaded(segments, wanted)
    return (*(part for part in segments if part.name != wanted.name), replace(wanted, status=IN_PROGRESS))


def finish(segments: Segments, name: str, kept: Segments = ()) -> Segments:
    """Return the list after an object's upload: the object ends the chain that ``kept`` begins, and all other entries are
    garbage.
    """
    return tuple(replace(part, status=UPLOADED if part.name == name or part in kept else DELETING) for part in segments)


def condemn(segments: Segments, *, uploaded_too: bool = False) -> Segments:
    """Return the list with unfinished uploads marked as garbage, or with ``uploaded_too`` all entries."""
    return tuple(part if part.status == UPLOADED and not uploaded_too else replace(part, status=DELETING) for part in segments)


def garbage(segments: Segments) -> list[str]:
    """Names of the objects to delete."""
    return [part.name for part in segments if part.status == DELETING]


def forget(segments: Segments, names: list[str]) -> Segments:
    """Return the list without the garbage entries whose objects have been deleted."""
    return tuple(part for part in segments if part.status != DELETING or part.name not in names)


async def send_partial(timeline: Timeline, *, whole: bool = False, verify: bool = True) -> None:
    """Upload the end of the log, with ``whole`` as a single object. Raises NeonError, OSError. See Timeline.unbroken().

    ``verify`` checks the earlier pieces first. Frequent uploads leave that to presence.py: it costs as much as an upload.
    """
    while True:
        async with timeline.partial_backup_lock:
            # The log may have entered its next segment while the caller waited.
            if timeline.cancelled or timeline.evicted or awaits_full_segment(timeline):
                return
            wanted, known = describe(timeline), timeline.control.partial_backup
            if wanted is None or (is_uploaded if whole else is_covered)(known, wanted):
                return
            wanted, kept = (wanted, ()) if whole else await _as_piece(timeline, wanted, verify)
            if wanted.name not in garbage(known):
                if sum(part.status != UPLOADED for part in known) >= MAX_ENTRIES:
                    known = tuple(part for part in condemn(known) if part.name != wanted.name)
                    timeline.save_partial_backup(begin(known, wanted))
                await _upload(timeline, wanted, kept)
                return
        await collect_garbage(timeline)  # the object may be corrupt, and its deletion may be in flight


async def _as_piece(timeline: Timeline, wanted: PartialSegment, verify: bool) -> tuple[PartialSegment, Segments]:
    """The entry that continues the chain, and what stays of the chain. What is missing in the bucket is sent again."""
    remote, size, acceptor = timeline.remote, timeline.segment_size, timeline.acceptor
    assert remote is not None
    segment = segment_file_name(wanted.flush_lsn // size, size)
    kept = continued(timeline.control.partial_backup, wanted, size, acceptor.state.timeline_start_lsn)
    if kept and verify:
        present = await asyncio.gather(*(remote.has_whole(part.name, size) for part in kept))
        kept = kept[: [*present, False].index(False)]
    if not kept:
        return wanted, ()
    name = partial_name(segment, wanted.term, wanted.flush_lsn, wanted.commit_lsn, acceptor.node_id, kept[-1].commit_lsn)
    return replace(wanted, name=name), kept


async def _upload(timeline: Timeline, wanted: PartialSegment, kept: Segments) -> None:
    remote, size = timeline.remote, timeline.segment_size
    assert remote is not None
    try:
        content = await read_partial(timeline, wanted, kept[-1].commit_lsn % size if kept else 0)
        if content is None:
            metrics.PARTIAL_BACKUP_UPLOADS.labels("outdated").inc()
            return
        timeline.save_partial_backup(begin(timeline.control.partial_backup, wanted))
        await remote.storage.put_once(remote.key(wanted.name), content, metadata=METADATA)
    except BaseException:
        metrics.PARTIAL_BACKUP_UPLOADS.labels("error").inc()
        raise
    if timeline.cancelled:
        return
    if not still_true(timeline, wanted):
        metrics.PARTIAL_BACKUP_UPLOADS.labels("outdated").inc()
        return  # its entry stays InProgress, and becomes garbage with the next run
    timeline.save_partial_backup(finish(timeline.control.partial_backup, wanted.name, kept))
    metrics.PARTIAL_BACKUP_UPLOADS.labels("ok").inc()
    metrics.PARTIAL_BACKUP_UPLOADED_BYTES.inc(len(content))


async def read_partial(timeline: Timeline, part: PartialSegment, offset: int = 0) -> bytes | None:
    """Return the bytes of an entry's object from the disk, or None if a new leader has changed the log meanwhile.

    Raises CorruptionError, OSError.
    """
    size, start, end = timeline.segment_size, timeline.acceptor.state.timeline_start_lsn, part.flush_lsn
    try:
        content = await asyncio.to_thread(read_segment, timeline.directory, end // size, size, start, end, offset)
    except (CorruptionError, FileNotFoundError):
        if still_true(timeline, part):
            raise
        return None
    return without_skipped(part.name, content) if still_true(timeline, part) else None


def still_true(timeline: Timeline, part: PartialSegment) -> bool:
    """Whether the log still contains what was read: it was not cut meanwhile."""
    acceptor = timeline.acceptor
    return not timeline.cancelled and acceptor.last_log_term == part.term and acceptor.flush_lsn >= part.flush_lsn


async def collect_garbage(timeline: Timeline) -> list[str]:
    """Delete the objects whose entries are Deleting, and return their names. Uploads go on meanwhile. Raises NeonError."""
    async with timeline.partial_deletion_lock:
        names = [] if timeline.cancelled else garbage(timeline.control.partial_backup)
        if names:
            remote = timeline.remote
            assert remote is not None
            await remote.storage.delete([remote.key(name) for name in names])
            async with timeline.partial_backup_lock:
                if not timeline.cancelled:
                    timeline.save_partial_backup(forget(timeline.control.partial_backup, names))
        return names


async def reset_partial_backup(timeline: Timeline) -> list[str]:
    """Delete all objects that the control file lists, and return their names.

    The timeline must be resident. Raises NeonError.
    """
    async with timeline.partial_backup_lock:
        timeline.save_partial_backup(condemn(timeline.control.partial_backup, uploaded_too=True))
        names = garbage(timeline.control.partial_backup)
    await collect_garbage(timeline)
    return names
