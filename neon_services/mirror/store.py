"""The mirror's bucket.

Invariants: no object is ever overwritten. A point is written after all that it names, and only if its number is free, so the
points form one chain even when a write lands late or two mirrors run. A blob's name begins with the number of the point that
was the newest when it was written.
"""

import asyncio
import hashlib
import logging
import math
import os
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from neon_services.ground.errors import ConfigError, CorruptionError, NeonError
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.ground.storage.encrypted import EncryptedStorage
from neon_services.mirror.formats import VERSION, Base, Blob, Manifest, Point, Records, decode, encode

log = logging.getLogger(__name__)

T = TypeVar("T")

POINTS = "control/points/"
OF_CLUSTER = "control/blobs/"
TENANTS = "tenants/"
_INLINE_BYTES = 1 << 18
_AT_ONCE = 4


class Superseded(NeonError):
    """The newest point is not the one that this process has written last."""


def directory_of(tenant: str) -> str:
    """Return the key prefix of a tenant's blobs. Encryption takes the owner of an object from this form of its key."""
    return f"{TENANTS}{tenant}/"


def number_of(key: str) -> int | None:
    """Return the number in the key of a point or a blob, or None for an object that is not the mirror's."""
    digits = key.rpartition("/")[2].partition("-")[0]
    return int(digits) if len(digits) == 12 and digits.isdecimal() else None


def point_key(number: int) -> str:
    return f"{POINTS}{number:012d}"


async def for_each(items: Iterable[T], work: Callable[[T], Awaitable[None]], at_once: int = _AT_ONCE) -> None:
    """Run ``work`` for the items, several at a time. Raise the first error when the calls in progress have ended."""
    waiting, errors = iter(items), list[Exception]()

    async def worker() -> None:
        try:
            for item in waiting:
                await work(item)
                if errors:
                    return
        except Exception as error:
            errors.append(error)

    await asyncio.gather(*(worker() for _ in range(at_once)))
    if errors:
        raise errors[0]


async def _digest(content: bytes) -> str:
    digest = hashlib.sha256(content) if len(content) < _INLINE_BYTES else await asyncio.to_thread(hashlib.sha256, content)
    return digest.hexdigest()[:32]


class Pack:
    """Blobs that are written as one object, because stores charge for each request."""

    def __init__(self, key: str) -> None:
        self.key, self.parts = key, list[bytes]()

    async def add(self, content: bytes) -> Blob:
        blob = Blob(self.key, len(content), await _digest(content), sum(map(len, self.parts)))
        self.parts.append(content)
        return blob


class Store:
    """Reads and writes the mirror's points and blobs.

    The methods raise RemoteStorageError, and those that read also CorruptionError.
    """

    def __init__(self, storage: RemoteStorage) -> None:
        self.storage = storage
        self.number = 0  #: the number of the newest restore point that this process knows
        self.written_bytes = 0

    def pack(self, directory: str) -> Pack:
        return Pack(f"{directory}{self.number:012d}-{os.urandom(8).hex()}")

    async def write(self, pack: Pack) -> None:
        content = b"".join(pack.parts)
        await self.storage.put(pack.key, content)
        self.written_bytes += len(content)

    async def put(self, directory: str, content: bytes) -> Blob:
        pack = self.pack(directory)
        blob = await pack.add(content)
        await self.write(pack)
        return blob

    async def keep(self, directory: str, content: bytes, known: Blob | None) -> Blob:
        """The known blob if it has this content, or else a new one."""
        return known if known is not None and known.digest == await _digest(content) else await self.put(directory, content)

    async def get(self, blob: Blob) -> bytes:
        try:
            content = await self.storage.get(blob.key, blob.offset, blob.offset + blob.size)
        except ObjectNotFound:
            raise CorruptionError(f"the mirror's object {blob.key} is missing") from None
        if await _digest(content) != blob.digest:
            raise CorruptionError(f"the mirror's object {blob.key} is corrupt")
        return content

    async def load(self, blob: Blob, kind: type[T]) -> T:
        return decode(blob.key, await self.get(blob), kind)

    async def numbers(self) -> list[int]:
        """Return the numbers of all restore points, in order."""
        return [number for key in await self.storage.list_keys(POINTS) if (number := number_of(key)) is not None]

    async def point(self, number: int) -> Point:
        try:
            point = decode(point_key(number), await self.storage.get(point_key(number)), Point)
        except ObjectNotFound:
            raise CorruptionError(f"restore point {number} is missing: it may have just expired") from None
        if point.version > VERSION:
            raise ConfigError(f"restore point {number} has format {point.version}: use the release that wrote it")
        return point

    async def last_point(self, numbers: list[int], fits: Callable[[Point], bool]) -> Point | None:
        """Return the last point for which ``fits`` holds, skipping corrupt points. The points that fit must come first."""
        found = None
        while numbers:
            middle = len(numbers) // 2
            try:
                point = await self.point(numbers[middle])
            except CorruptionError as error:
                log.warning("%s; using other restore points", error)
                numbers = numbers[:middle] + numbers[middle + 1 :]
                continue
            found, numbers = (point, numbers[middle + 1 :]) if fits(point) else (found, numbers[:middle])
        return found

    async def point_at(self, numbers: list[int], at: float = math.inf) -> Point | None:
        """Return the newest point that is not later than ``at``, or None."""
        return await self.last_point(numbers, lambda point: point.at <= at)

    async def check_present(self, point: Point) -> None:
        """Raise Superseded if the mirror was emptied. Its keys are then stored again first."""
        try:
            await self.storage.get(point_key(point.number), 0, 1)
        except (ObjectNotFound, CorruptionError):
            if isinstance(self.storage, EncryptedStorage):
                await self.storage.keyring.repair(self.storage.keyring.knows())
            raise Superseded(f"restore point {point.number} has vanished from the mirror, or is corrupt") from None

    async def add_point(self, point: Point) -> None:
        """Write a restore point. After an error, the caller must retry with the same point. Raises Superseded."""
        key, content = point_key(point.number), encode(point)
        if not await self.storage.put_new(key, content) and await self.storage.get(key) != content:
            raise Superseded(f"another process has written restore point {point.number}: only one mirror may use a prefix")
        self.number = point.number

    async def blobs_of_manifest(self, blob: Blob) -> list[Blob]:
        found = [blob]
        for timeline in (await self.load(blob, Manifest)).timelines.values():
            base = await self.load(timeline.base, Base)
            found += [timeline.base, *timeline.wal.values(), *base.pages.values(), *base.segments.values()]
        return found

    async def blobs_of_cluster(self, point: Point) -> list[Blob]:
        records = await self.load(point.records, Records)
        return [point.state, point.notes, point.records, *records.files.values(), *records.audit.values()]
