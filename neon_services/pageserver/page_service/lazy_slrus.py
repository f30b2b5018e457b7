"""Chooses the segments of SLRUs that a basebackup leaves out, because the compute fetches them on first use.

Invariant: such a segment is full, and the server never writes to it. It writes in critical sections, where it cannot fetch.
"""

from collections.abc import Sequence

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.page_service.slru_repair import LAST_MEMBERS_PAGE
from neon_services.pageserver.timeline import slru
from neon_services.pageserver.timeline.slru import MASK32
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.slru_pages import (
    CLOG_XIDS_PER_PAGE,
    COMMIT_TS_XIDS_PER_PAGE,
    LAZY_KIND_FACTOR,
    MULTIXACT_MEMBERS_PER_PAGE,
    SLRU_PAGES_PER_SEGMENT,
    last_multixact_offset,
    multixact_offsets_per_page,
)
from neon_services.wal.control_data import CheckPoint

_XIDS_PER_PAGE = {keys.CLOG: CLOG_XIDS_PER_PAGE, keys.COMMIT_TS: COMMIT_TS_XIDS_PER_PAGE}


async def lazy_segments(
    timeline: Timeline, lsn: Lsn, kind: int, segments: dict[int, int], prepared_xids: Sequence[int], *, replica: bool
) -> set[int]:
    """Return which segments of an SLRU, each given with its number of pages, may be left out."""
    lazy = {segment for segment, pages in segments.items() if pages == SLRU_PAGES_PER_SEGMENT and segment < LAZY_KIND_FACTOR}
    if not lazy:
        return lazy
    checkpoint = CheckPoint.parse(await timeline.get(*keys.CHECKPOINT, lsn))
    if per_page := _XIDS_PER_PAGE.get(kind):
        unfinished = [checkpoint.next_full_xid, *prepared_xids]
        if replica:  # it replays the ends of transactions that are open now
            unfinished.append(checkpoint.oldest_active_xid or checkpoint.oldest_xid)
        for page in {(xid & MASK32) // per_page for xid in unfinished}:
            lazy = slru.segments_before(lazy, page, per_page)
        return lazy
    if kind == keys.MULTIXACT_OFFSETS:
        oldest, following, last = checkpoint.oldest_multi, checkpoint.next_multi, MASK32
        per_page = multixact_offsets_per_page(timeline.pg_version)
        lazy.discard(oldest // per_page // SLRU_PAGES_PER_SEGMENT)  # every start reads the offset of the oldest multixact
    elif oldest := await _oldest_offset(timeline, lsn, checkpoint):
        following, last = checkpoint.next_multi_offset, last_multixact_offset(timeline.pg_version)
        per_page = MULTIXACT_MEMBERS_PER_PAGE
        if LAST_MEMBERS_PAGE // SLRU_PAGES_PER_SEGMENT in segments:
            lazy.discard(0)  # only the basebackup repairs it
    else:
        return set()
    # The server reuses the segments outside this range after a wraparound. Multixacts are not logged quite in their order, so
    # a replica may still replay one into the segment before the current one.
    per_segment = per_page * SLRU_PAGES_PER_SEGMENT
    first, count = oldest // per_segment, last // per_segment + 1
    finished = (following // per_segment - first) % count - replica
    return {segment for segment in lazy if (segment - first) % count < finished}


async def _oldest_offset(timeline: Timeline, lsn: Lsn, checkpoint: CheckPoint) -> int:
    """Return where the members of the oldest multixact begin, or 0 if that is not known."""
    if checkpoint.oldest_multi == checkpoint.next_multi:
        return 0
    try:
        return await slru.first_member(timeline, checkpoint.oldest_multi, lsn)
    except MissingKey:
        return 0
