"""WAL leaves the disk.

Invariant: a segment's file is deleted only when this safekeeper has seen the whole segment in the bucket, with the same ending,
or when nobody needs it. What the others say through the broker (backup_lsn) only tells when to look. An object that is missing
is sent again.

From the bucket WAL goes when nobody needs it: no pageserver for pages or for the history that it keeps, no replication slot,
and no member that lags.
"""

import asyncio
import logging

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import XLOG_BLCKSZ, segment_file_name
from neon_services.safekeeper import metrics
from neon_services.safekeeper.log.remote_wal import Offloaded
from neon_services.safekeeper.offload.wal_backup import upload_segment
from neon_services.safekeeper.timeline import Timeline

log = logging.getLogger(__name__)


def unneeded_below(timeline: Timeline) -> int:
    """Return the segment number below which no offloaded WAL is needed.

    Only saved positions count, because those in memory may be lost.
    """
    state = timeline.acceptor.state
    needed = min(timeline.wal_needed_lsn, state.remote_consistent_lsn, state.peer_horizon_lsn, state.backup_lsn)
    return needed // timeline.segment_size


async def remove_offloaded_wal(timeline: Timeline, below: int) -> None:
    """Delete the objects of full segments with lower numbers, but for the last: restore.py begins from it.

    Raises RemoteStorageError.
    """
    remote, size = timeline.remote, timeline.segment_size
    assert remote is not None
    if timeline.removed_offloaded_below and await remote.has_whole(segment_file_name(below, size), size):
        first = max(timeline.removed_offloaded_below, timeline.acceptor.state.timeline_start_lsn // size)
        offloaded = list(range(first, below + 1))
    else:
        offloaded = sorted(Offloaded.of(await remote.names(), size).segments)
    keys = [remote.segment_key(segment, size) for segment in offloaded[:-1] if segment < below]
    if timeline.cancelled or timeline.removal_held:
        return
    if keys:
        await timeline.unbroken(remote.storage.delete(keys))
        log.info(
            "timeline %s: deleted %d WAL segments up to number %d from object storage", timeline.ttid, len(keys), below - 1
        )
    timeline.removed_offloaded_below = below


async def remove_wal(timeline: Timeline, below: int, *, send_missing: bool = True) -> None:
    """Delete the segments with lower numbers, which nobody needs any more here. Raises NeonError, OSError."""
    remote, size = timeline.remote, timeline.segment_size
    if remote is None:
        return
    for segment in sorted(timeline.store.segments.existing()):
        if segment >= below:
            break
        if segment < unneeded_below(timeline):
            continue
        if not await remote.has_segment(segment, size, await asyncio.to_thread(_ending, timeline, segment)):
            key = remote.segment_key(segment, size)
            if not send_missing:
                raise CorruptionError(
                    f"object {key} is missing or short, and --disable-wal-backup forbids uploading it: the WAL stays on disk"
                )
            log.error(
                "timeline %s: object %s is missing or short although it was uploaded: uploading it again", timeline.ttid, key
            )
            await upload_segment(timeline, segment)
    if timeline.cancelled or timeline.removal_held:
        return
    removed = timeline.store.remove_below(below)
    timeline.removed_segment = max(timeline.removed_segment, below - 1)
    if removed:
        metrics.REMOVED_WAL_SEGMENTS.inc(removed)
        log.info("timeline %s: removed %d WAL segments up to number %d", timeline.ttid, removed, below - 1)


def _ending(timeline: Timeline, segment: int) -> bytes:
    """The last bytes of a segment's file that are WAL for certain, a page at most."""
    size = timeline.segment_size
    begin = max((segment + 1) * size - XLOG_BLCKSZ, timeline.acceptor.state.local_start_lsn)
    path = timeline.store.segments.find(segment)
    if path is None:
        raise CorruptionError(f"{timeline.directory}: a WAL segment has gone while it was compared with object storage")
    with path.open("rb") as file:
        file.seek(begin - segment * size)
        return file.read()
