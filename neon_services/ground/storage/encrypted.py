"""Encryption at rest, as a wrapper around a storage. Names and sizes stay visible.

Invariants: a prefix is wholly encrypted or wholly plain. A missing key is an error, never an absent object. A read writes
nothing.
"""

import asyncio
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from neon_services.ground.durable import replace_durably
from neon_services.ground.storage import cipher, filling, marker
from neon_services.ground.storage.cipher import CHUNK_BYTES, STORED_BYTES, NotAuthentic
from neon_services.ground.storage.interface import ObjectNotFound, RemoteStorage, RemoteStorageError, StoredObject
from neon_services.ground.storage.keyring import CLUSTER, DataKey, Keyring

OF_PLAYBOOKS = ("cluster.json", "cluster_epoch")
#: These are read without a key. They hold addresses, counters and fingerprints.
PLAIN_OBJECTS = (*OF_PLAYBOOKS, filling.KEY)
_TENANT = re.compile("(?:tenants/)?([0-9a-f]{32})")
_DATA_DIRECTORY = re.compile("control|tenants|[0-9a-f]{32}")
_INLINE_BYTES = 1 << 18  # less is not worth a thread
_PIECE_BYTES = 1 << 20
_SAMPLES = 8


def owner_of(key: str) -> str:
    """Return the tenant whose data key encrypts an object, or ``CLUSTER``."""
    return found[1] if (found := _TENANT.match(key)) else CLUSTER


def _pieces(content: bytes) -> Iterator[bytes]:
    """Split content into short pieces, so that a thread that encrypts them never holds the interpreter for long."""
    return (content[at : at + _PIECE_BYTES] for at in range(0, len(content), _PIECE_BYTES))


class EncryptedStorage(RemoteStorage):
    """A storage that encrypts its objects. A read also raises NotAuthentic, which is a CorruptionError."""

    def __init__(self, inner: RemoteStorage, keyring: Keyring) -> None:
        self.inner, self.keyring = inner, keyring
        self.may_ignore_conditions = inner.may_ignore_conditions
        self._is_checked = self._is_marked = False
        self._checking = asyncio.Lock()

    async def check_prefix(self) -> None:
        """Raise RemoteStorageError if it has plain objects, which would look corrupt and be replaced."""
        if self._is_checked:
            return
        async with self._checking:
            if self._is_checked:
                return
            self._is_marked = await self._has_marker()
            if not self._is_marked and await self._has_plain_objects():
                raise RemoteStorageError(
                    "this prefix has objects that are not encrypted, and a root key is configured: remove the key from the "
                    "configuration, or migrate the cluster with playbooks/encrypt.yml"
                )
            self._is_checked = True

    async def _has_plain_objects(self) -> bool:
        """Sample the objects, and return whether they are unencrypted.

        The marker cannot decide, because it may have been lost with other objects.
        """
        directories = [name for name in await self.inner.list_directories("") if _DATA_DIRECTORY.fullmatch(name)]
        found = False
        for directory in directories[:_SAMPLES]:
            for key in (await self.inner.list_keys(f"{directory}/"))[:_SAMPLES]:
                try:
                    if await self.inner.get(key, 0, len(cipher.MAGIC)) == cipher.MAGIC:
                        return False
                except ObjectNotFound:
                    continue
                found = True
        return found

    async def _key_for_writing(self, key: str) -> DataKey:
        await self.check_prefix()
        data_key = await self.keyring.for_writing(owner_of(key))
        if not self._is_marked:
            await self.mark()
        return data_key

    async def mark(self) -> None:
        """Ensure that the prefix has the marker that keeps unencrypted writers out."""
        if not await self._has_marker():
            await self.inner.put(marker.KEY, marker.ENCRYPTED)
        self._is_marked = True

    async def _has_marker(self) -> bool:
        try:
            return await self.inner.get(marker.KEY) == marker.ENCRYPTED
        except ObjectNotFound:
            return False

    async def _encrypted(self, key: str, content: bytes) -> bytes:
        if key in PLAIN_OBJECTS:
            return content
        chunks = cipher.encrypt(await self._key_for_writing(key), key, _pieces(content))
        return b"".join(chunks) if len(content) < _INLINE_BYTES else await asyncio.to_thread(b"".join, chunks)

    async def put(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        await self.inner.put(key, await self._encrypted(key, content), metadata=metadata)

    async def put_new(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> bool:
        return await self.inner.put_new(key, await self._encrypted(key, content), metadata=metadata)

    async def put_once(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        try:
            await super().put_once(key, content, metadata=metadata)
        except NotAuthentic:  # truncated or garbage, and not another history
            await self.put(key, content, metadata=metadata)

    async def put_stream(self, key: str, chunks: Iterator[bytes], size_hint: int = 0) -> None:
        await self.inner.put_stream(key, cipher.encrypt(await self._key_for_writing(key), key, chunks), size_hint)

    async def put_file(self, key: str, path: Path) -> None:
        def read() -> Iterator[bytes]:
            with path.open("rb") as file:
                yield from iter(lambda: file.read(_PIECE_BYTES), b"")

        await self.put_stream(key, read())

    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        if key in PLAIN_OBJECTS:
            return await self.inner.get(key, start, end)
        if end is not None and end <= start:
            return b""
        await self.check_prefix()
        first, stop = start // CHUNK_BYTES, None if end is None else -(-end // CHUNK_BYTES)
        stored = await self.inner.get(key, first * STORED_BYTES, stop and stop * STORED_BYTES)
        if first and not stored:
            return b""  # the object ends before the range
        data_key = await self.keyring.for_reading(owner_of(key), cipher.key_id_of(key, stored))
        arguments = data_key, key, stored, first, stop and stop - first
        plain = (
            cipher.decrypt(*arguments) if len(stored) < _INLINE_BYTES else await asyncio.to_thread(cipher.decrypt, *arguments)
        )
        return plain[start % CHUNK_BYTES : end and end - first * CHUNK_BYTES]

    async def get_file(self, key: str, path: Path) -> None:
        await asyncio.to_thread(replace_durably, path, await self.get(key), staged_suffix=".temp_download")

    async def list_objects(self, prefix: str) -> list[StoredObject]:
        found = await self.inner.list_objects(prefix)
        return [one if one.key in PLAIN_OBJECTS else replace(one, size=cipher.plain_size(one.size)) for one in found]

    async def list_keys_after(self, prefix: str, after: str) -> list[str]:
        return await self.inner.list_keys_after(prefix, after)

    async def list_directories(self, prefix: str) -> list[str]:
        return await self.inner.list_directories(prefix)

    async def delete(self, keys: list[str]) -> None:
        await self.check_prefix()
        await self.inner.delete(keys)

    async def destroy_key(self, tenant: str) -> None:
        await self.keyring.destroy(tenant)

    async def abort_abandoned_uploads(self, older_than_s: float) -> int:
        return await self.inner.abort_abandoned_uploads(older_than_s)

    async def check_cluster(self) -> None:
        await self.inner.check_cluster()

    async def close(self) -> None:
        await self.inner.close()
        await self.keyring.storage.close()

    @property
    def busy(self) -> bool:
        return self.inner.busy or self.keyring.storage.busy
