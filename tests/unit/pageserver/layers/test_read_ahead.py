"""What scans and random reads of an object ask the bucket for."""

import asyncio
import random

from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.pageserver.layers.read_ahead import REQUESTS_MAX, Chunks, ReadAhead

CHUNK = 1000
CONTENT = random.Random(0).randbytes(100 * CHUNK + 123)


class Object:
    def __init__(self, chunks=None):
        self.requests, self.missed, self.error, self.answers = [], 0, None, asyncio.Event()
        self.ahead = ReadAhead(chunks or Chunks(), self.get, len(CONTENT), CHUNK)
        self.answers.set()

    async def get(self, start, end):
        self.requests.append((start, end))
        await self.answers.wait()
        if self.error:
            raise self.error
        return CONTENT[start:end]

    async def read(self, start, size):
        found = await self.ahead.read(start, min(start + size, len(CONTENT)))
        assert found in (None, CONTENT[start : start + size])
        self.missed += found is None


async def test_two_scans_miss_only_at_first_and_fetch_nothing_twice():
    one = Object()
    for start in range(0, 40 * CHUNK, 130):
        await one.read(start, 150)  # the block at the end of one read is also in the next
        if start + 61 * CHUNK < len(CONTENT):
            await one.read(start + 61 * CHUNK, 130)
    assert one.missed == 6
    assert len(one.requests) == len(set(one.requests)) <= 85 and max(one.requests)[1] == len(CONTENT)


async def test_random_reads_cause_hardly_any_request():
    one, rng = Object(), random.Random(1)
    for _ in range(1000):
        await one.read(rng.randrange(len(CONTENT)), 10)
    await asyncio.sleep(0)
    assert len(one.requests) <= 2


async def test_all_scans_together_leave_room_for_other_requests():
    chunks = Chunks()
    objects = [Object(chunks) for _ in range(5)]
    for one in objects:
        one.answers.clear()
        for start in range(0, 3 * CHUNK, CHUNK):
            await one.read(start, CHUNK)
    await asyncio.sleep(0)
    assert sum(len(one.requests) for one in objects) == REQUESTS_MAX
    for one in objects:
        one.answers.set()
    await asyncio.gather(*chunks.running)


async def test_a_failed_or_forgotten_chunk_is_a_miss():
    one = Object()
    one.error = RemoteStorageError("away")
    for start in range(0, 5000, 100):
        await one.read(start, 100)
    assert one.missed == 50 and one.requests
    one.error = None
    for start in range(5000, 20_000, 100):
        await one.read(start, 100)
    assert await one.ahead.read(20_000, 20_100) is not None
    one.ahead.forget()
    assert await one.ahead.read(20_100, 20_200) is None
