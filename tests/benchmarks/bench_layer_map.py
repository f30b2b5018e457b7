"""The pageserver's bookkeeping for one large database. The code is the real one; the layers are synthetic and have no files.

Run: ``python -m tests.benchmarks.bench_layer_map [--gigabytes 100 1000 10000]``
"""

import argparse
import gc
import statistics
import time
from pathlib import Path

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.compaction.plan import FANOUT, plan_steps
from neon_services.pageserver.layers.layer_map import LayerMap
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.read.published_view import FileTable
from neon_services.pageserver.remote.index_part import IndexPart
from tests.benchmarks.table import row
from tests.unit.pageserver.compaction.test_plan import scattered
from tests.unit.pageserver.engine_fixtures import new_shard

_TARGET, _PAGES, _PER_GB = 128 << 20, 16384, 8


def timed_ms(work):
    began = time.process_time()
    work()
    return 1000 * (time.process_time() - began)


def bookkeeping(gigabytes):
    """Each partition has an image and three deltas."""
    count, layer_map = gigabytes * _PER_GB, LayerMap(None, Path("/nowhere"), LayerOwner(new_shard(), TimelineId.generate(), 1))
    ranges = [(n * _PAGES, (n + 1) * _PAGES) for n in range(count)]
    sized = [(LayerName.image(*keys, 10), _TARGET) for keys in ranges]
    sized += [(LayerName.delta(*keys, 11 + n, 12 + n), 1 << 20) for n in range(3) for keys in ranges]

    def change(add, remove=()):
        layer_map.replace(add=[layer_map.written(name, size) for name, size in add], remove=[*map(layer_map.get, remove)])
        FileTable(layer_map.view)
        layer_map.mark_uploaded(layer_map.listing)

    def merge(keys):
        change([(LayerName.delta(*keys, 11, 14), 3 << 20)], [LayerName.delta(*keys, 11 + n, 12 + n) for n in range(3)])

    def index():
        return IndexPart(40, None, None, 0, 1, 1, 15, layer_map.listing).to_json()

    print(f"-- {gigabytes} GB, {len(sized)} synthetic layers", flush=True)
    gc.disable()
    row("loading the timeline, on the event loop", f"{timed_ms(lambda: change(sized)):.0f} ms", "")
    flushes = [timed_ms(lambda n=n: change([(LayerName.level0(20 + n, 21 + n), 1)])) for n in range(9)]
    row("a flush, on the event loop", f"{statistics.median(flushes):.2f} ms", "10 ms")
    size, merges = len(index()), [timed_ms(lambda keys=keys: merge(keys)) for keys in ranges[:: count // 9]]
    row("a compaction step, on the event loop", f"{statistics.median(merges):.2f} ms", "10 ms")
    row("the index, in a thread", f"{timed_ms(index):.0f} ms, {size / 1e6:.1f} MB", "")
    row("a plan, in a thread", f"{timed_ms(lambda: plan_steps(sized, [], threshold=10, target_bytes=_TARGET)):.0f} ms", "")
    row("a GC pass, in a thread", f"{timed_ms(lambda: layer_map.view.unreachable(40, [])):.0f} ms", "")
    gc.enable()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=int, nargs="+", default=[100, 1000, 10000])
    for gigabytes in parser.parse_args().gigabytes:
        bookkeeping(gigabytes)
    print("-- evenly scattered writes of twice the database: layer bytes written, divided by those flushed", flush=True)
    for gigabytes in (4, 16, 64):
        for fanout in (FANOUT, 0):
            store = scattered(gigabytes * _PER_GB, fanout=fanout)
            figures = f"{1 + store.written / store.flushed:.1f}; a merge writes {store.most_outputs} layers at most"
            row(f"{gigabytes} GB, compaction_fanout = {fanout}", figures, "")


if __name__ == "__main__":
    main()
