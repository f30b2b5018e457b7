"""Key creation, rotation and migration on simulated buckets, each killed after every one of its requests in turn."""

import asyncio
import itertools
import random

import pytest

from neon_services.ground.storage import marker
from neon_services.ground.storage.filling import read_filling
from neon_services.ground.storage.root_keys import CACHED_S, KeyUnavailable
from neon_services.mirror.migration import migrate
from neon_services.mirror.site import Site
from simulation.bucket import Bucket, BucketFaults
from simulation.loop import Clock
from simulation.mirror.process import Process

OLD, NEW = "11" * 32, "22" * 32


class World:
    def __init__(self, seed):
        self.clock, self.random, self.processes = Clock(), random.Random(seed), []

    def bucket(self):
        return Bucket(self.clock, self.random, BucketFaults(delay_s=(0.01, 1), partial=0))

    def start(self, work, requests=float("inf")):
        self.processes.append(process := Process(self.clock, self.random, requests))
        return process, process.run(work(process))

    def complete(self, work, requests=float("inf")):
        """Whether the process came to its end."""
        process, task = self.start(work, requests)
        assert self.clock.run(self.clock.now + 10_000, lambda: task.done() or not process.alive)
        return task.done() and (task.result() or True)


def after_every_request(schedule):
    """How many requests the schedule's process makes."""
    for requests in itertools.count():
        world = World(requests)
        with world.clock.as_system_time():
            try:
                if schedule(world, requests):
                    return requests
            finally:
                for process in world.processes:
                    process.end()
    raise AssertionError


def rotation(world, requests):
    bucket, roots, stored = world.bucket(), [OLD], {}

    def opened(process):
        return process.encrypted(bucket, lambda: " ".join(roots))

    async def write(process):
        storage = opened(process)
        for number in itertools.count():
            key, content = f"{number // 2:032x}/{world.random.random()}", world.random.randbytes(20)
            await storage.put(key, content)
            stored[key] = content
            await asyncio.sleep(world.random.uniform(0, 20))

    async def rotate(process):
        for wanted, retire in (([NEW, *roots], False), ([NEW], True)):
            roots[:] = dict.fromkeys(wanted)
            await asyncio.sleep(CACHED_S)
            await opened(process).keyring.rewrap(retire=retire)

    async def read(process):
        storage = opened(process)
        for key, content in list(stored.items()):
            assert await storage.get(key) == content

    writers = [world.start(write), world.start(write), world.start(write, world.random.randint(0, 40))]
    world.clock.run(20)
    ended = world.complete(rotate, requests)
    assert world.complete(read) and world.complete(rotate)
    assert not any(task.done() for _, task in writers)
    for process, _ in writers:
        process.requests_left = -1
    world.clock.run(world.clock.now + 61)  # late writes land
    assert len(stored) > 4 and world.complete(read)
    roots[:] = [OLD]
    with pytest.raises(KeyUnavailable, match="wrong root key"):
        world.complete(read)
    return ended


def test_a_rotation_beside_writers_loses_no_key():
    assert after_every_request(rotation) > 10


def migration(world, requests):
    old, new, acknowledged, unknown = [world.bucket() for _ in range(3)], [world.bucket() for _ in range(3)], {}, set()
    places = [
        (0, "control/log/{}"),
        (0, "control/usage.json"),
        (1, f"tenants/{'a' * 32}/index_part.json-1"),
        (2, "a" * 32 + "/{}"),
    ]
    old[0].store("control/log/first", b"marker")

    def encrypted(process):
        return [process.encrypted(bucket, lambda: NEW, new[0]) for bucket in new]

    async def write(process):
        """As PlainGuard: it looks for the marker as late as it may."""
        looked_at = world.clock.now
        for number in itertools.count():
            part, key = world.random.choice(places)
            name, content = (part, key.format(number % 3)), b"marker %03d" % number
            if "{}" in key and name in acknowledged:
                content = None
            unknown.add(name)
            client = process.client(old[part])
            await (client.put(name[1], content) if content else client.delete([name[1]]))
            if world.clock.now >= looked_at + marker.LOOK_LASTS_S:
                if marker.KEY in old[part].objects:
                    return
                looked_at = world.clock.now if marker.KEY not in old[0].objects else looked_at
            unknown.discard(name)
            acknowledged.pop(name) if content is None else acknowledged.update({name: content})

    async def run(process):
        await migrate(Site(*map(process.client, old), "old"), Site(*encrypted(process), "new"))

    async def check(process):
        storages = encrypted(process)
        assert (await read_filling(storages[0])).complete
        for (part, key), content in acknowledged.items():
            assert (part, key) in unknown or await storages[part].get(key) == content

    world.start(write)
    ended = world.complete(run, requests)
    world.clock.run(world.clock.now + 61)  # an operator takes a minute to run it again
    assert world.complete(run) and acknowledged and world.complete(check)
    assert not any(b"marker" in content for bucket in new for content in bucket.objects.values())
    return ended


def test_a_migration_beside_a_writer_loses_no_acknowledged_write():
    assert after_every_request(migration) > 50
