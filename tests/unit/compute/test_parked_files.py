"""The presence bits of one run become those of the next, and the list for prewarming."""

import numpy as np
import pytest

from neon_services.compute.datadir import block_map
from neon_services.compute.datadir.block_map import PAGE_ROW, SIZE_ROW, LocalForks, MapIdentity
from neon_services.compute.datadir.hot_pages import list_hot_pages
from neon_services.compute.datadir.parked_files import _resize
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId

IDENTITY = MapIdentity(1, 8, TenantTimelineId(TenantId.generate(), TimelineId.generate()))


def forks(sizes):
    return np.array([(1663, 5, rel, 0, blocks) for rel, blocks in sizes.items()], SIZE_ROW)


def present(cache):
    bits = np.unpackbits(cache.words.view(np.uint8), bitorder="little")
    ranges = zip(cache.sizes["rel"].tolist(), cache.starts[:-1], cache.starts[1:], strict=True)
    return {rel: set(np.flatnonzero(bits[64 * start : 64 * end]).tolist()) for rel, start, end in ranges}


@pytest.mark.parametrize("seed", range(20))
def test_a_block_is_adopted_exactly_if_the_last_run_had_it_and_it_still_exists(seed):
    random = np.random.default_rng(seed)

    def some_sizes():
        return {int(rel): int(random.choice([0, 1, 63, 64, 65, 128, 200])) for rel in random.permutation(12)[:8] + 1}

    first, files, second = some_sizes(), some_sizes(), some_sizes()
    fetched = {rel: {block for block in range(size) if random.random() < 0.5} for rel, size in first.items()}
    pages = np.zeros(sum(map(len, fetched.values())), PAGE_ROW)
    pages["spc"], pages["db"] = 1663, 5
    pages["rel"], pages["block"] = (
        np.array([(rel, block) for rel, blocks in fetched.items() for block in blocks]).reshape(-1, 2).T
    )
    parked = block_map.read_presence(block_map.build_map(IDENTITY, forks(first), pages), forks(files))
    had = {rel: {b for b in range(size) if b >= first.get(rel, 0) or b in fetched[rel]} for rel, size in files.items()}
    assert present(parked) == had

    adopted = block_map.read_presence(block_map.build_map(IDENTITY, forks(second), pages[:0], parked), forks(second))
    assert present(adopted) == {rel: {b for b in had.get(rel, ()) if b < size} for rel, size in second.items()}


def test_a_new_map_counts_the_adopted_blocks_as_cached(tmp_path):
    parked = block_map.LocalForks(forks({1: 70, 2: 3}), np.array([2**64 - 1, 0b101, 0b111], "<u8"))
    content = block_map.build_map(IDENTITY, forks({1: 65, 3: 10}), np.zeros(0, PAGE_ROW), parked)
    block_map.write_map(tmp_path / "map", content)
    assert block_map.read_cache_state(tmp_path / "map").cached_bytes == 65 * block_map.BLOCK_SIZE


@pytest.mark.parametrize(
    ("blocks", "sizes"),
    [(-1, {}), (0, {"1": 0}), (5, {"1": 5}), (131072, {"1": 131072}), (262145, {"1": 131072, "1.1": 131072, "1.2": 1})],
)
def test_a_fork_of_two_segments_gets_another_size(tmp_path, blocks, sizes):
    _resize(f"{tmp_path}/1", 0, 131080)
    _resize(f"{tmp_path}/1", 131080, blocks)
    assert {path.name: path.stat().st_size // 8192 for path in tmp_path.iterdir()} == sizes


def test_the_fullest_chunks_are_listed_as_runs_within_the_size():
    full, half, few = 2**64 - 1, 2**32 - 1, 1
    words = [full] * 20 + [few, 0] + [half] * 4 + [full] * 4
    cache = LocalForks(forks({7: 13 * 128, 8: 2 * 128}), np.array(words, np.uint64))

    def runs(size):
        return np.frombuffer(list_hot_pages(cache, size), "<u4").reshape(-1, 5)[:, 2:].tolist()

    assert runs("1GB") == [[7, 0, 1280], [7, 1408, 256], [8, 0, 256]]
    for twelve_megabytes in ("12MB", "12288kB", "12582912B", "1536"):
        assert runs(twelve_megabytes) == [[7, 0, 1280], [8, 0, 256]]
    assert list_hot_pages(cache, "4MB") is None
