"""The bucket: objects in memory, behind requests that fail, hang, and land when nobody reckons with them any more.

The model: a request that ended with an error has either taken effect by then or never will, unless ``BucketFaults.late`` says
otherwise. The requests of a process that died may take effect long afterwards. Lists and reads see every object whole, and
all that has landed. What must be true of the objects is for those to say who derive from ``Bucket``.
"""

import contextlib
import random
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from neon_services.ground.disk import REAL_DISK, Disk, read_file
from neon_services.ground.durable import replace_durably
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage, RemoteStorageError, StoredObject
from simulation.loop import EPOCH_S, Clock, SimulatedLoop


@dataclass(slots=True)
class BucketFaults:
    """The bucket's fault rates and delays."""

    failure: float = 0.0  #: of a request
    hang: float = 0.0  #: a request takes up to a minute
    delay_s: tuple[float, float] = (0.01, 0.1)
    down: bool = False  #: nothing works
    late: float = 0.0  #: share of the failed writes that take effect after their error was reported
    partial: float = 0.2  #: share of the deletions that may leave something, and say so


class Bucket:
    """The objects."""

    def __init__(self, clock: Clock, rng: random.Random, faults: BucketFaults) -> None:
        self.clock = clock
        self.random = rng
        self.faults = faults
        self.objects: dict[str, bytes] = {}
        self._stored_s: dict[str, float] = {}
        self.failures = self.late = self.deletions = 0
        self.refusals = 0  #: objects that were to be new, and were not

    def store(self, key: str, content: bytes) -> None:
        """Store an object whose request has taken effect."""
        self.objects[key], self._stored_s[key] = content, self.clock.now

    def remove(self, keys: list[str]) -> None:
        """Objects are deleted."""
        for key in keys:
            self.deletions += self.objects.pop(key, None) is not None

    def listed(self, prefix: str) -> list[StoredObject]:
        """Return the listing of a prefix."""
        keys = sorted(key for key in self.objects if key.startswith(prefix))
        return [StoredObject(key, len(self.objects[key]), EPOCH_S + self._stored_s[key]) for key in keys]

    def delay(self) -> float:
        """Draw how many seconds a request takes to take effect."""
        low, high = self.faults.delay_s
        if self.random.random() < self.faults.hang:
            return self.random.uniform(1, 60)
        return self.random.uniform(low, high)


class BucketClient(RemoteStorage):
    """The bucket as one process reaches it."""

    def __init__(
        self,
        bucket: Bucket,
        loop: SimulatedLoop,
        disk: Disk = REAL_DISK,
        alive: Callable[[], bool] = lambda: True,
        may_be_late: Callable[[], bool] = lambda: True,
    ) -> None:
        self._bucket = bucket
        self._loop = loop
        self._disk = disk
        self._alive = alive
        self._may_be_late = may_be_late  # whether requests of the dead process may still land

    async def _request(self, what: str, effect: Callable[[], Any], *, write: bool = False) -> Any:
        """Carry out a request. Raises RemoteStorageError."""
        bucket = self._bucket
        answer = self._loop.create_future()
        bucket.clock.after(bucket.delay(), self._land, what, effect, write, answer)
        return await answer

    def _land(self, what: str, effect: Callable[[], Any], write: bool, answer: Any) -> None:
        bucket, faults = self._bucket, self._bucket.faults
        if not self._alive():
            if write and bucket.random.random() < 0.5:
                bucket.clock.after(bucket.random.choice((0, 1, 60)) * bucket.random.random(), self._land_late, effect)
            return
        failed = faults.down or bucket.random.random() < faults.failure
        result: Any = None
        error: Exception | None = None
        if not failed or (write and bucket.random.random() < 0.5):  # an error may hide that it worked
            try:
                result = effect()
            except ObjectNotFound as missing:
                error = missing
        elif write and faults.late and bucket.random.random() < faults.late:
            bucket.clock.after(bucket.random.uniform(0, 60), self._land_late, effect)
        if failed:
            bucket.failures += 1
            error = RemoteStorageError(f"{what}: the bucket does not answer")
        bucket.clock.after(bucket.random.uniform(*faults.delay_s) / 2, self._answer, answer, result, error)

    def _land_late(self, effect: Callable[[], Any]) -> None:
        if self._may_be_late():
            self._bucket.late += 1
            with contextlib.suppress(ObjectNotFound):
                effect()

    def _answer(self, answer: Any, result: Any, error: Exception | None) -> None:
        if self._alive() and not answer.done():
            if error is None:
                answer.set_result(result)
            else:
                answer.set_exception(error)

    # -- what services ask

    async def put(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        await self._request(key, lambda: self._bucket.store(key, content), write=True)

    async def put_new(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> bool:
        def store() -> bool:
            if key in self._bucket.objects:
                self._bucket.refusals += 1
                return False
            self._bucket.store(key, content)
            return True

        return await self._request(key, store, write=True)

    async def put_file(self, key: str, path: Path) -> None:
        await self.put(key, await self._loop.run_in_executor(None, read_file, self._disk, path, 1 << 30))

    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        def load() -> bytes:
            if key not in self._bucket.objects:
                raise ObjectNotFound(f"object {key} does not exist")
            return self._bucket.objects[key][start:end]

        return await self._request(key, load)

    async def get_file(self, key: str, path: Path) -> None:
        content = await self.get(key)
        await self._loop.run_in_executor(
            None, lambda: replace_durably(path, content, staged_suffix=".temp_download", disk=self._disk)
        )

    async def list_objects(self, prefix: str) -> list[StoredObject]:
        return await self._request(prefix, lambda: self._bucket.listed(prefix))

    async def list_directories(self, prefix: str) -> list[str]:
        def scan() -> list[str]:
            below = (key.removeprefix(prefix) for key in self._bucket.objects if key.startswith(prefix))
            return sorted({rest.split("/")[0] for rest in below if "/" in rest})

        return await self._request(prefix, scan)

    async def delete(self, keys: list[str]) -> None:
        rng, faults = self._bucket.random, self._bucket.faults
        gone = keys if rng.random() < 1 - faults.partial else rng.sample(keys, rng.randint(0, len(keys)))

        def remove() -> None:
            self._bucket.remove(gone)
            if len(gone) < len(keys):
                raise ObjectNotFound("only a part was deleted")

        try:
            await self._request("delete", remove, write=True)
        except ObjectNotFound as error:
            raise RemoteStorageError(str(error)) from None

    async def check_cluster(self) -> None:
        """Do nothing, because the simulated cluster is never recovered on other hosts."""

    async def close(self) -> None:
        """Do nothing, because this client holds no connections."""
