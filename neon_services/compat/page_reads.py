"""Methods and names that the pageserver's modules used to have. tables.py leads here."""

import ctypes
import functools
import struct
from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from typing import Any

import numpy as np

from neon_services.compat import fast_read
from neon_services.compat.stored_pages import PagesAtLsn, StoredPages
from neon_services.ground.disk import REAL_DISK
from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.layers import layer_map
from neon_services.pageserver.layers.reader import _DATA, _INDEX
from neon_services.pageserver.layers.values import U8Array, U32Array, U64Array
from neon_services.pageserver.read import ancestry, oracle, thread_reads
from neon_services.protocols import pagestream

HistoricView, HistoricLayers, keys_in_range = layer_map.LayerView, layer_map.LayerMap, ancestry.keys_in_range
PYTHON_PAGES = thread_reads.PYTHON_PAGES
PLACE_DTYPE = np.dtype([("offset", np.uint64), *((name, np.uint32) for name in ("number", "stored", "crc", "pad"))])
_REQUEST = struct.Struct("!QQIIIBI")


@dataclass(slots=True)
class RowRange:
    """Neighbouring rows of an index block."""

    block: dict[str, np.ndarray]
    begin: int
    end: int

    def __len__(self) -> int:
        return self.end - self.begin

    def column(self, name: str) -> np.ndarray:
        return self.block[name][self.begin : self.end]


def _write(addresses: U64Array, values: list[bytes]) -> None:
    for address, value in zip(addresses.tolist(), values, strict=True):
        ctypes.memmove(address, value, len(value))


class LayerFile:
    """The methods that end in ``now`` give None or False instead of waiting."""

    async def copy(self: Any, position: U64Array, length: U32Array, out: U64Array, threads: Any) -> None:
        _write(out, await self.fetch(position, length, threads))

    def rows_now(self: Any, first: int, last: int) -> RowRange | None:
        holders = range(bisect_left(self.directory.last_key, first), bisect_right(self.directory.first_key, last))
        if not holders:
            return RowRange({}, 0, 0)
        block = self._cache.get((self.number, _INDEX, holders[0]))
        if block is None or len(holders) > 1:
            return None
        rows, key = range(len(block["lsn"])), lambda row: int(block["key_hi"][row]) << 64 | int(block["key_lo"][row])
        return RowRange(block, bisect_left(rows, first, key=key), bisect_right(rows, last, key=key))

    def value_now(self: Any, rows: RowRange) -> bytes | None:
        number, offset, length = (int(rows.block[name][rows.begin]) for name in ("block", "offset", "length"))
        ((_, start, size),) = self._runs(_DATA, [number])
        if (content := self._read_now(start, size)) is None:
            return None
        return self._unpack(_DATA, [number], self._checked(_DATA, [number], start, content))[0][offset : offset + length]

    def copy_now(self: Any, rows: RowRange, out: U8Array) -> bool:
        for row, page in zip(range(rows.begin, rows.end), out, strict=True):
            try:
                value = self.value_now(RowRange(rows.block, row, row + 1))
            except CorruptionError:
                return False
            if value is None or len(value) != len(page):
                return False
            page[:] = np.frombuffer(value, np.uint8)
        return True

    def places_now(self: Any, position: U64Array, length: int) -> tuple[Any, np.ndarray] | None:
        if self.far or self._disk is not REAL_DISK or (file := self._descriptors.get(self.number)) is None:
            return None
        places = np.zeros(len(position), PLACE_DTYPE)
        places["number"] = position >> np.uint64(32)
        places["offset"], stored, raw, places["crc"] = (column[places["number"]] for column in self._places(_DATA))
        places["stored"] = np.where((raw == length) & (position.astype(np.uint32) == 0), stored, 0)
        return file, places


class Layer:
    async def copy(self: Any, position: U64Array, length: U32Array, out: U64Array) -> None:
        _write(out, await self.fetch(position, length))

    def file_now(self: Any) -> Any:
        return self._file


class InMemoryLayer:
    def may_have(self: Any, key_hi: int, key_lo: int, count: int) -> bool:
        hi, floor, ceiling = (np.full(count, value, np.uint64) for value in (key_hi, 0, (1 << 64) - 1))
        return len(self.find(hi, np.arange(key_lo, key_lo + count, dtype=np.uint64), floor, ceiling)) > 0


class LayerView:
    collect = oracle.collect

    def next_layer(self: Any, first: int, last: int, ceiling: Lsn) -> Any:
        interval = bisect_right(self.by_interval.edges, first)
        return self.choose(interval, ceiling) if interval == bisect_right(self.by_interval.edges, last) else None


def _can_read(timeline: Any, lsn: Lsn) -> bool:
    return timeline.state != "Stopping" and timeline.retention_at(lsn).keeps(lsn)


class Timeline:
    @functools.cached_property
    def stored_pages(self: Any) -> StoredPages:
        return StoredPages(self)

    def page_now(self: Any, key_hi: int, key_lo: int, lsn: Lsn) -> bytes | None:
        return fast_read.page_now(self, key_hi, key_lo, lsn) if _can_read(self, lsn) else None

    def pages_now(self: Any, key_hi: int, key_lo: int, lsn: Lsn, pages: U8Array) -> bool:
        return _can_read(self, lsn) and fast_read.pages_now(self, key_hi, key_lo, lsn, pages)


class PageRequests:
    def page_now(self: Any, request: bytes) -> bytes | None:
        wanted, since, *relation, block = _REQUEST.unpack(request[-_REQUEST.size :])
        tag, lsn = keys.RelTag(*relation), min(self._timeline.last_record_lsn, wanted)
        if not (wanted and since <= lsn and tag.rel and block < (self._relations.cached_size(tag, lsn) or 0)):
            return None
        page = self._timeline.page_now(*keys.relation_block(tag, block), lsn)
        return None if page is None else pagestream.page_response(request, page, self._version)

    def stored_pages(self: Any, request: bytes) -> PagesAtLsn | None:
        wanted, _, *relation, block = _REQUEST.unpack(request[-_REQUEST.size :])
        pages = self._timeline.stored_pages.at(Lsn(wanted))
        is_ingested = 0 < wanted <= self._timeline.last_record_lsn
        return pages if is_ingested and pages.asked_for(keys.RelTag(*relation), block) else None
