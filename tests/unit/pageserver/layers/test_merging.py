"""Merging layers: every row is there, in order, with images behind what they include; and memory does not grow with history."""

import random
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers import delta, merge, merge_order
from neon_services.pageserver.layers import format as layer_format
from neon_services.pageserver.layers.format import LayerWriter
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.reader import _DATA, LayerFile
from neon_services.pageserver.layers.rows import RECORDS_PER_IMAGE, Rows, write_rows
from neon_services.pageserver.layers.values import IMAGE, KEY_MAX, KEY_MIN, WAL, WAL_INIT, ValueBatch, split_key
from tests.unit.pageserver.engine_fixtures import new_shard

Row = tuple[int, int, int, bytes]  # key, lsn, kind, value
HOT_PAGE, RECORD_BYTES = 7 << 64 | 7, 32


def write_layer(directory: Path, owner: LayerOwner, name: LayerName, rows: Rows, buffer: np.ndarray) -> tuple[Path, LayerName]:
    writer = LayerWriter(directory, name, owner, sync=False)
    write_rows(writer, rows, [buffer])
    writer.finish()
    return writer.path, name


def rows_of(batch: ValueBatch) -> Rows:
    return Rows(batch.key_hi, batch.key_lo, batch.lsn, batch.kind, batch.offset, batch.length)


def batch_of(rows: list[Row]) -> ValueBatch:
    return ValueBatch.build((*split_key(key), Lsn(lsn), kind, value) for key, lsn, kind, value in rows)


def read_layer(path: Path, name: LayerName, owner: LayerOwner) -> list[Row]:
    file = LayerFile.open(path, name, owner.timeline_id, LruCache(0), LruCache(0))
    rows = file.read_rows(file.index_blocks(KEY_MIN, KEY_MAX))
    blocks = file._load_now(_DATA, list(range(len(file.data_sizes))))
    found = []
    for hi, lo, lsn, kind, position, length in zip(
        *(getattr(rows, column).tolist() for column in ("key_hi", "key_lo", "lsn", "kind", "position", "length")), strict=True
    ):
        at = position & 0xFFFF_FFFF
        found.append((hi << 64 | lo, lsn, kind, blocks[position >> 32][at : at + length]))
    return found


@pytest.mark.long
@pytest.mark.parametrize("seed", range(80))
def test_all_rows_come_in_order(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    rng = random.Random(seed)
    monkeypatch.setattr(layer_format, "INDEX_BLOCK_ROWS", rng.choice((2, 5, 100)))
    monkeypatch.setattr(merge_order, "_INDEX_ROWS", rng.choice((1, 50, 1000)))
    monkeypatch.setattr(merge, "_VALUE_BYTES", rng.choice((1, 100, 1 << 20)))
    monkeypatch.setattr(layer_format, "DELTA_BLOCK_BYTES", rng.choice((16, 200, 8192)))
    monkeypatch.setattr(merge_order, "_COPIED_BYTES_MIN", rng.choice((1, 50, 1 << 20)))
    owner, lsn = LayerOwner(new_shard(), TimelineId.generate(), 1), 100
    keys = sorted(rng.randrange(1 << 70) for _ in range(8))
    sources, everything = [], list[Row]()
    for _ in range(rng.randint(1, 6)):
        begin, rows = lsn, list[Row]()
        hot = rng.choice(keys)
        for number in range(rng.choice((1, 20, 300))):
            key = hot if rng.random() < 0.7 else rng.choice(keys)
            rows.append((key, lsn, rng.choices((WAL, WAL_INIT), (50, 1))[0], b"%d." % number * rng.randint(0, 3)))
            lsn += rng.choice((0, 8))  # a record may change a page twice
        lsn += 8
        rows.sort(key=lambda row: row[:2])
        batch = batch_of(rows)
        name = LayerName.level0(Lsn(begin), Lsn(lsn))
        sources.append(write_layer(tmp_path, owner, name, rows_of(batch), np.frombuffer(batch.data, np.uint8)))
        everything += rows
    everything.sort(key=lambda row: row[:2])

    edges = (KEY_MIN, *sorted(rng.sample(keys, rng.choice((0, 1, 3)))), KEY_MAX)
    work = merge.Merge(tuple(sources), edges, tmp_path, owner, sync=False)
    long = merge.worth_an_image(merge.all_long_histories(work))
    last = {key: n for n, (key, *_) in enumerate(everything)}
    first = {key: n for n, (key, *_) in reversed(list(enumerate(everything)))}
    bases = {key: n for n, (key, _, kind, _) in enumerate(everything) if kind == WAL_INIT}
    expected = [key for key, n in last.items() if n - max(first[key], bases.get(key, 0)) > RECORDS_PER_IMAGE]
    assert [hi << 64 | lo for hi, lo in zip(long.key_hi.tolist(), long.key_lo.tolist(), strict=True)] == expected

    pages: list[Row] = [(key, everything[last[key]][1], IMAGE, b"page") for key in expected]
    written = merge.carry_out(work, batch_of(pages))
    found = [row for name, _ in written for row in read_layer(tmp_path / name.local(1), name, owner)]
    assert found == sorted(everything + pages, key=lambda row: row[:2])

    if len(edges) == 2:
        return  # there is nothing to divide, and the new layer may have replaced its only source
    merge.clean_up(work)
    parts = work.divided(rng.randint(2, 4), [key for key, *_ in everything])
    assert merge.worth_an_image(Rows.concatenate([*map(merge.all_long_histories, parts)])).lsn.tolist() == long.lsn.tolist()
    assert [layer for part in parts for layer in merge.carry_out(part, batch_of(pages))] == written
    assert [row for name, _ in written for row in read_layer(tmp_path / name.local(1), name, owner)] == found


@pytest.mark.parametrize(
    ("keys", "edges"),
    [
        (range(80), [(0, 10, 20), (20, 30, 40), (40, 50, 60), (60, 70, 80)]),
        ([*range(20), *[75] * 60], [(0, 10, 20), (20, 30, 40, 50, 60, 70, 80)]),
        ([35] * 80, [(0, 10, 20, 30, 40, 50, 60, 70, 80)]),
    ],
)
def test_a_merge_is_divided_at_its_edges_by_its_work(tmp_path, keys, edges):
    work = merge.Merge((), tuple(range(0, 90, 10)), tmp_path, LayerOwner(new_shard(), TimelineId.generate(), 1))
    assert [part.edges for part in work.divided(4, keys)] == edges


@pytest.mark.parametrize("seed", range(20))
def test_a_flush_puts_images_behind_their_records(seed, tmp_path, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(delta, "_ROWS_PER_PART", rng.choice((1, 7, 100)))
    owner, layer = LayerOwner(new_shard(), TimelineId.generate(), 1), InMemoryLayer(Lsn(8))
    keys = [rng.randrange(1 << 70) for _ in range(rng.choice((1, 5, 100)))]
    rows = [(rng.choice(keys), 8 + number // 2 * 8, WAL, b"%d" % number) for number in range(300)]
    pages = [(key, lsn, IMAGE, b"page") for key, lsn, _, _ in rng.sample(rows, rng.choice((1, 30)))]
    layer.append(batch_of(rows))
    layer.freeze(Lsn(10_000))
    name, _ = delta.write_level0(layer, tmp_path, owner, False, batch_of(pages))
    assert read_layer(tmp_path / name.local(1), name, owner) == sorted(rows + pages, key=lambda row: row[:2])


def test_a_bulk_change_does_not_take_the_image_of_a_hot_page(tmp_path, monkeypatch):
    monkeypatch.setattr(merge, "IMAGES_MAX", 10)
    monkeypatch.setattr(layer_format, "INDEX_BLOCK_ROWS", 200)
    monkeypatch.setattr(merge_order, "_INDEX_ROWS", 1)
    lengths = dict.fromkeys(range(30), 2 * RECORDS_PER_IMAGE) | {HOT_PAGE: 20 * RECORDS_PER_IMAGE}
    batch = batch_of([(key, 8 + 8 * number, WAL, b"x") for key, count in lengths.items() for number in range(count)])
    owner, name = LayerOwner(new_shard(), TimelineId.generate(), 1), LayerName.level0(Lsn(8), Lsn(100_000))
    source = write_layer(tmp_path, owner, name, rows_of(batch), np.frombuffer(batch.data, np.uint8))
    long = merge.worth_an_image(merge.all_long_histories(merge.Merge((source,), (KEY_MIN, KEY_MAX), tmp_path, owner)))
    assert (len(long), long.last_key) == (1, HOT_PAGE)


def bulk_load(directory: Path, owner: LayerOwner) -> tuple[merge.Merge, list[Row]]:
    """Two layers, each with 100 new pages."""
    rng, sources = random.Random(1), []
    rows = [(block, 8 * block + 8, WAL_INIT, rng.randbytes(1000) * 5) for block in range(200)]
    for part in (rows[:100], rows[100:]):
        batch, name = batch_of(part), LayerName.level0(Lsn(part[0][1]), Lsn(part[-1][1] + 8))
        sources.append(write_layer(directory, owner, name, rows_of(batch), np.frombuffer(batch.data, np.uint8)))
    return merge.Merge(tuple(sources), (KEY_MIN, KEY_MAX), directory, owner, sync=False), rows


def test_blocks_of_a_bulk_load_are_not_compressed_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    owner = LayerOwner(new_shard(), TimelineId.generate(), 1)
    work, rows = bulk_load(tmp_path, owner)
    monkeypatch.setattr(layer_format, "pack_blocks", lambda *_: pytest.fail("a block was compressed"))
    ((name, _),) = merge.carry_out(work, batch_of([]))
    assert read_layer(tmp_path / name.local(1), name, owner) == rows


@pytest.mark.parametrize("copied_bytes_min", [1, 1 << 30])
def test_a_damaged_block_never_gets_a_new_checksum(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, copied_bytes_min: int):
    monkeypatch.setattr(merge_order, "_COPIED_BYTES_MIN", copied_bytes_min)
    work, _ = bulk_load(tmp_path, LayerOwner(new_shard(), TimelineId.generate(), 1))
    path = work.sources[1][0]
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    with pytest.raises(CorruptionError, match=r"data block \d+ fails its checksum"):
        merge.carry_out(work, batch_of([]))
    assert sorted(tmp_path.iterdir()) == [path for path, _ in work.sources]


def test_the_memory_of_a_merge_does_not_grow_with_the_history_of_a_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(merge, "_VALUE_BYTES", 4 << 20)
    monkeypatch.setattr(merge_order, "_INDEX_ROWS", 1 << 16)
    owner, peaks = LayerOwner(new_shard(), TimelineId.generate(), 1), []
    for count in (1 << 17, 1 << 20):  # records
        sources = []
        values = np.frombuffer(random.Random(1).randbytes(count // 2 * RECORD_BYTES), np.uint8)
        for begin in (0, count // 2):
            lsn = np.arange(begin + 1, begin + count // 2 + 1, dtype=np.uint64) * np.uint64(8)
            key_hi, key_lo = (np.full(len(lsn), half, np.uint64) for half in split_key(HOT_PAGE))
            place = np.arange(len(lsn), dtype=np.uint64) * np.uint64(RECORD_BYTES)
            kind, length = np.full(len(lsn), WAL, np.uint8), np.full(len(lsn), RECORD_BYTES, np.uint32)
            rows = Rows(key_hi, key_lo, lsn, kind, place, length)
            name = LayerName.level0(Lsn(int(lsn[0])), Lsn(int(lsn[-1]) + 8))
            sources.append(write_layer(tmp_path, owner, name, rows, values))
        work = merge.Merge(tuple(sources), (KEY_MIN, KEY_MAX), tmp_path, owner, sync=False)
        tracemalloc.start()  # what the system says of a process depends on the system's own memory, too
        (last,) = merge.worth_an_image(merge.all_long_histories(work)).lsn.tolist()
        merge.carry_out(work, batch_of([(HOT_PAGE, last, IMAGE, bytes(8192))]))
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] < peaks[0] + (2 << 20)
