"""What every object storage offers. Keys are ``/``-separated paths relative to the prefix.

Invariants: an object is visible under its key either whole or not at all. What is stored by ``put_once`` never changes.
Whatever goes wrong in a library beneath is a RemoteStorageError to the caller.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from neon_services.ground.errors import NeonError


class ObjectNotFound(NeonError):
    """No object exists under the requested key."""


class RemoteStorageError(NeonError):
    """The object store answered with an error or not at all; the operation may be tried again."""


class ObjectDiffers(NeonError):
    """A different object exists under the key, and must not be replaced."""


@dataclass(frozen=True, slots=True, order=True)
class StoredObject:
    """One object's entry in a listing."""

    key: str
    size: int
    modified_s: float  #: when it was stored last, in seconds since 1970 by the store's clock


class RemoteStorage(ABC):
    """Asynchronous access to objects. Every call may raise RemoteStorageError."""

    may_ignore_conditions = False  #: whether ``put_new`` relies on a server, whose configuration can change at any time

    @abstractmethod
    async def put(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        """Store an object; replaces an existing one atomically. A directory keeps no metadata."""

    @abstractmethod
    async def put_new(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> bool:
        """Store an object unless one exists under its key, and return whether it was stored."""

    async def put_once(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        """Store an object that nobody may ever change. Raises ObjectDiffers when there is another one.

        The same bytes again are fine, and an object that breaks off is completed.
        """
        try:
            found = await self.get(key)  # first of all, for there are stores that overlook the condition of put_new
        except ObjectNotFound:
            if await self.put_new(key, content, metadata=metadata):
                return
            found = await self.get(key)  # another writer was faster
        if not content.startswith(found):
            raise ObjectDiffers(
                f"object {key} holds {len(found)} other bytes than the {len(content)} to be stored there, and is not "
                "overwritten. Two histories conflict (split brain): find out which of them is right, and move the other "
                "object away"
            )
        if found != content:
            await self.put(key, content, metadata=metadata)

    @abstractmethod
    async def put_file(self, key: str, path: Path) -> None:
        """Store the content of a local file."""

    async def put_stream(self, key: str, chunks: Iterator[bytes], size_hint: int = 0) -> None:
        """Store what a blocking iterator yields; if that raises, nothing is stored.

        The object may have 8 GB, or twice ``size_hint``; Scaleway takes at most 250 GiB, or a fifth of a larger hint.
        This default holds it in memory.
        """
        await self.put(key, await asyncio.to_thread(b"".join, chunks))

    @abstractmethod
    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        """The bytes ``[start, end)`` of an object, fewer when it ends before. Raises ObjectNotFound."""

    @abstractmethod
    async def get_file(self, key: str, path: Path) -> None:
        """Download an object into a local file, synced to disk. Raises ObjectNotFound."""

    @abstractmethod
    async def list_objects(self, prefix: str) -> list[StoredObject]:
        """Return all objects whose keys start with the prefix, ordered by key."""

    async def list_keys(self, prefix: str) -> list[str]:
        """Return the keys of the objects that ``list_objects`` lists."""
        return [found.key for found in await self.list_objects(prefix)]

    async def list_keys_after(self, prefix: str, after: str) -> list[str]:
        """Return the keys with the prefix that sort after ``after``.

        A versioned bucket then need not scan the delete markers before that key.
        """
        return [key for key in await self.list_keys(prefix) if key > after]

    @abstractmethod
    async def list_directories(self, prefix: str) -> list[str]:
        """The distinct next path components below ``prefix`` (which ends in ``/`` or is empty), sorted."""

    @abstractmethod
    async def delete(self, keys: list[str]) -> None:
        """Delete objects; absent ones are no error."""

    async def destroy_key(self, tenant: str) -> None:
        """Make all objects of a tenant unreadable, also their copies, if they are encrypted."""
        return

    async def abort_abandoned_uploads(self, older_than_s: float) -> int:
        """Abort multipart uploads older than the given age, whose parts are billed but not listed, and return their number."""
        return 0

    @abstractmethod
    async def check_cluster(self) -> None:
        """Raise ClusterTakenOver when another cluster has taken this storage over."""

    @abstractmethod
    async def close(self) -> None:
        """Release threads and connections."""

    @property
    def busy(self) -> bool:
        """Whether a call runs on although nobody may wait for it any more; it cannot be interrupted."""
        return False
