"""Ends of transactions: commit status and timestamps, files of prepared ones, relations dropped then, replication origins."""

import numpy as np
import numpy.typing as npt

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.tip import TipState
from neon_services.pageserver.layers import native_records
from neon_services.pageserver.layers.values import NATIVE, IndexArray, U64Array
from neon_services.pageserver.timeline.relations import forks_of
from neon_services.protocols import interpreted_metadata as md
from neon_services.protocols.slru_pages import (
    CLOG_XIDS_PER_PAGE,
    COMMIT_TS_XIDS_PER_PAGE,
    SLRU_PAGES_PER_SEGMENT,
    XID_ABORTED,
    XID_COMMITTED,
)
from neon_services.wal import xact
from neon_services.wal.raw_record import Record
from neon_services.wal.record_kinds import times_of_plain_xact_ends
from neon_services.wal.records import WalBatch

_COMMITTED_DTYPE = np.dtype([("tag", ">u4"), ("count", ">u8"), ("xid", ">u4"), ("time", ">i8")])
_COMMIT_TS_DTYPE = np.dtype([("tag", ">u4"), ("time", ">i8"), ("origin", ">u2"), ("count", ">u8"), ("xid", ">u4")])
_ABORTED_DTYPE = np.dtype([("tag", ">u4"), ("count", ">u8"), ("xid", ">u4")])


def put_plain_xact_ends(tip: TipState, batch: WalBatch, rows: IndexArray) -> None:
    """Commits and aborts that carry nothing but their time, in bulk."""
    rows = rows[batch.records["xid"][rows] != 0]
    if not len(rows):
        return
    records = batch.records[rows]
    xids = records["xid"].astype(np.uint64)
    pages = xids // np.uint64(CLOG_XIDS_PER_PAGE)
    page_first = np.unique(pages, return_index=True)
    for page, first in zip(page_first[0].tolist(), page_first[1].tolist(), strict=True):
        tip.ensure_slru_page(keys.CLOG, page, Lsn(int(records["end_lsn"][first])))
    committed = (records["info"] & xact.OPCODE_MASK) == xact.COMMIT
    for page in page_first[0].tolist():
        here = pages == page
        for mask, status in ((here & committed, XID_COMMITTED), (here & ~committed, XID_ABORTED)):
            if mask.any():
                tip.clog.changed(page, records["xid"][mask], status, Lsn(int(records["end_lsn"][mask][-1])))
    lsn = records["end_lsn"].astype(np.uint64)
    for mask, dtype, tag in (
        (committed, _COMMITTED_DTYPE, native_records.CLOG_SET_COMMITTED),
        (~committed, _ABORTED_DTYPE, native_records.CLOG_SET_ABORTED),
    ):
        count = int(mask.sum())
        if not count:
            continue
        values = np.zeros(count, dtype)
        values["tag"], values["count"], values["xid"] = tag, 1, records["xid"][mask]
        if dtype is _COMMITTED_DTYPE:
            values["time"] = times_of_plain_xact_ends(batch, rows[mask])
            newest = dict(zip(pages[mask].tolist(), zip(lsn[mask].tolist(), values["time"].tolist(), strict=True), strict=True))
            for page, (end_lsn, time_us) in newest.items():  # of equal keys the last remains: rows are in WAL order
                tip.clog.committed(page, end_lsn, time_us)
            if tip.checkpoint.oldest_commit_ts_xid:
                _put_commit_ts(tip, values["xid"].astype(np.uint64), values["time"].astype(np.int64), lsn[mask])
        _put_records(tip, keys.CLOG, pages[mask], lsn[mask], values)


def _put_commit_ts(tip: TipState, xids: U64Array, times_us: npt.NDArray[np.int64], lsn: U64Array) -> None:
    """The timestamps of plain commits."""
    pages = xids // np.uint64(COMMIT_TS_XIDS_PER_PAGE)
    for page in np.unique(pages).tolist():
        here = pages == page
        tip.ensure_slru_page(keys.COMMIT_TS, page, Lsn(int(lsn[here][0])))
        tip.commit_ts.changed(page, xids[here], times_us[here], 0, Lsn(int(lsn[here][-1])))
    values = np.zeros(len(xids), _COMMIT_TS_DTYPE)
    values["tag"], values["time"], values["count"], values["xid"] = native_records.COMMIT_TS_SET, times_us, 1, xids
    _put_records(tip, keys.COMMIT_TS, pages, lsn, values)


def _put_records(tip: TipState, kind: int, pages: U64Array, lsn: U64Array, values: np.ndarray) -> None:
    """Add one functional record for each of the given pages of an SLRU."""
    hi = np.full(len(pages), keys.slru_block(kind, 0, 0)[0], np.uint64)
    segment, block = pages // np.uint64(SLRU_PAGES_PER_SEGMENT), pages % np.uint64(SLRU_PAGES_PER_SEGMENT)
    size = values.dtype.itemsize
    offsets = np.uint64(tip.rows.add_data(values.tobytes())) + np.arange(len(pages), dtype=np.uint64) * np.uint64(size)
    tip.rows.put_columns(hi, segment << np.uint64(40) | block, lsn, NATIVE, offsets, size)


def _by_page(end: md.XactEnd, xids_per_page: int) -> dict[int, list[int]]:
    """The transactions that end, by the SLRU page that tells of them."""
    by_page: dict[int, list[int]] = {}
    for xid in (end.xid, *end.subxacts):
        if xid:
            by_page.setdefault(xid // xids_per_page, []).append(xid)
    return by_page


def end_transaction(tip: TipState, end: md.XactEnd, lsn: Lsn) -> None:
    """A commit or abort, also of a prepared transaction, with all that it carries."""
    committed = isinstance(end, md.Commit | md.CommitPrepared)
    tip.checkpoint.saw_xids(filter(None, (end.xid, *end.subxacts)))
    tip.open_transactions.end(tip.rows, (end.xid, *end.subxacts), lsn)
    for page, xids in _by_page(end, CLOG_XIDS_PER_PAGE).items():
        tip.ensure_slru_page(keys.CLOG, page, lsn)
        tip.clog.changed(page, xids, XID_COMMITTED if committed else XID_ABORTED, lsn)
        if committed:
            value = native_records.clog_set_committed(xids, end.time_us)
            tip.clog.committed(page, lsn, end.time_us)
        else:
            value = native_records.clog_set_aborted(xids)
        tip.rows.put(keys.slru_page(keys.CLOG, page), lsn, NATIVE, value)
    if committed and tip.checkpoint.oldest_commit_ts_xid:
        time_us = end.origin_time_us or end.time_us
        for page, xids in _by_page(end, COMMIT_TS_XIDS_PER_PAGE).items():
            tip.ensure_slru_page(keys.COMMIT_TS, page, lsn)
            tip.commit_ts.changed(page, xids, time_us, end.origin_id, lsn)
            value = native_records.commit_ts_set(xids, time_us, end.origin_id)
            tip.rows.put(keys.slru_page(keys.COMMIT_TS, page), lsn, NATIVE, value)
    if isinstance(end, md.CommitPrepared | md.AbortPrepared):
        tip.drop_prepared(end.xid, lsn)
    tip.advance_replication_origin(end.origin_id, Lsn(end.origin_lsn), lsn)
    for relation in end.relations:
        for tag in forks_of(*relation):
            tip.drop_relation(tag, lsn)


def follow_prepare(tip: TipState, record: Record) -> None:
    """Apply a prepare record: mark its subtransactions as used, and advance its origin so that a subscription does not receive
    it again.
    """
    prepare = xact.parse_prepare(record.main)
    tip.checkpoint.saw_xids(prepare.subxacts)
    tip.advance_replication_origin(xact.record_origin(record.raw), Lsn(prepare.origin_lsn), record.end_lsn)
