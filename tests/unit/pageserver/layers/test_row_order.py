"""The sort in C against numpy's, and which pages get an image when a layer is written."""

import numpy as np
import pytest

from neon_services.pageserver.layers.row_order import number_pairs, order_rows
from neon_services.pageserver.layers.rows import RECORDS_PER_IMAGE, Rows
from neon_services.pageserver.layers.values import WAL


@pytest.mark.parametrize("count", [0, 1, 8, 9, 20_000])
@pytest.mark.parametrize("values", [1, 5, 3000])
@pytest.mark.parametrize("in_lsn_order", [False, True])
def test_the_order_is_that_of_a_stable_sort(count, values, in_lsn_order):
    random = np.random.default_rng(count + values)
    hi, lo, lsn = random.choice(random.integers(0, 1 << 64, values, np.uint64), (count, 3)).T
    lsn = np.sort(lsn) if in_lsn_order else lsn
    assert np.array_equal(order_rows(hi, lo, lsn), np.lexsort((lsn, lo, hi)))
    numbers = {}
    expected = [numbers.setdefault(pair, len(numbers)) for pair in zip(hi.tolist(), lo.tolist(), strict=True)]
    first, number = number_pairs(hi, lo)
    assert number.tolist() == expected
    assert np.array_equal(first, np.unique(expected, return_index=True)[1])


def test_after_a_bulk_change_only_much_longer_histories_get_images():
    lengths = np.array([1, 2, 2, 20, 2, 30]) * RECORDS_PER_IMAGE
    key, count = np.repeat(np.arange(len(lengths), dtype=np.uint64), lengths), lengths.sum()
    lsn = np.arange(count, dtype=np.uint64)
    rows = Rows(np.zeros_like(key), key, lsn, np.full(count, WAL, np.uint8), lsn, np.ones(count, np.uint32))
    assert rows.long_histories(5).lsn.tolist() == (np.cumsum(lengths)[1:] - 1).tolist()
    assert rows.long_histories(4).key_lo.tolist() == [3, 5]
    assert rows.long_histories(1).key_lo.tolist() == [5]
