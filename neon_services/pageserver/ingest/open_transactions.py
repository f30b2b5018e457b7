"""The exclusive locks and the subtransactions of open transactions, for a replica that starts after their records.

Each *slot* is a key with up to 64 entries of one transaction, so a record rewrites little, however many locks are held.
Slots are reused. A header has their number and ``OpenTransactions.first_xid``.

Invariant: an entry is dropped only when its transaction has ended. Releases before 0.4.0 neither add nor drop any.
"""

import heapq
import struct
from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.open_transactions import ENTRY, OpenTransactions

_HEADER, _ENTRY = struct.Struct("<QI"), struct.Struct("<III")
_SLOT_BYTES = 64 * _ENTRY.size


async def _read_slots(timeline: Timeline, lsn: Lsn) -> tuple[int, list[bytes]]:
    try:
        first_xid, count = _HEADER.unpack(await timeline.get(*keys.OPEN_TRANSACTIONS, lsn))
    except MissingKey:
        return 0, []
    halves = [keys.open_transaction_slot(number) for number in range(count)]
    slots = []
    for value in await timeline.get_many([hi for hi, _ in halves], [lo for _, lo in halves], lsn) if count else []:
        if isinstance(value, Exception) and not isinstance(value, MissingKey):
            raise value
        slots.append(value if isinstance(value, bytes) else b"")
    return first_xid, slots


async def read_open_transactions(timeline: Timeline, lsn: Lsn) -> OpenTransactions:
    """Return the transactions that are open at an LSN. The result is empty in history that an earlier release ingested."""
    first_xid, slots = await _read_slots(timeline, lsn)
    return OpenTransactions(first_xid, np.frombuffer(b"".join(slots), ENTRY))


@dataclass(slots=True)
class _Transaction:
    slots: list[int] = field(default_factory=list)
    locks: set[tuple[int, int]] = field(default_factory=set)


class OpenTransactionsTip:
    """The slots at the tip. Each change puts its rows."""

    def __init__(self, first_xid: int = 0, slots: Iterable[bytes] = ()) -> None:
        self._first_xid, self._slots = first_xid, list(slots)
        self._free = [number for number, slot in enumerate(self._slots) if not slot]  # a heap
        self._open: dict[int, _Transaction] = {}
        for number, slot in enumerate(self._slots):
            if slot:
                transaction = self._open.setdefault(_ENTRY.unpack_from(slot)[0], _Transaction())
                transaction.slots.append(number)
                transaction.locks.update((db, relation) for _, db, relation in _ENTRY.iter_unpack(slot) if relation)

    @classmethod
    async def load(cls, timeline: Timeline, lsn: Lsn) -> "OpenTransactionsTip":
        return cls(*await _read_slots(timeline, lsn))

    def lock(self, rows: RowBuilder, locks: Iterable[tuple[int, int, int]], lsn: Lsn) -> None:
        """Record exclusive locks, each given as (xid, database, relation). The primary repeats all locks every 15 seconds."""
        for xid, db, relation in locks:
            held = self._open.setdefault(xid, _Transaction()).locks
            if (db, relation) not in held:
                held.add((db, relation))
                self._add(rows, xid, _ENTRY.pack(xid, db, relation), lsn)

    def assign(self, rows: RowBuilder, xid: int, subxids: Iterable[int], lsn: Lsn) -> None:
        """Record the subtransactions of a top-level transaction."""
        if entries := b"".join(_ENTRY.pack(xid, subxid, 0) for subxid in subxids):
            self._add(rows, xid, entries, lsn)

    def _add(self, rows: RowBuilder, xid: int, entries: bytes, lsn: Lsn) -> None:
        own = self._open.setdefault(xid, _Transaction()).slots
        if not own or len(self._slots[own[-1]]) + len(entries) > _SLOT_BYTES:
            own.append(heapq.heappop(self._free) if self._free else self._new_slot(rows, lsn))
        self._slots[own[-1]] += entries
        rows.put_image(keys.open_transaction_slot(own[-1]), lsn, self._slots[own[-1]])

    def _new_slot(self, rows: RowBuilder, lsn: Lsn) -> int:
        self._slots.append(b"")
        self._put_header(rows, lsn)
        return len(self._slots) - 1

    def end(self, rows: RowBuilder, xids: Iterable[int], lsn: Lsn) -> None:
        """Remove the entries of transactions that have ended."""
        if not self._open:
            return
        for xid in sorted(self._open.keys() & xids):
            for number in self._open.pop(xid).slots:
                self._slots[number] = b""
                heapq.heappush(self._free, number)
                rows.put_tombstone(keys.open_transaction_slot(number), lsn)
        if not self._open:
            self._slots, self._free = [], []
            self._put_header(rows, lsn)

    def end_before(self, rows: RowBuilder, oldest_xid: int, lsn: Lsn) -> None:
        """Remove the entries of all transactions older than ``oldest_xid``.

        A crash leaves no record of their end, and plain commits are applied in bulk.
        """
        self.end(rows, [xid for xid in self._open if xid - oldest_xid & 0x8000_0000], lsn)

    def restart(self, rows: RowBuilder, next_full_xid: int, oldest_prepared_xid: int | None, lsn: Lsn) -> None:
        """Apply a shutdown checkpoint, which every start of a primary writes, too."""
        self._first_xid = next_full_xid
        self.end_before(rows, oldest_prepared_xid or next_full_xid, lsn)
        self._put_header(rows, lsn)

    def _put_header(self, rows: RowBuilder, lsn: Lsn) -> None:
        rows.put_image(keys.OPEN_TRANSACTIONS, lsn, _HEADER.pack(self._first_xid, len(self._slots)))
