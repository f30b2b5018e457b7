"""Which pages of a merge have so many records after their last base that they should get an image.

A key's rows in one index block are counted there, so that the merge orders one row for dozens of records.
"""

import numpy as np

from neon_services.pageserver.layers.merge_order import MergedLayers
from neon_services.pageserver.layers.rows import RECORDS_PER_IMAGE, Rows
from neon_services.pageserver.layers.values import IMAGE, IS_BASE, WAL


def _summed(rows: Rows) -> Rows:
    """Reduce sorted rows to one row for each key, whose ``length`` is the number of rows that it stands for.

    That row has the key's last LSN, and stands for the rows from the last base on. It is a base itself if the key has one.
    """
    last, start = rows.histories()
    ends = np.cumsum(rows.length, dtype=np.int64)
    counts = (ends[last] - ends[start] + rows.length[start]).astype(np.uint32)
    kind = np.where(IS_BASE.take(rows.kind[start]), IMAGE, WAL).astype(np.uint8)
    return Rows(rows.key_hi[last], rows.key_lo[last], rows.lsn[last], kind, rows.position[last], counts)


class Histories(MergedLayers):
    """Merged layers whose ``rows`` only count the records of each key, and have no values."""

    def read(self, file: int, numbers: range) -> Rows:
        rows = self._files[file].read_rows(numbers)
        rows.length = np.ones(len(rows), np.uint32)
        return _summed(rows)

    def long(self, start: int, end: int) -> Rows:
        """The last row of each key with a long history. Its ``length`` is the number of rows, with the base."""
        found, unfinished = [], Rows.none()
        for more in self.rows(start, end):
            sums = _summed(Rows.concatenate([unfinished, more]))
            whole, unfinished = sums.take(slice(-1)), sums.take(slice(-1, None))
            found.append(_only_long(whole))
        return Rows.concatenate([*found, _only_long(unfinished)])


def _only_long(sums: Rows) -> Rows:
    return sums.take(sums.length > RECORDS_PER_IMAGE + 1)
