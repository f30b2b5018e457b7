"""A timeline that nobody uses needs no disk: its last segment stays in object storage only, until somebody needs it.

Invariant: the control file says Offloaded only when every byte of the log is in the bucket: the full segments as such (they
left the disk before), the rest as the Uploaded partial segment, compared byte by byte. The file goes after that is saved.
The partial segment is then one object, not a chain of pieces: earlier releases bring that back too, unless it skips pages.
"""

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass

from neon_services.ground.errors import CorruptionError
from neon_services.ground.remote_storage import ObjectNotFound
from neon_services.safekeeper import metrics
from neon_services.safekeeper.offload.partial_backup import (
    condemn,
    describe,
    is_covered,
    is_uploaded,
    read_partial,
    send_partial,
)
from neon_services.safekeeper.timeline import Timeline

log = logging.getLogger(__name__)

IDLE_AFTER_S = 20.0


@dataclass(frozen=True, slots=True)
class EvictionView:
    """All inputs of the decision to evict a timeline."""

    evicted: bool
    broker_active: bool
    wal_users: int
    computes: int
    senders: int
    sends_wal: bool
    removal_held: bool
    unsaved: bool
    partial_uploaded: bool
    only_last_segment: bool
    resident_s: float


def look(timeline: Timeline, now: float) -> EvictionView:
    """Return the timeline's current inputs to the eviction decision."""
    acceptor = timeline.acceptor
    state = acceptor.state
    wanted = describe(timeline)
    memory = (acceptor.commit_lsn, acceptor.backup_lsn, acceptor.peer_horizon_lsn, acceptor.remote_consistent_lsn)
    return EvictionView(
        evicted=timeline.evicted,
        broker_active=timeline.active,
        wal_users=timeline.wal_users,
        computes=timeline.computes,
        senders=len(timeline.senders),
        sends_wal=timeline.offloading or timeline.partial_backup_lock.locked(),
        removal_held=timeline.removal_held,
        unsaved=memory != (state.commit_lsn, state.backup_lsn, state.peer_horizon_lsn, state.remote_consistent_lsn),
        # a log that ends with its segment has no partial one, and nothing to evict
        partial_uploaded=wanted is not None and is_covered(timeline.control.partial_backup, wanted),
        only_last_segment=acceptor.flush_lsn // timeline.segment_size == timeline.first_local_segment,
        resident_s=now - timeline.resident_since,
    )


def may_evict(view: EvictionView, min_resident_s: float) -> bool:
    """Whether nobody needs the timeline's WAL here, and all of it is in the bucket."""
    in_use = view.broker_active or view.wal_users or view.computes or view.senders or view.sends_wal or view.removal_held
    everything_safe = view.partial_uploaded and view.only_last_segment and not view.unsaved
    return not view.evicted and not in_use and everything_safe and view.resident_s >= min_resident_s


def surplus(timelines: Collection[Timeline], kept: int, now: float) -> set[Timeline]:
    """The idle timelines with WAL on the disk, except those used last: they can wake while the bucket is unavailable."""
    if len(timelines) <= kept:
        return set()
    used_at = {
        one: max(one.written_at, one.resident_since)
        for one in timelines
        if not (one.evicted or one.active) and one.acceptor.flush_lsn > one.acceptor.state.timeline_start_lsn
    }
    oldest = sorted(used_at, key=used_at.__getitem__, reverse=True)[kept:]
    return {one for one in oldest if now >= used_at[one] + IDLE_AFTER_S}


async def evict(timeline: Timeline, *, min_resident_s: float, delete_file: bool, clock: Callable[[], float]) -> bool:
    """Compare the last segment with the bucket's copy, save the eviction, and release the file.

    Return False if the timeline came into use meanwhile. Raises NeonError, OSError.
    """
    wanted, size, remote = describe(timeline), timeline.segment_size, timeline.remote
    assert wanted is not None and remote is not None
    metrics.EVICTION_EVENTS_STARTED.labels("evict").inc()
    if is_covered(timeline.control.partial_backup, wanted):
        await send_partial(timeline, whole=True)
    if not is_uploaded(timeline.control.partial_backup, wanted):
        return False
    segment = wanted.flush_lsn // size
    if (local := await read_partial(timeline, wanted)) is None:
        return False
    key = remote.key(wanted.name)
    try:
        same = await remote.read(key, 0, len(local)) == local
        problem = "its bytes differ from the segment's"
    except (ObjectNotFound, CorruptionError) as error:
        same, problem = False, str(error)
    if not may_evict(look(timeline, clock()), min_resident_s) or describe(timeline) != wanted or timeline.cancelled:
        return False
    if not same:
        # sent again by the next run, from the good bytes here
        timeline.save_partial_backup(condemn(timeline.control.partial_backup, uploaded_too=True))
        raise CorruptionError(f"object {key} differs from what was uploaded: {problem}; uploading it again")
    timeline.save_eviction(wanted.flush_lsn)
    timeline.store.release()
    if delete_file:
        timeline.store.segments.remove_above(segment - 1)
    metrics.EVICTION_EVENTS_COMPLETED.labels("evict").inc()
    log.info("timeline %s: evicted to object storage", timeline.ttid)
    return True
