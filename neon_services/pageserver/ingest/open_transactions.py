"""The exclusive locks and the subtransactions of open transactions, for a replica that starts after their records.

Each *slot* is a key with up to 64 entries of one transaction, so a record rewrites little, however many locks are held.
Slots are reused. A header has a number that all slots in use are below, and ``OpenTransactions.first_xid``.

Invariant: an entry is dropped only when its transaction has ended. Releases before 0.4.0 neither add nor drop any.
"""

import struct
from collections.abc import Iterable

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.layers.row_order import number_pairs
from neon_services.pageserver.layers.values import IMAGE, TOMBSTONE, IndexArray, U32Array, U64Array, expand_ranges, run_starts
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.open_transactions import ENTRY, OpenTransactions
from neon_services.wal.record_columns import table

_HEADER = struct.Struct("<QI")
_SLOT_ENTRIES = 64
_NEVER = np.uint64(0xFFFF_FFFF_FFFF_FFFF)
_NO_ENTRIES = np.empty(0, [("lsn", "<u8"), *ENTRY.descr])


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


class OpenTransactionsTip:
    """The slots at the tip. Each change puts its rows."""

    def __init__(self, first_xid: int = 0, slots: Iterable[bytes] = ()) -> None:
        self._first_xid, self._slots = first_xid, list(slots)

    @classmethod
    async def load(cls, timeline: Timeline, lsn: Lsn) -> "OpenTransactionsTip":
        return cls(*await _read_slots(timeline, lsn))

    def update(self, rows: RowBuilder, entries: np.ndarray, ended: np.ndarray) -> None:
        """Add entries, and remove those of transactions that end. Both are tables in WAL order, of the same stretch of WAL."""
        if not len(entries) and not (self._slots and np.isin(self._owners(), ended["xid"]).any()):
            return
        entries = self._unknown(entries) if len(entries) else _NO_ENTRIES
        entries = entries.compress(entries["lsn"] < _end_lsns(entries["xid"], ended))
        entries = entries.take(np.argsort(entries["xid"], kind="stable"))
        owners = run_starts(entries["xid"])
        _, number = expand_ranges(np.zeros_like(owners), np.diff(owners, append=len(entries)))
        begins = number % _SLOT_ENTRIES == 0
        first, filling = np.flatnonzero(begins), np.cumsum(begins) - 1

        # A *use* is the time for which a slot holds one run of entries. Those of the present slots come first.
        present, owner = len(self._slots), self._owners()
        since = np.concatenate((np.zeros(present, np.uint64), entries["lsn"][first]))
        until = _end_lsns(np.concatenate((owner, entries["xid"][first])), ended)
        until[:present][owner == 0] = 0
        slot = _assign_slots(since, until)

        content = entries[list(ENTRY.names or ())].astype(ENTRY).tobytes()
        last = np.append(run_starts(filling, entries["lsn"]), len(entries))[1:] - 1  # of each record in each slot
        start = first[filling[last]]
        freed = np.flatnonzero((until != 0) & (until != _NEVER))
        filled = table(
            lsn=entries["lsn"][last],
            slot=slot[present + filling[last]],
            offset=start * ENTRY.itemsize + rows.add_data(content),
            length=(last + 1 - start) * ENTRY.itemsize,
        )
        nothing = np.zeros(len(freed), np.int64)
        _put_slots(rows, np.concatenate((filled, table(lsn=until[freed], slot=slot[freed], offset=nothing, length=nothing))))

        if len(added := since[slot >= present]):
            self._slots += [b""] * (int(slot.max()) + 1 - present)
            self._put_header(rows, Lsn(int(added.min())))
        for emptied in freed[freed < present].tolist():
            self._slots[emptied] = b""
        bounds = np.append(first, len(entries)) * ENTRY.itemsize
        for use in np.flatnonzero(until[present:] == _NEVER).tolist():
            self._slots[slot[present + use]] = content[bounds[use] : bounds[use + 1]]
        if len(freed) and not self._slots[-1]:
            while self._slots and not self._slots[-1]:
                self._slots.pop()
            self._put_header(rows, Lsn(int(max(until[freed].max(), since.max()))))

    def _owners(self) -> U32Array:
        """Return the transaction of each slot, or 0 if the slot is free."""
        return np.array([int.from_bytes(slot[:4], "little") for slot in self._slots], np.uint32)

    def _unknown(self, entries: np.ndarray) -> np.ndarray:
        """Leave out the locks that are known already, because the primary repeats all of them every 15 seconds."""
        if not entries["relation"].any():
            return entries
        held = np.frombuffer(b"".join(self._slots), ENTRY)
        held = held.compress(held["relation"] != 0)
        xid, number, relation = (np.concatenate((held[name], entries[name])) for name in ("xid", "number", "relation"))
        first, _ = number_pairs(xid.astype(np.uint64) << np.uint64(32) | number, relation)
        return entries.take(first[first >= len(held)] - len(held))

    def end_before(self, rows: RowBuilder, oldest_xid: int, lsn: Lsn) -> None:
        """Remove the entries of all transactions older than ``oldest_xid``. A crash leaves no record of their end."""
        owners = self._owners()
        older = owners[(owners - np.uint32(oldest_xid & 0xFFFF_FFFF)).view(np.int32) < 0]
        self.update(rows, _NO_ENTRIES, table(lsn=np.full(len(older), lsn, np.uint64), xid=older))

    def restart(self, rows: RowBuilder, next_full_xid: int, oldest_prepared_xid: int | None, lsn: Lsn) -> None:
        """Apply a shutdown checkpoint, which every start of a primary writes, too."""
        self._first_xid = next_full_xid
        self.end_before(rows, oldest_prepared_xid or next_full_xid, lsn)
        self._put_header(rows, lsn)

    def _put_header(self, rows: RowBuilder, lsn: Lsn) -> None:
        rows.put_image(keys.OPEN_TRANSACTIONS, lsn, _HEADER.pack(self._first_xid, len(self._slots)))


def _put_slots(rows: RowBuilder, values: np.ndarray) -> None:
    """Put the values of slots, of which an empty one is a tombstone. The open layer needs a key's many rows in LSN order."""
    values = values.take(np.argsort(values["lsn"], kind="stable"))
    hi, lo = keys.open_transaction_slot(0)
    halves = np.full(len(values), hi, np.uint64), values["slot"].astype(np.uint64) + np.uint64(lo)
    kinds = np.where(values["length"], np.uint8(IMAGE), np.uint8(TOMBSTONE))
    rows.put_columns(*halves, values["lsn"], kinds, values["offset"].astype(np.uint64), values["length"].astype(np.uint32))


def _end_lsns(xids: U32Array, ended: np.ndarray) -> U64Array:
    """Return where each transaction ends, or ``_NEVER``."""
    if not len(ended):
        return np.full(len(xids), _NEVER)
    order = np.argsort(ended["xid"], kind="stable")
    found = order.take(ended["xid"][order].searchsorted(xids), mode="clip")
    return np.where(ended["xid"][found] == xids, ended["lsn"][found], _NEVER)


def _assign_slots(since: U64Array, until: U64Array) -> IndexArray:
    """Give each use the slot that has been free for the longest time, or else a new one."""
    by_start, by_end = np.argsort(since, kind="stable"), np.argsort(until, kind="stable")
    count = np.arange(len(since))
    slots_so_far = np.maximum.accumulate(count + 1 - until[by_end].searchsorted(since[by_start]))
    is_new = np.diff(slots_so_far, prepend=0) > 0
    slot, heir_of = np.empty((2, len(since)), np.int64)
    slot[by_start] = slots_so_far - 1
    heir_of[by_start] = np.where(is_new, by_start, by_end[count - slots_so_far])
    while not np.array_equal(further := heir_of[heir_of], heir_of):  # each round halves the way to a slot's first use
        heir_of = further
    return slot[heir_of]
