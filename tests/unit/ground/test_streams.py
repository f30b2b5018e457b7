"""Objects that are stored from an iterator."""

import random

import pytest

from neon_services.ground.remote_storage import LocalFsStorage, RemoteStorageError
from neon_services.ground.storage import s3
from tests.harness.s3_store import slow_bucket

CONTENT = random.Random(1).randbytes(9 << 20)


@pytest.fixture(params=["directory", "s3"])
async def storage(request, tmp_path):
    if request.param == "directory":
        yield LocalFsStorage(tmp_path)
        return
    async with slow_bucket(0) as (store, bucket):
        yield bucket
        assert not store.uploads


def pieces(size):
    for start in range(0, size, 700_001):
        yield b""
        yield CONTENT[start : min(size, start + 700_001)]


@pytest.mark.parametrize("size", [0, 1, len(CONTENT)])
async def test_a_stream_is_stored_whole(storage, size):
    await storage.put_stream("a/b", pieces(size))
    assert await storage.get("a/b") == CONTENT[:size]


async def test_a_thousand_equal_parts_would_hold_twice_the_expected_size():
    """Scaleway takes no more parts, and R2 takes only parts of one size."""
    async with slow_bucket(0) as (store, bucket):
        await bucket.put_stream("a/b", iter([CONTENT] * 3), size_hint=5 << 30)
        first, second, *_ = store.part_sizes
        assert first == second and 1000 * first >= 10 << 30


@pytest.mark.parametrize(("expected_gib", "memory_mib"), [(0, 40), (50, 520), (125, 768), (1250, 768), (5000, 3073)])
def test_large_parts_are_sent_with_bounded_memory(expected_gib, memory_mib):
    part_bytes, at_once = s3.plan_parts(expected_gib << 30)
    assert (at_once + 1) * part_bytes <= memory_mib << 20 and at_once > 1
    assert 1000 * part_bytes >= min(2 * expected_gib, 250) << 30 and 10_000 * part_bytes >= 2 * expected_gib << 30


async def test_a_stream_that_fails_leaves_nothing(storage, tmp_path):
    def broken():
        yield from pieces(len(CONTENT))
        raise RemoteStorageError("the source is gone")

    with pytest.raises(RemoteStorageError, match="the source is gone"):
        await storage.put_stream("a/b", broken())
    assert not await storage.list_keys("")
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]
