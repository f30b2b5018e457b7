"""Commit status and timestamps at the tip, kept in memory so that their pages get a fresh image now and then.

Invariant: a page in memory has all changes up to the rows that have been put. After ``image_interval`` changes the next
hand-over stores it whole, so that reading a page (each basebackup reads all of them) never has to apply more than about
that many records and one batch's.
"""

import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.keys import PAGE_SIZE
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.slru_pages import CLOG_XIDS_PER_PAGE, COMMIT_TS_XIDS_PER_PAGE, SLRU_PAGES_PER_SEGMENT

PAGES_MAX = 8
_COMMIT_TS_ENTRY = np.dtype([("time", "<i8"), ("origin", "<u2")])


@dataclass(slots=True)
class _Page:
    content: npt.NDArray[np.uint8]
    changes: int = 0  # since the last image
    lsn: Lsn = INVALID_LSN  # of the newest change
    commit_lsn: Lsn = INVALID_LSN  # of the newest commit
    commit_time: bytes = b""  # 8 bytes as stored behind the page; empty: no commit yet


class _SlruTip:
    """The pages of one SLRU that are being written to."""

    kind: ClassVar[int]
    xids_per_page: ClassVar[int]
    image_interval: ClassVar[int]

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._pages: dict[int, _Page] = {}

    async def prefetch(self, xids: npt.NDArray[np.integer]) -> None:
        """Load the pages of transactions that are about to end."""
        missing = [number for number in np.unique(xids // self.xids_per_page).tolist() if number not in self._pages]
        if not missing:
            return
        halves = [keys.slru_page(self.kind, number) for number in missing]
        lsn = self._timeline.last_record_lsn
        values = await self._timeline.get_many([hi for hi, _ in halves], [lo for _, lo in halves], lsn)
        for number, value in zip(missing, values, strict=True):
            if isinstance(value, MissingKey):
                continue  # a record of this batch makes it
            if isinstance(value, Exception):
                raise value
            content = np.frombuffer(value, np.uint8, PAGE_SIZE).copy()
            # a long history, which an earlier process left, is cut short at the next change
            self._pages[number] = _Page(content, self.image_interval, commit_time=value[PAGE_SIZE:])

    def zeroed(self, number: int) -> None:
        """Reset a page to zeros."""
        self._pages[number] = _Page(np.zeros(PAGE_SIZE, np.uint8))

    def forget(self, segments: Iterable[int]) -> None:
        """Drop the pages of deleted segments."""
        gone = set(segments)
        self._pages = {n: page for n, page in self._pages.items() if n // SLRU_PAGES_PER_SEGMENT not in gone}

    def put_images(self, rows: RowBuilder) -> None:
        """Store the pages that have changed much. All changes up to here must have been told."""
        for number, page in self._pages.items():
            if page.changes >= self.image_interval and page.lsn:
                rows.put_image(keys.slru_page(self.kind, number), page.lsn, page.content.tobytes() + page.commit_time)
                page.changes = 0
        while len(self._pages) > PAGES_MAX:
            del self._pages[min(self._pages, key=lambda number: self._pages[number].lsn)]


class ClogTip(_SlruTip):
    """Commit status."""

    kind, xids_per_page, image_interval = keys.CLOG, CLOG_XIDS_PER_PAGE, 512

    def changed(self, number: int, xids: Sequence[int] | npt.NDArray[np.integer], status: int, lsn: Lsn) -> None:
        """Set the status of ended transactions on one page. ``lsn`` is that of the newest."""
        page = self._pages.get(number)
        if page is None:
            return
        within = np.asarray(xids, np.int64) % CLOG_XIDS_PER_PAGE
        shift = (within % 4 * 2).astype(np.uint8)
        np.bitwise_and.at(page.content, within // 4, ~(np.uint8(3) << shift))
        np.bitwise_or.at(page.content, within // 4, np.uint8(status) << shift)
        page.changes += len(within)
        page.lsn = max(page.lsn, lsn)

    def committed(self, number: int, lsn: Lsn, time_us: int) -> None:
        """The time of a commit on the page; of several, the newest counts."""
        page = self._pages.get(number)
        if page is not None and lsn >= page.commit_lsn:
            page.commit_lsn, page.commit_time = lsn, struct.pack(">q", time_us)


class CommitTsTip(_SlruTip):
    """Commit timestamps. A page has few transactions: it gets some images before it is full."""

    kind, xids_per_page, image_interval = keys.COMMIT_TS, COMMIT_TS_XIDS_PER_PAGE, 128

    def changed(
        self,
        number: int,
        xids: Sequence[int] | npt.NDArray[np.integer],
        times_us: int | npt.NDArray[np.int64],
        origin: int,
        lsn: Lsn,
    ) -> None:
        """Set the commit timestamps of transactions on one page. ``lsn`` is that of the newest."""
        page = self._pages.get(number)
        if page is None:
            return
        entries = page.content[: COMMIT_TS_XIDS_PER_PAGE * _COMMIT_TS_ENTRY.itemsize].view(_COMMIT_TS_ENTRY)
        within = np.asarray(xids, np.int64) % COMMIT_TS_XIDS_PER_PAGE
        entries["time"][within], entries["origin"][within] = times_us, origin
        page.changes += len(xids)
        page.lsn = max(page.lsn, lsn)
