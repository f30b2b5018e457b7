"""The pageserver's bookkeeping for one large database. The code is the real one; the layers are synthetic and have no files.

Run: ``python -m tests.benchmarks.bench_layer_map [--gigabytes 100 1000 10000]``
"""

import argparse
import contextlib
import gc
import itertools
import random
import statistics
import threading
import time
from collections import defaultdict
from pathlib import Path

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.compaction.bookkeeping import Books
from neon_services.pageserver.compaction.plan import FANOUT, CreateImages
from neon_services.pageserver.layers.layer_map import LayerMap
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.read.published_view import FileTable
from neon_services.pageserver.remote.index_part import IndexPart
from neon_services.pageserver.remote.layer_lists import entries_after, extended
from neon_services.pageserver.timeline.verifier import drafted
from tests.benchmarks.table import row
from tests.unit.pageserver.compaction.synthetic_store import THRESHOLD, scattered
from tests.unit.pageserver.engine_fixtures import new_shard

_TARGET, _PAGES, _PER_GB, _ROUNDS = 128 << 20, 16384, 8, 100


class Database:
    """Each partition begins with an image and three deltas."""

    def __init__(self, gigabytes):
        self.map = LayerMap(None, Path("/nowhere"), LayerOwner(new_shard(), TimelineId.generate(), 1))
        self.books, self.lists, self.lsn, self.end = Books(threading.Lock()), [], 20, gigabytes * _PER_GB * _PAGES
        self.ms, self.index_bytes = defaultdict(list), []
        self.ranges = [(start, start + _PAGES) for start in range(0, self.end, _PAGES)]
        sized = [(LayerName.image(*keys, 10), _TARGET) for keys in self.ranges]
        sized += [(LayerName.delta(*keys, 11 + n, 12 + n), 1 << 20) for n in range(3) for keys in self.ranges]
        self.change("loading the timeline, on the event loop", sized)

    @contextlib.contextmanager
    def timed(self, what):
        began = time.thread_time()
        yield
        self.ms[what].append(1000 * (time.thread_time() - began))

    def change(self, what, sized, names=()):
        add, remove, draft = [self.map.written(*layer) for layer in sized], [*map(self.map.get, names)], None
        if remove:
            with self.timed("the tree after a merge or a GC pass, in a thread"):
                draft = drafted(self.map.view, self.map.listing, add, remove)
        with self.timed(what):
            self.map.replace(add=add, remove=remove, draft=draft)
            del draft
            FileTable(self.map.view)
            self.map.mark_uploaded(self.map.listing)
        with self.timed("the index of a change, in a thread"):
            index = IndexPart(self.lsn, None, None, 0, 1, 1, 15, self.map.listing, has_wide_deltas=True)
            self.lists, new_list = extended(self.lists, index.layers, FANOUT * FANOUT, 1)
            content = index.to_json_with_lists([one.name for one in self.lists], entries_after(self.lists, index.layers))
        self.index_bytes.append(len(content) + len(new_list or b""))

    def flush(self):
        self.lsn += 1
        self.change("a flush, on the event loop", [(LayerName.level0(self.lsn - 1, self.lsn), _TARGET)])

    def compact(self):
        while True:
            with self.timed("a plan, in a thread"):
                steps = self.books.follow(self.map.listing, None).plan(threshold=THRESHOLD, target_bytes=_TARGET).steps
                edges = [None if isinstance(step, CreateImages) else step.grouped(FANOUT, []) for step in steps]
            if not steps:
                return
            for step, cuts in zip(steps, edges, strict=True):
                self.change("a compaction step, on the event loop", *self.outcome(step, cuts))

    def outcome(self, step, edges):
        if isinstance(step, CreateImages):
            return [(LayerName.image(step.key_start, step.key_end, step.lsn), _TARGET)], ()
        ranges = [keys for keys in itertools.pairwise(edges) if keys[0] < self.end]
        size = sum(self.map.get(name).file_size for name in step.sources) // len(ranges)
        return [
            (LayerName.delta(*keys, step.sources[0].lsn_start, step.sources[-1].lsn_end), size) for keys in ranges
        ], step.sources

    def collect(self):
        with self.timed("a GC pass, in a thread"):
            garbage = [layer.name for layer in self.books.garbage.find(self.map.view, self.map.listing, self.lsn - 1, [])]
        self.change("a GC pass, on the event loop", [], garbage)


def bookkeeping(gigabytes):
    """In each round, evenly scattered writes are flushed and merged, one partition gets a new image, and GC removes the old."""
    gc.disable()
    database = Database(gigabytes)
    database.compact()
    database.collect()
    print(f"-- {gigabytes} GB, {len(database.map.listing)} synthetic layers; once after a load:", flush=True)
    for what, (first, *_) in database.ms.items():
        row(what, f"{first:.0f} ms", "")
    row("the first index", f"{database.index_bytes[0] / 1e6:.1f} MB", "")
    began = time.thread_time()
    gc.collect()
    row("Python's full collection of cycles", f"{1000 * (time.thread_time() - began):.0f} ms", "")
    database.ms.clear()
    database.index_bytes.clear()
    for keys in random.Random(1).sample(database.ranges, min(_ROUNDS, len(database.ranges))):
        database.map.replace(add=[database.map.written(LayerName.delta(*keys, 14, 15), _TARGET)])
        for _ in range(THRESHOLD):
            database.flush()
        database.compact()
        database.collect()
    gc.enable()
    print("-- then, the mean and the worst:")
    for what, times in database.ms.items():
        row(what, f"{statistics.mean(times):.2f} ms, {max(times):.1f} ms", "10 ms" if "loop" in what else "")
    sizes = database.index_bytes
    row("its bytes, with lists", f"{statistics.mean(sizes) / 1e3:.0f} kB, {max(sizes) / 1e3:.0f} kB", "")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gigabytes", type=int, nargs="+", default=[100, 1000, 10000])
    parser.add_argument("--scattered", type=int, nargs="*", default=[4, 16, 64, 256], help="sizes for the bytes written")
    arguments = parser.parse_args()
    for gigabytes in arguments.gigabytes:
        bookkeeping(gigabytes)
    print("-- evenly scattered writes of twice the database: layer bytes written, divided by those flushed", flush=True)
    for gigabytes in arguments.scattered:
        store = scattered(gigabytes * _PER_GB)
        row(
            f"{gigabytes} GB",
            f"{1 + store.written / store.flushed:.1f}; a merge writes {store.most_outputs} layers at most",
            "4",
        )


if __name__ == "__main__":
    main()
