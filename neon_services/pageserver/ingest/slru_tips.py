"""Changes to the pages of SLRUs, in bulk. The pages at the tip are kept in memory, so that they get a fresh image now and then.

A *change* is a row of a table (wal/record_columns.py) that sets one entry of a page. The changes of one WAL record on one
page are stored as one functional record.

Invariant: a page in memory has all changes up to the rows that have been put. After ``image_interval`` changes the next
hand-over stores it whole, so that reading a page never has to apply more than about that many records and one batch's.
"""

import struct
from abc import ABC, abstractmethod
from collections.abc import Iterable
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.keys import PAGE_SIZE
from neon_services.pageserver.layers import native_records
from neon_services.pageserver.layers.native_records import Encoded
from neon_services.pageserver.layers.values import NATIVE, IndexArray, U8Array, run_starts
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.slru_pages import (
    CLOG_XIDS_PER_PAGE,
    COMMIT_TS_XIDS_PER_PAGE,
    MULTIXACT_MEMBERS_PER_GROUP,
    MULTIXACT_MEMBERS_PER_PAGE,
    SLRU_PAGES_PER_SEGMENT,
    XID_ABORTED,
    XID_COMMITTED,
    multixact_offsets_per_page,
)

PAGES_MAX = 8
_COMMIT_TS_ENTRY = np.dtype([("time", "<i8"), ("origin", "<u2")])
_MEMBER_GROUP = np.dtype([("status", "u1", MULTIXACT_MEMBERS_PER_GROUP), ("xid", "<u4", MULTIXACT_MEMBERS_PER_GROUP)])


@dataclass(slots=True)
class _Page:
    content: U8Array
    lsn: Lsn  # of the newest change, or from which the content is known
    changes: int = 0  # since the last image
    commit_time: bytes = b""  # 8 bytes as stored behind a page of pg_xact; empty: no commit yet


class SlruTip(ABC):
    """The pages of one SLRU that are being written to."""

    kind: ClassVar[int]
    id_column: ClassVar[str]  #: the column of a change that says which entry it sets
    ids_per_page: int
    image_interval: ClassVar[int] = 512

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._pages: dict[int, _Page] = {}
        self._changed: set[int] = set()  # since the last hand-over

    def first_changes(self, changes: np.ndarray) -> dict[int, Lsn]:
        """Return the pages that these changes are on, each with the LSN of its first one."""
        pages = changes[self.id_column] // self.ids_per_page
        starts = run_starts(pages)[::-1]
        return dict(zip(pages[starts].tolist(), changes["lsn"][starts].tolist(), strict=True))

    async def prefetch(self, numbers: Iterable[int]) -> None:
        """Load pages that exist and are about to change."""
        missing = [number for number in numbers if number not in self._pages]
        if not missing:
            return
        halves = [keys.slru_page(self.kind, number) for number in missing]
        lsn = self._timeline.last_record_lsn
        values = await self._timeline.get_many([hi for hi, _ in halves], [lo for _, lo in halves], lsn)
        for number, value in zip(missing, values, strict=True):
            if isinstance(value, MissingKey):
                continue  # it only gets no images
            if isinstance(value, Exception):
                raise value
            content = np.frombuffer(value, np.uint8, PAGE_SIZE).copy()
            # a long history, which an earlier process left, is cut short at the next change
            self._pages[number] = _Page(content, lsn, self.image_interval, value[PAGE_SIZE:])

    def zeroed(self, number: int, lsn: Lsn) -> None:
        """Reset a page to zeros. Changes below ``lsn`` that are put later do not count."""
        self._pages[number] = _Page(np.zeros(PAGE_SIZE, np.uint8), lsn)

    def forget(self, segments: Iterable[int]) -> None:
        """Drop the pages of deleted segments."""
        gone = set(segments)
        self._pages = {n: page for n, page in self._pages.items() if n // SLRU_PAGES_PER_SEGMENT not in gone}

    def put(self, rows: RowBuilder, changes: np.ndarray) -> None:
        """Put the records of changes, whose pages must exist."""
        pages = changes[self.id_column] // self.ids_per_page
        if (pages[1:] < pages[:-1]).any():
            order = np.argsort(pages, kind="stable")
            changes, pages = changes.take(order), pages[order]
        lsn, within = changes["lsn"], (changes[self.id_column] - pages * self.ids_per_page).astype(np.intp)
        starts = run_starts(pages, lsn)
        data, lengths = self._encode(changes, starts)
        offsets = np.cumsum(lengths, dtype=np.uint64) - lengths + np.uint64(rows.add_data(data))
        rows.put_columns(*keys.slru_pages(self.kind, pages[starts]), lsn[starts], NATIVE, offsets, lengths)
        bounds = run_starts(pages).tolist()
        for first, last in zip(bounds, [*bounds[1:], len(pages)], strict=True):
            number = int(pages[first])
            page = self._pages.get(number)
            if page is not None and lsn[last - 1] >= page.lsn:
                kept = slice(first + int(lsn[first:last].searchsorted(np.uint64(page.lsn))), last)
                self._apply(page, within[kept], changes[kept])
                page.lsn, page.changes = Lsn(int(lsn[last - 1])), page.changes + last - kept.start
                self._changed.add(number)

    def put_images(self, rows: RowBuilder) -> None:
        """Store the pages that have changed much. All changes up to here must have been put."""
        for number in sorted(self._changed & self._pages.keys()):
            page = self._pages[number]
            if page.changes >= self.image_interval:
                rows.put_image(keys.slru_page(self.kind, number), page.lsn, page.content.tobytes() + page.commit_time)
                page.changes = 0
        self._changed.clear()
        for number in sorted(self._pages, key=lambda number: self._pages[number].lsn)[:-PAGES_MAX]:
            del self._pages[number]

    @abstractmethod
    def _encode(self, changes: np.ndarray, starts: IndexArray) -> Encoded:
        """Return a functional record for each run of changes."""

    @abstractmethod
    def _apply(self, page: _Page, within: IndexArray, changes: np.ndarray) -> None:
        """Set the entries ``within`` a page, as its functional records do."""


class ClogTip(SlruTip):
    """Commit status."""

    kind, id_column, ids_per_page = keys.CLOG, "xid", CLOG_XIDS_PER_PAGE

    def _encode(self, changes: np.ndarray, starts: IndexArray) -> Encoded:
        return native_records.clog_set(starts, changes["xid"], changes["committed"], changes["time"])

    def _apply(self, page: _Page, within: IndexArray, changes: np.ndarray) -> None:
        wide = page.content.astype("<u4")
        wide = (wide | wide << 6 | wide << 12 | wide << 18) & 0x0303_0303  # a byte for each transaction
        wide.view(np.uint8)[within] = np.where(changes["committed"], XID_COMMITTED, XID_ABORTED)
        page.content = (wide | wide >> 6 | wide >> 12 | wide >> 18).astype(np.uint8)
        if len(times := changes["time"][changes["committed"]]):
            page.commit_time = struct.pack(">q", times[-1])


class CommitTsTip(SlruTip):
    """Commit timestamps. A page has few transactions: it gets some images before it is full."""

    kind, id_column, ids_per_page, image_interval = keys.COMMIT_TS, "xid", COMMIT_TS_XIDS_PER_PAGE, 128

    def _encode(self, changes: np.ndarray, starts: IndexArray) -> Encoded:
        return native_records.commit_ts_set(starts, changes["xid"], changes["stamp"], changes["origin"])

    def _apply(self, page: _Page, within: IndexArray, changes: np.ndarray) -> None:
        entries = np.ndarray(self.ids_per_page, _COMMIT_TS_ENTRY, page.content)
        entries["time"][within], entries["origin"][within] = changes["stamp"], changes["origin"]


class OffsetsTip(SlruTip):
    """Where the members of each multixact begin."""

    kind, id_column = keys.MULTIXACT_OFFSETS, "multixact"

    def __init__(self, timeline: Timeline) -> None:
        super().__init__(timeline)
        self.ids_per_page = multixact_offsets_per_page(timeline.pg_version)

    def _encode(self, changes: np.ndarray, starts: IndexArray) -> Encoded:
        return native_records.multixact_offsets_set(starts, changes["multixact"], changes["offset"])

    def _apply(self, page: _Page, within: IndexArray, changes: np.ndarray) -> None:
        page.content.view(changes["offset"].dtype)[within] = changes["offset"]


class MembersTip(SlruTip):
    """The members of multixacts."""

    kind, id_column, ids_per_page = keys.MULTIXACT_MEMBERS, "offset", MULTIXACT_MEMBERS_PER_PAGE

    def _encode(self, changes: np.ndarray, starts: IndexArray) -> Encoded:
        return native_records.multixact_members_create(starts, changes["offset"], changes["xid"], changes["status"])

    def _apply(self, page: _Page, within: IndexArray, changes: np.ndarray) -> None:
        groups = np.ndarray(self.ids_per_page // MULTIXACT_MEMBERS_PER_GROUP, _MEMBER_GROUP, page.content)
        place = np.divmod(within, MULTIXACT_MEMBERS_PER_GROUP)
        groups["status"][place], groups["xid"][place] = changes["status"], changes["xid"]
