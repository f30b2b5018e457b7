"""Sorts a batch of WAL as far as that needs no timeline, so that a thread can do it while the previous batch is ingested."""

from dataclasses import replace

import numpy as np

from neon_services.pageserver.ingest.blocks import group_refs
from neon_services.pageserver.layers.values import IndexArray, U32Array
from neon_services.wal.record_kinds import (
    are_about_more_than_pages,
    are_dated,
    are_page_images,
    are_plain_xact_ends,
    are_xact_ends_with_database,
)
from neon_services.wal.records import WalBatch


class SortedBatch:
    """A batch, and the numbers of its records by what ingest does with them."""

    def __init__(self, batch: WalBatch) -> None:
        self.batch = batch
        self.blocks = group_refs(batch)
        rare = np.flatnonzero(are_about_more_than_pages(batch.records))
        self.rare_records = records = batch.records.take(rare)
        self.dated = rare[are_dated(records)]
        is_plain = are_plain_xact_ends(records) | are_xact_ends_with_database(replace(batch, records=records))
        self.plain = rare[is_plain]  #: the commits and aborts that go in bulk
        self.special = rare[~are_page_images(records) & ~is_plain]  #: the records that must be looked at one by one
        new_xids = _rows_of_new_xids(batch.records["xid"])
        self.new_xids = new_xids[~np.isin(new_xids, self.special)]  #: the numbers of the other records that begin a transaction


def _rows_of_new_xids(xids: U32Array) -> IndexArray:
    """Return the rows whose xid follows all earlier ones of the batch. Running xids are less than 2**31 apart."""
    rows = np.flatnonzero(xids)
    highest = np.maximum.accumulate((xids[rows] - xids[rows[:1]]).view(np.int32))
    return np.concatenate((rows[:1], rows[1:][highest[1:] > highest[:-1]]))
