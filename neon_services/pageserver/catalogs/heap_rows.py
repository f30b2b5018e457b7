"""The committed rows of a small table at an LSN, read from its pages without a compute.

A row is visible when pg_xact at that LSN says that its inserter has committed and no deleter has. A superuser decides what the
pages hold, so every offset in them is checked.
"""

import asyncio
import struct
from collections.abc import AsyncIterator, Iterator
from typing import NamedTuple

from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.keys import PAGE_SIZE, RelTag
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols import slru_pages as slru

_PAGES_MAX = 8192
_PAGES_AT_ONCE = 8  # then other tasks get their turn
_MEMBERS_MAX = 4096
_PAGE_HEADER_SIZE, _LOWER_AT = 24, 12
_ITEM_NORMAL = 1
_TUPLE_HEADER = struct.Struct("<II12xHB")  # xmin, xmax, infomask, length of the header
_HAS_NULLS, _XMAX_LOCK_ONLY, _XMIN_COMMITTED, _XMIN_INVALID = 0x0001, 0x0080, 0x0100, 0x0200
_XMAX_COMMITTED, _XMAX_INVALID, _XMAX_IS_MULTI = 0x0400, 0x0800, 0x1000
_LAST_LOCK_STATUS = 3  # a member of a multixact with a higher status has updated or deleted the row
_FIRST_NORMAL_XID = 3
_MASK32 = 0xFFFF_FFFF


class Row(NamedTuple):
    """The attributes of a tuple as Postgres lays them out."""

    data: bytes
    present: int  #: bit n is set when attribute n + 1 is not null


async def committed_rows(timeline: Timeline, tag: RelTag, lsn: Lsn) -> list[Row]:
    """Return the table's rows that are visible at an LSN. Raises CorruptionError, and NeonError if it is too large."""
    (size,) = await timeline.relations.sizes([tag], lsn)
    if size is None or size > _PAGES_MAX:
        raise NeonError(f"catalog {tag} is missing, or has more than {_PAGES_MAX} pages: run VACUUM FULL on it")
    transactions, rows = _Transactions(timeline, lsn), []
    async for content in _scan(timeline, tag, size, lsn):
        xmin, xmax, infomask, header_size = _TUPLE_HEADER.unpack_from(content)
        if await transactions.is_visible(xmin, xmax, infomask):
            bitmap = int.from_bytes(content[_TUPLE_HEADER.size : header_size], "little")
            rows.append(Row(content[header_size:], bitmap if infomask & _HAS_NULLS else -1))
    return rows


async def all_rows(timeline: Timeline, tag: RelTag, lsn: Lsn) -> AsyncIterator[bytes]:
    """The attributes of live and dead tuples alike; none of a table that is missing. Raises CorruptionError."""
    async for content in _scan(timeline, tag, await timeline.relations.size(tag, lsn) or 0, lsn):
        yield content[_TUPLE_HEADER.unpack_from(content)[-1] :]


async def _scan(timeline: Timeline, tag: RelTag, size: int, lsn: Lsn) -> AsyncIterator[bytes]:
    for first in range(0, size, _PAGES_AT_ONCE):
        halves = [keys.relation_block(tag, block) for block in range(first, min(first + _PAGES_AT_ONCE, size))]
        for page in await timeline.get_many([hi for hi, _ in halves], [lo for _, lo in halves], lsn):
            if isinstance(page, Exception):
                raise page
            for content in _tuples(page, tag):
                yield content
        await asyncio.sleep(0)


def _tuples(page: bytes, tag: RelTag) -> Iterator[bytes]:
    lower = min(int.from_bytes(page[_LOWER_AT : _LOWER_AT + 2], "little"), PAGE_SIZE) // 4 * 4
    total = 0
    for (item,) in struct.iter_unpack("<I", page[_PAGE_HEADER_SIZE:lower]):
        offset, length = item & 0x7FFF, item >> 17
        if item >> 15 & 3 == _ITEM_NORMAL:
            total += length
            if length < _TUPLE_HEADER.size or max(offset + length, total) > PAGE_SIZE:
                raise CorruptionError(f"catalog {tag} has a malformed page: check it with pg_amcheck")
            yield page[offset : offset + length]


class _Transactions:
    """pg_xact and pg_multixact at one LSN."""

    def __init__(self, timeline: Timeline, lsn: Lsn) -> None:
        self._timeline = timeline
        self._lsn = lsn
        self._pages: dict[tuple[int, int], bytes] = {}

    async def is_visible(self, xmin: int, xmax: int, infomask: int) -> bool:
        # a frozen tuple has both bits
        if not infomask & _XMIN_COMMITTED and (infomask & _XMIN_INVALID or not await self._committed(xmin)):
            return False
        if infomask & (_XMAX_INVALID | _XMAX_LOCK_ONLY):
            return True
        if infomask & _XMAX_IS_MULTI:
            return not await self._committed(await self._updater(xmax))
        return not infomask & _XMAX_COMMITTED and not await self._committed(xmax)

    async def _page(self, kind: int, number: int) -> bytes:
        if (kind, number) not in self._pages:
            try:
                self._pages[kind, number] = await self._timeline.get(*keys.slru_page(kind, number), self._lsn)
            except MissingKey:  # no transaction of that page has ended yet
                self._pages[kind, number] = bytes(PAGE_SIZE)
        return self._pages[kind, number]

    async def _committed(self, xid: int) -> bool:
        if xid < _FIRST_NORMAL_XID:
            return xid != 0
        number, within = divmod(xid, slru.CLOG_XIDS_PER_PAGE)
        return (await self._page(keys.CLOG, number))[within // 4] >> 2 * (within % 4) & 3 == slru.XID_COMMITTED

    async def _first_member(self, multixact: int) -> int:
        per_page = slru.multixact_offsets_per_page(self._timeline.pg_version)
        (number, within), size = divmod(multixact, per_page), PAGE_SIZE // per_page
        return int.from_bytes((await self._page(keys.MULTIXACT_OFFSETS, number))[size * within : size * (within + 1)], "little")

    async def _updater(self, multixact: int) -> int:
        """The member that has updated or deleted the row; 0 when all have only locked it."""
        first, end = await self._first_member(multixact), await self._first_member((multixact + 1 & _MASK32) or 1)
        for offset in range(first, first + min(end - first & _MASK32, _MEMBERS_MAX)):
            number, within = divmod(
                offset & slru.last_multixact_offset(self._timeline.pg_version), slru.MULTIXACT_MEMBERS_PER_PAGE
            )
            group, member = divmod(within, slru.MULTIXACT_MEMBERS_PER_GROUP)
            page, at = await self._page(keys.MULTIXACT_MEMBERS, number), group * slru.MULTIXACT_GROUP_SIZE
            if page[at + member] > _LAST_LOCK_STATUS:
                return int(struct.unpack_from("<I", page, at + 4 + 4 * member)[0])
        return 0
