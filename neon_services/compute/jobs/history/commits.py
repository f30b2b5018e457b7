"""Collects, as arrays, what committed transactions have written to the tables of one database.

Invariant: a write counts at the commit of its top transaction, and only if that names its subtransaction.
"""

from collections.abc import AsyncIterator
from typing import Literal

import numpy as np

from neon_services.compute.jobs.history.wal_reader import WalReader, main_data, proofs_in
from neon_services.wal import xact
from neon_services.wal.record_kinds import (
    HEAP,
    HEAP2,
    are_dated,
    are_plain_xact_ends,
    are_xact_ends_with_database,
    times_of_plain_xact_ends,
)
from neon_services.wal.records import WalBatch

COUNTS = ("inserted", "updated", "deleted")
#: Values of ``block`` for a dropped file, and for a transaction of which earlier records may be missing.
DROPPED, PARTIAL = 2**32 - 1, 2**32 - 2
_COMMIT = [("xid", "<u4"), ("lsn", "<u8"), ("end_lsn", "<u8"), ("time_us", "<i8")]
_SUMS = (*COUNTS, "rekeyed")  # the last are the updates that may have changed a key
#: ``pages`` has a bit for each of the 64 pages from ``block`` on. ``slots`` has one for each of a page's 291 line pointers.
_BITS = [("pages", "<u8"), ("slots", "<u8", 5)]
WRITE = np.dtype([*_COMMIT, ("file", "<u4"), ("block", "<u4"), *((name, "<i8") for name in _SUMS), *_BITS])
#: How finely the writes are told apart. A row stands for a whole file, for up to 64 pages, or for one page.
Detail = Literal["files", "blocks", "slots"]

_OPERATION, _INSERT, _DELETE, _UPDATE, _HOT_UPDATE, _MULTI_INSERT = 0x70, 0x00, 0x10, 0x20, 0x40, 0x50
_TUPLES_AT, _OLD_INFOBITS_AT, _KEYS_UPDATED = 2, 6, 0x10
_INSERTED_SLOT_AT, _OLD_SLOT_AT, _NEW_SLOT_AT = 0, 4, 12
_INIT_PAGE, _SLOTS = 0x80, np.arange(5 * 64)


def summed(writes: np.ndarray, *keys: str) -> np.ndarray:
    """Sum the writes into one row for each value of the keys, sorted by the keys."""
    if not len(writes):
        return writes
    writes = writes.take(np.lexsort([writes[key] for key in reversed(keys)]))  # an index would copy field by field
    starts = np.flatnonzero(np.r_[True, np.any([writes[key][1:] != writes[key][:-1] for key in keys], axis=0)])
    sums = writes.take(starts)
    for name in _SUMS:
        sums[name] = np.add.reduceat(writes[name], starts)
    for name in ("pages", "slots"):
        if writes[name].any():
            sums[name] = np.bitwise_or.reduceat(writes[name], starts)
    return sums


def page_numbers(writes: np.ndarray) -> np.ndarray:
    """Return each page of these writes as file << 32 | block, in the order of the writes."""
    rows, offsets = np.unpackbits(writes["pages"].copy().view(np.uint8), bitorder="little").reshape(-1, 64).nonzero()
    return np.asarray((writes["file"].astype(np.uint64) << np.uint64(32) | writes["block"])[rows] + offsets.astype(np.uint64))


def _marks(marks: list[tuple[int, int, int]]) -> np.ndarray:
    return np.array([(xid, 0, 0, 0, file, mark, 0, 0, 0, 0, 1, 0) for xid, file, mark in marks], WRITE)


def _heap_writes(batch: WalBatch, database: int, detail: Detail) -> np.ndarray:
    refs = batch.refs
    operation = batch.records["info"][refs["rec"]] & _OPERATION
    is_multi = (refs["rmid"] == HEAP2) & (operation == _MULTI_INSERT)
    wanted = is_multi | ((refs["rmid"] == HEAP) & np.isin(operation, (_INSERT, _DELETE, _UPDATE, _HOT_UPDATE)))
    wanted &= (refs["db"] == database) & (refs["fork"] == 0)
    refs, operation, is_multi = refs.compress(wanted), operation[wanted], is_multi[wanted]
    writes, records = np.zeros(len(refs), WRITE), batch.records.take(refs["rec"])
    writes["xid"], writes["file"] = records["xid"], refs["rel"]
    if detail != "files":
        offsets = refs["blk"] % (64 if detail == "blocks" else 1)
        writes["block"], writes["pages"] = refs["blk"] - offsets, np.uint64(1) << offsets.astype(np.uint64)
    writes["inserted"], writes["deleted"] = operation == _INSERT, operation == _DELETE
    writes["updated"] = np.isin(operation, (_UPDATE, _HOT_UPDATE)) & (refs["block_id"] == 0)
    blob, main = np.frombuffer(batch.blob, np.uint8), records["blob_off"].astype(np.int64) + 8 + records["main_off"]

    def numbers(chosen: np.ndarray, at: int | np.ndarray) -> np.ndarray:
        return blob[(main[chosen] + at)[:, None] + np.arange(2)].view("<u2").ravel()

    writes["inserted"][is_multi] = numbers(is_multi, _TUPLES_AT)
    is_update = writes["updated"] > 0
    writes["rekeyed"][is_update] = blob[main[is_update] + _OLD_INFOBITS_AT] & _KEYS_UPDATED > 0
    if detail == "slots":
        # An update has a second reference, the last of its record, if the old version lies on another page.
        is_last = np.r_[refs["rec"][1:] != refs["rec"][:-1], True][: len(refs)]
        has_old = is_last & np.isin(operation, (_DELETE, _UPDATE, _HOT_UPDATE))
        for chosen, at in ((operation == _INSERT, _INSERTED_SLOT_AT), (has_old, _OLD_SLOT_AT), (is_update, _NEW_SLOT_AT)):
            slots = numbers(chosen, at).astype(np.uint64)
            writes["slots"][np.flatnonzero(chosen), slots // 64] |= np.uint64(1) << slots % 64
        # COPY lists its slots in ascending order, unless it has filled a new page from the first one on.
        count, is_new = writes["inserted"][is_multi], records["info"][is_multi] & _INIT_PAGE > 0
        first = np.where(is_new, 1, numbers(is_multi, _TUPLES_AT + 2 * ~is_new))
        last = numbers(is_multi, _TUPLES_AT + 2 * count * ~is_new)
        is_written = (first[:, None] <= _SLOTS) & (last[:, None] >= _SLOTS)
        writes["slots"][is_multi] = np.packbits(is_written, axis=1, bitorder="little").view("<u8")
    return summed(writes, "xid", "file", "block")


def ends_in(batch: WalBatch, database: int, major: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the sorted xids that end in this batch, their commits (with LSN 0 for an abort), and the files that they drop."""
    records = batch.records
    rows = np.flatnonzero(are_dated(records) & (records["info"] & xact.OPCODE_MASK != xact.PREPARE))
    ends, own = np.zeros(len(rows), _COMMIT), records[rows]
    commits = np.isin(own["info"] & xact.OPCODE_MASK, (xact.COMMIT, xact.COMMIT_PREPARED))
    ends["xid"], ends["lsn"], ends["end_lsn"] = own["xid"], own["start_lsn"] * commits, own["end_lsn"] * commits
    ends["time_us"] = times_of_plain_xact_ends(batch, rows)
    subxids, parents, dropped = list[int](), list[int](), []
    for at in np.flatnonzero(~(are_plain_xact_ends(records) | are_xact_ends_with_database(batch))[rows]).tolist():
        found = xact.parse_xact(int(own["info"][at]), main_data(batch, int(rows[at])), major)
        xid = ends["xid"][at] = found.twophase_xid or int(own["xid"][at])
        subxids += found.subxacts
        parents += [at] * len(found.subxacts)
        dropped += [(xid, file, DROPPED) for _, owner, file in found.relations if owner == database]
    xids = np.r_[ends["xid"], np.array(subxids, np.uint32)]
    order = np.argsort(xids)
    return xids[order], np.concatenate([ends, ends[parents]])[order], _marks(dropped)


async def committed(
    wal: WalReader, database: int, start: int, end: int, xid: int | None = None, *, detail: Detail
) -> AsyncIterator[np.ndarray]:
    """Yield the writes of transactions whose commits end after ``start``, up to ``end``; each whole in one array.

    Raises NoWal.
    """
    horizon, waiting = await wal.rewind(start, xid), list[tuple[np.ndarray, np.ndarray]]()
    first_xid = horizon.xid
    async for batch in wal.read(horizon.lsn, end):
        if first_xid is None and (proofs := proofs_in(batch)):
            first_xid = proofs[0][1]
        xids, ends, dropped = ends_in(batch, database, wal.major)
        tops = ends["xid"][ends["xid"] == xids]
        partial = tops if first_xid is None else tops[(tops - np.uint32(first_xid)).view(np.int32) < 0]
        marks = _marks([(top, 0, PARTIAL) for top in partial.tolist()])
        new = np.concatenate([_heap_writes(batch, database, detail), dropped, marks])
        waiting.append((np.unique(new["xid"]), new))
        ended = [new[:0]]
        for at, (open_xids, writes) in enumerate(waiting):
            if (do_end := np.isin(open_xids, xids)).any():
                has_ended = np.isin(writes["xid"], open_xids[do_end])
                ended.append(writes[has_ended])
                waiting[at] = open_xids[~do_end], writes[~has_ended]
        waiting, writes = [entry for entry in waiting if len(entry[0])], np.concatenate(ended)
        own = ends[np.searchsorted(xids, writes["xid"])]
        for name, _ in _COMMIT:
            writes[name] = own[name]
        yield summed(writes[writes["end_lsn"] > start], "lsn", "file", "block")
