"""Layer files: what was written is read; damage is found and named."""

import random
import threading
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from neon_services.ground.errors import CorruptionError
from neon_services.pageserver.layers.delta import write_level0
from neon_services.pageserver.layers.image import ImageLayerWriter
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.names import LayerName, parse_layer_name
from neon_services.pageserver.layers.values import IMAGE, IS_BASE, KEY_MAX, WAL, ValueBatch
from tests.unit.pageserver.layers.support import OWNER, THREADS, open_layer, random_layer, small_files


@pytest.mark.long
@pytest.mark.parametrize(("seed", "rows", "keys"), [(1, 40, 5), (2, 12_000, 900), (3, 9000, 1), (4, 70_000, 20_000)])
async def test_delta_layer_answers_as_the_memory_it_was_made_from(tmp_path: Path, monkeypatch, seed: int, rows: int, keys: int):
    rng = random.Random(seed)
    layer, _ = random_layer(rng, rows, keys)
    name, size = write_level0(layer, tmp_path, replace(OWNER, generation=7), sync=False)
    path = tmp_path / name.local(7)
    assert path.stat().st_size == size and [p.name for p in tmp_path.iterdir()] == [path.name]
    file = open_layer(path, name)
    assert file.rows == rows
    top = layer.end_lsn or 0
    for count in (1, 64, 3000):
        hi = np.array([rng.randrange(3) for _ in range(count)], np.uint64)
        lo = np.array([rng.randrange(keys + 1) for _ in range(count)], np.uint64)
        floor = np.array([rng.randrange(100, top) for _ in range(count)], np.uint64)
        ceiling = floor + np.array([rng.randrange(top) for _ in range(count)], np.uint64)
        with monkeypatch.context() as patch:
            patch.setattr("neon_services.pageserver.layers.reader._NEWEST_BLOCKS", rows)
            expected, found = layer.find(hi, lo, floor, ceiling), await file.find(hi, lo, floor, ceiling, THREADS)
        for column in ("owner", "lsn", "kind", "length"):
            assert np.array_equal(getattr(expected, column), getattr(found, column)), column
        # Normally a long history may lack rows, but only in front of a base.
        short = await file.find(hi, lo, floor, ceiling, THREADS)
        ends, short_ends = (hits.owner.searchsorted(np.arange(count + 1)) for hits in (found, short))
        for key in range(count):
            whole, part = slice(*ends[key : key + 2]), slice(*short_ends[key : key + 2])
            lacking = (whole.stop - whole.start) - (part.stop - part.start)
            assert np.array_equal(found.position[whole][lacking:], short.position[part])
            assert not lacking or IS_BASE[short.kind[part]].any()
        values = await file.fetch(found.position, found.length, THREADS)
        assert values == await layer.fetch(expected.position, expected.length)
    begin, end = (1, keys // 3), (2, keys // 2)
    assert set(zip(*layer.scan(begin, end, 150, top), strict=True)) == set(
        zip(*await file.keys(begin, end, 150, top, THREADS), strict=True)
    )


async def test_listing_the_keys_of_a_large_layer_leaves_the_event_loop_free(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("neon_services.pageserver.layers.format.INDEX_BLOCK_ROWS", 16)
    layer, _ = random_layer(random.Random(7), 1600, 1)
    name, _ = write_level0(layer, tmp_path, OWNER, sync=False)
    file, everything = open_layer(tmp_path / name.local(1), name), ((0, 0), (9, 0), 0, layer.end_lsn, THREADS)
    threads, columns = set(), file._columns
    monkeypatch.setattr(file, "_columns", lambda *block: threads.add(threading.current_thread()) or columns(*block))
    assert len((await file.keys(*everything))[0]) == 3
    assert threads and threading.current_thread() not in threads


async def test_the_newest_version_of_a_page_with_very_many_records(tmp_path: Path):
    rng, rows = random.Random(6), 60_000
    for bases in ([], [0], [0, 30_000], [0, rows - 5], [rows - 30_000, rows - 1]):
        kind = np.full(rows, WAL, np.uint8)
        kind[bases] = IMAGE
        at = np.arange(rows, dtype=np.uint64)
        layer = InMemoryLayer(10)
        layer.append(ValueBatch(at // rows, at // rows, 10 + at // 2, kind, at, np.ones(rows, np.uint32), rng.randbytes(rows)))
        layer.freeze(10 + rows)
        name, _ = write_level0(layer, tmp_path, OWNER, sync=False)
        file = open_layer(tmp_path / name.local(1), name)
        keys, floor = np.array([0, 5], np.uint64), np.full(2, 10, np.uint64)
        for ceiling in (11, 5000, 15_000, 10 + rows):
            found = [await file.find(keys * 0, keys, floor, np.full(2, ceiling, np.uint64), THREADS)]
            found.append(layer.find(keys * 0, keys, floor, np.full(2, ceiling, np.uint64)))
            (ours, complete), (expected, expected_complete) = (hits.since_last_base() for hits in found)
            assert np.array_equal(complete, expected_complete) and np.array_equal(ours.lsn, expected.lsn)
            values = await file.fetch(ours.position, ours.length, THREADS)
            assert values == await layer.fetch(expected.position, expected.length)


async def test_shared_bytes_are_written_once(tmp_path: Path):
    record = random.Random(5).randbytes(100_000)
    n = 50
    batch = ValueBatch(
        np.zeros(n, np.uint64), np.arange(n, dtype=np.uint64), np.full(n, 10, np.uint64), np.full(n, 2, np.uint8),
        np.zeros(n, np.uint64), np.full(n, len(record), np.uint32), record,
    )  # fmt: skip
    layer = InMemoryLayer(10)
    layer.append(batch)
    layer.freeze(11)
    name, size = write_level0(layer, tmp_path, OWNER)
    assert size < 110_000
    file = open_layer(tmp_path / name.local(1), name)
    keys = np.arange(n, dtype=np.uint64)
    hits = await file.find(np.zeros(n, np.uint64), keys, np.zeros(n, np.uint64), np.full(n, 99, np.uint64), THREADS)
    assert await file.fetch(hits.position, hits.length, THREADS) == [record] * n


def test_a_page_has_its_own_block_and_leaves_no_empty_one(tmp_path: Path):
    name, values = LayerName.image(0, KEY_MAX, 500), [b"abc", bytes(8192), b"", bytes(8192), b"de", b"", bytes(8192)]
    writer = ImageLayerWriter(tmp_path, name, OWNER, sync=False)
    writer.add(np.zeros(7, np.uint64), np.arange(7, dtype=np.uint64), values)
    writer.finish()
    assert open_layer(tmp_path / name.local(1), name).data_sizes.tolist() == [3, 8192, 8192, 2, 8192]


@pytest.mark.long
async def test_every_flipped_bit_is_found_and_the_file_named(tmp_path: Path):
    for name, path in small_files(tmp_path):
        good = path.read_bytes()
        await open_layer(path, name).verify(THREADS)
        for at in range(0, len(good), 1 if len(good) < 3000 else 7):
            bad = bytearray(good)
            bad[at] ^= 1 << at % 8
            path.write_bytes(bad)
            with pytest.raises(CorruptionError, match=str(name)):
                await open_layer(path, name).verify(THREADS)
        path.write_bytes(good)
        await open_layer(path, name).verify(THREADS)


def test_every_prefix_is_refused(tmp_path: Path):
    for name, path in small_files(tmp_path):
        good = path.read_bytes()
        for size in range(0, len(good), 1 if len(good) < 3000 else 7):
            path.write_bytes(good[:size])
            with pytest.raises(CorruptionError, match=str(name)):
                open_layer(path, name)


def test_a_file_under_another_name_is_refused(tmp_path: Path):
    (name, path), _ = small_files(tmp_path)
    other = LayerName.level0(name.lsn_start, name.lsn_end + 1)
    path.rename(tmp_path / other.local(1))
    with pytest.raises(CorruptionError, match="the header is that of layer"):
        open_layer(tmp_path / other.local(1), other)


def test_names_are_neons():
    text = "000000000000000000000000000000000000-FFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFF__0000000001696070-00000000016960E9"
    name, generation = parse_layer_name(text + "-v1-0000000a")
    assert (str(name), name.is_l0, generation) == (text, True, 10)
    assert parse_layer_name(name.remote(3)) == (name, 3)
    assert parse_layer_name(text) == (name, None)
    image, _ = parse_layer_name(
        "000000067F00000001000004DF0000000006-000000067F00000001000004E10000000000__00000000014FED58-00000001"
    )
    assert image.is_image and image.lsn_start == 0x14FED58
    assert str(image) == "000000067F00000001000004DF0000000006-000000067F00000001000004E10000000000__00000000014FED58"
    for bad in ("", "x", text[:-1], text.replace("F", "f"), text + "-zz"):
        with pytest.raises(ValueError, match="not a layer file name"):
            parse_layer_name(bad)
