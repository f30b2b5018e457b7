"""How evenly four workers share a merge of level 0, and whether they write the same layers as one.

``python -m tests.benchmarks.bench_merge``. Eight layers have scattered updates of a table with 20 partitions, whose last fifth
gets half of them. The parts run in turn, so that each one's CPU time is its own.
"""

import hashlib
import tempfile
import time
from pathlib import Path

import numpy as np

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers import merge
from neon_services.pageserver.layers.format import LayerWriter
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.rows import Rows, write_rows
from neon_services.pageserver.layers.values import KEY_MAX, KEY_MIN, WAL, ValueBatch
from tests.benchmarks.table import row
from tests.unit.pageserver.engine_fixtures import new_shard

_LAYERS, _ROWS, _RECORD_BYTES, _PARTITIONS, _PARTITION_PAGES, _WORKERS = 8, 400_000, 96, 20, 16_384, 4


def level0(directory, owner, number):
    choose, pages = np.random.default_rng(number), _PARTITIONS * _PARTITION_PAGES
    blocks = choose.integers(np.where(choose.random(_ROWS) < 3 / 8, pages * 4 // 5, 0), pages).astype(np.uint64)
    places, first_lsn = np.arange(_ROWS, dtype=np.uint64) * _RECORD_BYTES, (number + 1) * _ROWS * _RECORD_BYTES
    kinds, lengths = np.full(_ROWS, WAL, np.uint8), np.full(_ROWS, _RECORD_BYTES, np.uint32)
    rows = Rows(np.ones(_ROWS, np.uint64), blocks, places + first_lsn, kinds, places, lengths).sorted()
    name = LayerName.level0(Lsn(first_lsn), Lsn(first_lsn + _ROWS * _RECORD_BYTES))
    writer = LayerWriter(directory, name, owner, sync=False)
    write_rows(writer, rows, [choose.integers(16, size=_ROWS * _RECORD_BYTES, dtype=np.uint8)])
    writer.finish()
    return writer.path, name


def carry_out(work, parts):
    """The CPU time of each part, and the digests of the layers."""
    seconds, digests = [], {}
    for part in parts:
        began = time.process_time()
        merge.all_long_histories(part)
        written = merge.carry_out(part, ValueBatch.build([]))
        seconds.append(time.process_time() - began)
        digests |= {name: hashlib.sha256((work.directory / name.local(1)).read_bytes()).digest() for name, _ in written}
    merge.clean_up(work)
    return seconds, digests


def main():
    with tempfile.TemporaryDirectory() as scratch:
        owner = LayerOwner(new_shard(), TimelineId.generate(), 1)
        sources = tuple(level0(Path(scratch), owner, number) for number in range(_LAYERS))
        edges = (KEY_MIN, *(1 << 64 | number * _PARTITION_PAGES for number in range(1, _PARTITIONS)), KEY_MAX)
        work = merge.Merge(sources, edges, Path(scratch), owner, sync=False)
        first_keys = [key for file in merge._open(work) for key in file.directory.first_key]
        (alone,), expected = carry_out(work, [work])
        seconds, digests = carry_out(work, work.divided(_WORKERS, first_keys))
    assert digests == expected, "the parts have written other layers"
    shares = f"{_WORKERS * max(seconds) / sum(seconds):.2f} quarters, of {sum(seconds) / alone:.2f} times the CPU time"
    row("a merge of level 0: the busiest of four workers", shares, "1.3 quarters")


if __name__ == "__main__":
    main()
