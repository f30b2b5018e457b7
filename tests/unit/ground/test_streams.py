"""Objects that are stored from an iterator."""

import random

import pytest

from neon_services.ground.remote_storage import LocalFsStorage, RemoteStorageError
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


async def test_a_stream_that_fails_leaves_nothing(storage, tmp_path):
    def broken():
        yield from pieces(len(CONTENT))
        raise RemoteStorageError("the source is gone")

    with pytest.raises(RemoteStorageError, match="the source is gone"):
        await storage.put_stream("a/b", broken())
    assert not await storage.list_keys("")
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]
