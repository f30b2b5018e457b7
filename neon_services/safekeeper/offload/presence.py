"""Finds WAL that has vanished from the bucket or is truncated there, and uploads it again where this safekeeper still has it.

Invariant: a finding is confirmed by a second listing, of that timeline alone, because uploads and removals go on meanwhile.
"""

import asyncio
import itertools
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.lsn import segment_file_name
from neon_services.ground.remote_storage import RemoteStorage, RemoteStorageError, StoredObject
from neon_services.ground.supervision import report_failure
from neon_services.ground.text import common_prefix
from neon_services.safekeeper.log.control_file import DELETING, UPLOADED
from neon_services.safekeeper.log.remote_wal import Offloaded, timeline_prefix, whole_names
from neon_services.safekeeper.offload.partial_backup import awaits_full_segment, send_partial
from neon_services.safekeeper.offload.removal import unneeded_below
from neon_services.safekeeper.offload.wal_backup import upload_segment
from neon_services.safekeeper.timeline import Timeline

log = logging.getLogger(__name__)

PERIOD_S = 300.0
_FIRST_DELAY_S = 60.0  # until peers and pageservers have said what is needed
_SLOW_PAGE_S, _SLOW_PERIOD_S = 1.0, 86400.0


async def keep_present(storage: RemoteStorage, timelines: Callable[[], Iterable[Timeline]]) -> None:
    """Check the WAL in the bucket periodically, until cancelled. Raises RemoteStorageError."""
    await asyncio.sleep(_FIRST_DELAY_S)
    slow_until: dict[str, float] = {}
    while True:
        await check_presence(storage, timelines(), slow_until)
        await asyncio.sleep(PERIOD_S)


async def check_presence(
    storage: RemoteStorage, timelines: Iterable[Timeline], slow_until: dict[str, float] | None = None
) -> None:
    """Check the timelines' WAL in the bucket once, with at most sixteen listings while nothing is missing.

    Raises RemoteStorageError.

    ``slow_until`` carries from pass to pass which groups of timelines are not to be listed.
    """
    groups: dict[str, dict[str, Timeline]] = defaultdict(dict)
    for timeline in timelines:
        prefix = timeline_prefix(timeline.ttid)
        groups[prefix[0]][prefix] = timeline
    for group in groups.values():
        common = common_prefix(group)
        objects = await _list_unless_slow(storage, common, {} if slow_until is None else slow_until)
        for prefix, timeline in group.items():
            await asyncio.sleep(0)  # there may be thousands, and commits wait
            if not timeline.segment_size:
                continue
            try:
                names = await _probe(timeline) if objects is None else whole_names(objects[prefix], timeline.segment_size)
                suspected = _missing_segments(timeline, names), _missing_pieces(timeline, names)
                timeline.lost_objects = await _repair(timeline, suspected[0]) if any(suspected) else []
            except (NeonError, OSError) as error:
                report_failure("repair of missing WAL", error, subject=str(timeline.ttid), then="; retrying")


async def _list_unless_slow(
    storage: RemoteStorage, prefix: str, slow_until: dict[str, float]
) -> dict[str, list[StoredObject]] | None:
    """The objects by timeline. A listing that delete markers have made slow is repeated only after a day."""
    began = time.monotonic()
    if began < slow_until.get(prefix[0], 0):
        return None
    try:
        listed = await storage.list_objects(prefix)
    except RemoteStorageError as error:
        if time.monotonic() - began < _SLOW_PAGE_S:
            raise
        report_failure("listing WAL", error, then="; checking recent objects by name")
        slow_until[prefix[0]] = began + _SLOW_PERIOD_S
        return None
    if time.monotonic() - began > _SLOW_PAGE_S * (1 + len(listed) // 1000):
        slow_until[prefix[0]] = began + _SLOW_PERIOD_S
    objects: dict[str, list[StoredObject]] = defaultdict(list)
    for stored in listed:
        objects[f"{stored.key.rpartition('/')[0]}/"].append(stored)
    return objects


async def _probe(timeline: Timeline) -> set[str]:
    """Return the names of the objects that count as present, without a listing.

    Probe the objects that a recovery needs, and assume that older segments are as last listed.
    """
    assert timeline.remote is not None
    size, state = timeline.segment_size, timeline.acceptor.state
    end = state.backup_lsn // size
    first = max(state.timeline_start_lsn // size, min(state.remote_consistent_lsn // size, end - 1))
    recent = [segment_file_name(number, size) for number in range(first, end)]
    absent = {name for name in recent + _missing_pieces(timeline, ()) if not await timeline.remote.has_whole(name, size)}
    # Asked again, because uploads have gone on meanwhile.
    expected = {segment_file_name(number, size) for number in _missing_segments(timeline, ())}
    return expected.union(_missing_pieces(timeline, ())).difference(absent, timeline.lost_objects)


def _missing_segments(timeline: Timeline, names: Collection[str]) -> list[int]:
    """Full segments that were uploaded and are still needed."""
    size, state = timeline.segment_size, timeline.acceptor.state
    if timeline.cancelled or not size:
        return []
    present, end = Offloaded.of(names, size).segments, state.backup_lsn // size
    first = max(state.timeline_start_lsn // size, min(unneeded_below(timeline), end - 1))  # the last one is never removed
    if not any(sender.pageserver is not None for sender in timeline.senders.values()):
        # Only the member that feeds the pageserver knows what is needed now, and it may have removed the oldest segments.
        first = max(first, min([*present, end - 1, timeline.first_local_segment]))
    return [segment for segment in range(first, end) if segment not in present]


def _missing_pieces(timeline: Timeline, names: Collection[str]) -> list[str]:
    """Return the missing pieces of the last segment. A full segment has replaced the pieces of each earlier one."""
    chain = [part for part in timeline.control.partial_backup if part.status == UPLOADED]
    if timeline.cancelled or not chain or chain[-1].flush_lsn < timeline.acceptor.backup_lsn:
        return []
    return [part.name for part in chain if part.name not in names or (timeline.evicted and part.name in timeline.lost_objects)]


async def _repair(timeline: Timeline, suspected: Collection[int]) -> list[str]:
    """Upload missing objects again, and return the names of those that this safekeeper has no copy of.

    Another member's repair shows in the next pass.
    """
    assert timeline.remote is not None
    async with timeline.partial_backup_lock:
        names = whole_names(await timeline.remote.storage.list_objects(timeline.remote.key("")), timeline.segment_size)
        pieces = _missing_pieces(timeline, names)
    local, lost = timeline.store.segments.existing(), []
    for segment in sorted(set(suspected).intersection(_missing_segments(timeline, names))):
        name = segment_file_name(segment, timeline.segment_size)
        if segment in local and not _joined_within(timeline, segment):
            with timeline.hold_removal():
                await upload_segment(timeline, segment)
            log.warning("timeline %s: WAL segment %s was missing from the bucket: uploaded it again", timeline.ttid, name)
        else:
            lost.append(name)
    if pieces:
        try:
            await _send_pieces_again(timeline, pieces)
        except CorruptionError:
            if not timeline.evicted:
                raise
            lost += pieces  # and no peer's objects have the same WAL
    if lost:
        log.error("timeline %s: %d WAL objects from %s on are missing, and not on this disk", timeline.ttid, len(lost), lost[0])
    return lost


def _joined_within(timeline: Timeline, segment: int) -> bool:
    """Return whether this member lacks the beginning of the segment."""
    state = timeline.acceptor.state
    return state.local_start_lsn > max(segment * timeline.segment_size, state.timeline_start_lsn)


async def _send_pieces_again(timeline: Timeline, missing: Collection[str]) -> None:
    async with timeline.residence():
        async with timeline.partial_backup_lock:
            if timeline.cancelled or awaits_full_segment(timeline):  # which will replace them
                return
            known = timeline.control.partial_backup
            chain = (part for part in known if part.status == UPLOADED)
            usable = set(itertools.takewhile(lambda name: name not in missing, (part.name for part in chain)))
            timeline.save_partial_backup(
                tuple(part if part.name in usable else replace(part, status=DELETING) for part in known)
            )
        log.warning("timeline %s: its last WAL segment is missing from the bucket: uploading it again", timeline.ttid)
        await timeline.unbroken(send_partial(timeline))
