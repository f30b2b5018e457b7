"""Corrections that a basebackup applies to history that release d8bc684 or an earlier one ingested.

That history is immutable and any LSN of it can start a compute, so the corrections run on every basebackup. They change
nothing in correct history.
"""

from neon_services.pageserver.keys import PAGE_SIZE
from neon_services.protocols.slru_pages import (
    CLOG_XIDS_PER_PAGE,
    MULTIXACT_GROUP_SIZE,
    MULTIXACT_MEMBERS_PER_GROUP,
    MULTIXACT_MEMBERS_PER_PAGE,
    SLRU_PAGES_PER_SEGMENT,
)

_FIRST_NORMAL_XID = 3
_XIDS_PER_SEGMENT = CLOG_XIDS_PER_PAGE * SLRU_PAGES_PER_SEGMENT
_CLOG_SEGMENTS = (1 << 32) // _XIDS_PER_SEGMENT
LAST_MEMBERS_PAGE, _MEMBERS_ON_LAST_PAGE = divmod(1 << 32, MULTIXACT_MEMBERS_PER_PAGE)


class UsedXids:
    """Finds xids at or above the stored next xid that have a status: subtransactions without WAL did not advance it."""

    def __init__(self) -> None:
        self._used: dict[int, int] = {}  # by segment: how many xids there are up to its last one with a status
        self._full: set[int] = set()

    def note(self, segment: int, content: bytes) -> None:
        """Take in one segment of pg_xact."""
        used = content.rstrip(b"\0")
        self._used[segment] = 4 * (len(used) - 1) + (used[-1].bit_length() + 1) // 2 if used else 0
        if len(content) == SLRU_PAGES_PER_SEGMENT * PAGE_SIZE:
            self._full.add(segment)

    def first_unused(self, next_full_xid: int) -> int:
        """The lowest full xid, from this one on, that follows every xid with a status."""
        first = next_full_xid // _XIDS_PER_SEGMENT
        # Postgres extends pg_xact page by page, so the xids ahead end at the first segment that is not full.
        for segment in range(first, first + _CLOG_SEGMENTS // 2):
            if used := self._used.get(segment % _CLOG_SEGMENTS):
                next_full_xid = max(next_full_xid, segment * _XIDS_PER_SEGMENT + used)
            if segment % _CLOG_SEGMENTS not in self._full:
                break
        return max(next_full_xid, next_full_xid >> 32 << 32 | _FIRST_NORMAL_XID)


def with_wrapped_members(first_segment: bytes, last_page: bytes) -> bytes:
    """The first segment of multixact members, with those that were stored behind offset 2^32 on the last page instead."""
    misplaced = last_page[_MEMBERS_ON_LAST_PAGE // MULTIXACT_MEMBERS_PER_GROUP * MULTIXACT_GROUP_SIZE :]
    merged = int.from_bytes(first_segment[: len(misplaced)], "little") | int.from_bytes(misplaced, "little")
    return merged.to_bytes(len(misplaced), "little") + first_segment[len(misplaced) :]
