"""Sorts a batch of WAL as far as that needs no timeline, so that a thread can do it while the previous batch is ingested."""

from dataclasses import replace

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.blocks import group_refs
from neon_services.pageserver.ingest.checkpoint_state import MULTIXACT, MULTIXACT_OFFSET, XID
from neon_services.pageserver.layers.values import IndexArray, U32Array, U64Array
from neon_services.wal import record_columns, xact
from neon_services.wal.raw_record import Record
from neon_services.wal.record_columns import NO_ROWS, merged, table
from neon_services.wal.record_kinds import (
    XACT,
    are_about_more_than_pages,
    are_dated,
    are_invalidations,
    are_multixacts_or_for_standbys,
    are_of_kind,
    are_page_images,
    times_of_plain_xact_ends,
)
from neon_services.wal.records import WalBatch


class Pending:
    """The rows of a table in WAL order that ingest has not applied yet."""

    def __init__(self, rows: np.ndarray) -> None:
        self.rows = rows
        self._lsns = np.ascontiguousarray(rows["lsn"])

    def take(self, lsn: Lsn) -> np.ndarray:
        """Remove and return the rows up to an LSN."""
        if not len(self.rows):
            return self.rows
        count = self._lsns.searchsorted(np.uint64(lsn), "right")
        taken, self.rows, self._lsns = self.rows[:count], self.rows[count:], self._lsns[count:]
        return taken


class SortedBatch:
    """A batch, with tables of all that ingest applies in bulk. Raises CorruptionError."""

    def __init__(self, batch: WalBatch, pg_major: int) -> None:
        self.batch = batch
        self.blocks = group_refs(batch)
        rows = np.flatnonzero(are_about_more_than_pages(batch.records))
        rare = replace(batch, records=batch.records.take(rows))
        records = rare.records
        ends = record_columns.xact_ends(rare, pg_major)
        created, members = record_columns.multixacts(rare, pg_major)
        prepared_subxids, prepared_origins = _prepares(rare, pg_major, ends.origins.dtype)
        dated = np.flatnonzero(are_dated(records))
        in_bulk = ends.finished | are_multixacts_or_for_standbys(records)
        ignored = are_page_images(records) | are_invalidations(records)
        ignored |= record_columns.are_messages_of_sessions(rare, pg_major)
        self.special = rows[~(in_bulk | ignored)]  #: the numbers of the records that must be looked at one by one
        self.times = Pending(table(lsn=records["end_lsn"][dated], time=times_of_plain_xact_ends(rare, dated)))
        self.origins = Pending(merged(ends.origins, prepared_origins))
        self.standby_entries = Pending(record_columns.standby_entries(rare, pg_major))
        self.ended = Pending(ends.xids)
        self.slru_changes = {
            keys.CLOG: Pending(ends.xids),
            keys.COMMIT_TS: Pending(ends.xids),  # the aborts are left out if the server turns out to keep timestamps
            keys.MULTIXACT_OFFSETS: Pending(_offsets(created) if len(created) else NO_ROWS),
            keys.MULTIXACT_MEMBERS: Pending(members),
        }
        named = [(batch.records["end_lsn"], batch.records["xid"]), (ends.xids["lsn"], ends.xids["xid"]), prepared_subxids]
        counters = [NO_ROWS, *(_new_xids(lsn, xids) for lsn, xids in named if len(xids))]
        if len(created):
            counters += [
                _new_xids(members["lsn"], members["xid"]),
                _counter(MULTIXACT, created["lsn"], _following(created["multixact"])),
                _counter(MULTIXACT_OFFSET, created["lsn"], created["end"].astype(np.uint32)),
            ]
        self.counters = Pending(merged(*counters))


def _prepares(batch: WalBatch, pg_major: int, dtype: np.dtype) -> tuple[tuple[U64Array, U32Array], np.ndarray]:
    """Return the subtransactions of prepare records, and their origins: a subscription must not receive them again."""
    lsns, subxids, origins = list[int](), list[int](), []
    for record in Record.each(batch, np.flatnonzero(are_of_kind(batch.records, XACT, xact.PREPARE)), pg_major):
        prepare = xact.parse_prepare(record.main)
        lsns += [record.end_lsn] * len(prepare.subxacts)
        subxids += prepare.subxacts
        origins.append((record.end_lsn, xact.record_origin(record.raw), prepare.origin_lsn))
    return (np.array(lsns, np.uint64), np.array(subxids, np.uint32)), np.array(origins, dtype)


def _following(multixacts: U32Array) -> U32Array:
    return np.maximum(multixacts + np.uint32(1), np.uint32(1))


def _offsets(created: np.ndarray) -> np.ndarray:
    """The members of a multixact end where those of the next one begin. A standby refuses to read it without that entry."""
    own = table(lsn=created["lsn"], multixact=created["multixact"], offset=created["offset"])
    end = np.maximum(created["end"], np.uint32(1))
    return merged(own, table(lsn=created["lsn"], multixact=_following(created["multixact"]), offset=end))


def _counter(counter: int, lsn: U64Array, values: U32Array) -> np.ndarray:
    return table(lsn=lsn, counter=np.full(len(lsn), counter, np.uint32), value=values)


def _new_xids(lsn: U64Array, xids: U32Array) -> np.ndarray:
    """Return the xids that follow all earlier ones. Running xids are less than 2**31 apart."""
    rows: IndexArray = np.flatnonzero(xids)
    highest = np.maximum.accumulate((xids[rows] - xids[rows[:1]]).view(np.int32))
    rows = np.concatenate((rows[:1], rows[1:][highest[1:] > highest[:-1]]))
    return _counter(XID, lsn[rows], xids[rows])
