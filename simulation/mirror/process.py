"""A process that dies after a chosen number of requests to buckets."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

from neon_services.ground.storage.encrypted import EncryptedStorage
from neon_services.ground.storage.keyring import Keyring
from neon_services.ground.storage.root_keys import RootKeys
from simulation.bucket import Bucket, BucketClient
from simulation.loop import Clock, SimulatedLoop


class Process:
    """A process that dies after a number of requests. Requests in flight at its death may land much later."""

    def __init__(self, clock: Clock, rng: random.Random, requests: float = float("inf")) -> None:
        self.requests_left = requests
        self.loop = SimulatedLoop(clock, rng, lambda: self.alive)  # type: ignore[abstract]

    @property
    def alive(self) -> bool:
        return self.requests_left >= 0

    def client(self, bucket: Bucket) -> BucketClient:
        return _CountedClient(bucket, self)

    def encrypted(self, bucket: Bucket, roots: Callable[[], str], keys: Bucket | None = None) -> EncryptedStorage:
        return EncryptedStorage(self.client(bucket), Keyring(self.client(keys or bucket), RootKeys("the simulation", roots)))

    def run(self, work: Coroutine[Any, Any, Any]) -> "asyncio.Task[Any]":
        return self.loop.create_task(work)

    def end(self) -> None:
        self.requests_left = -1
        self.loop.abandon()


class _CountedClient(BucketClient):
    def __init__(self, bucket: Bucket, process: Process) -> None:
        super().__init__(bucket, process.loop, alive=lambda: process.alive)
        self._process = process

    async def _request(self, what: str, effect: Callable[[], Any], *, write: bool = False) -> Any:
        self._process.requests_left -= 1
        return await super()._request(what, effect, write=write)
