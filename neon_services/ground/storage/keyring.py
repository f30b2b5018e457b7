"""The data keys of a cluster: one for each tenant and one for the control plane, in the bucket, wrapped by the root keys.

A wrapped key is the object ``keys/<owner>/<key ID>.<fingerprint of the root key>``. Its content never changes, so a late write
harms nothing, and a listing shows how far a rotation has come. Two processes that create a key at once leave two, both valid.

Invariants: a key is in the bucket, wrapped by every root key of its writer, before it encrypts anything. A writer stores the
key and then reads the root keys again, while a rotation distributes the new root key and then lists the keys: so one of them
sees the other. A wrapping is deleted only with its owner, or after another one of that key was read.
"""

import asyncio
import logging
import os
import re
import time
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from neon_services.ground.storage.interface import ObjectNotFound, RemoteStorage, StoredObject
from neon_services.ground.storage.root_keys import KeyUnavailable, RootKeys

log = logging.getLogger(__name__)

PREFIX = "keys/"
CLUSTER = "cluster"  #: the owner of all that is no tenant's
_NAME = re.compile(rf"{PREFIX}(\w+)/([0-9a-f]{{8}})\.([0-9a-f]{{16}})")
_NONCE_BYTES = 12
_PRESENT_S = 60.0  # a writer checks so often that the bucket still has its key

#: By owner and key ID, the wrappings by the fingerprint of their root key.
Listing = dict[tuple[str, str], dict[str, StoredObject]]


@dataclass(frozen=True, slots=True)
class DataKey:
    owner: str
    id: str
    secret: bytes = field(repr=False)


class Keyring:
    """Loads and caches the data keys. All methods raise RemoteStorageError, including its subclass KeyUnavailable."""

    def __init__(self, storage: RemoteStorage, roots: RootKeys) -> None:
        self.storage, self.roots = storage, roots
        self._known: dict[tuple[str, str], DataKey] = {}
        self._writing: dict[str, tuple[DataKey, float]] = {}  # with the time when it was last seen in the bucket
        self._verified: set[StoredObject] = set()
        self._locks: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    def knows(self) -> set[str]:
        """The owners of which this process has a key."""
        return {owner for owner, _ in self._known}

    async def for_reading(self, owner: str, key_id: str) -> DataKey:
        if key := self._known.get((owner, key_id)):
            return key
        async with self._locks[owner]:
            for _ in range(2):  # a rotation may delete what was listed
                wrappings = (await self.listing(owner)).get((owner, key_id), {})
                if key := await self._load(owner, key_id, wrappings):
                    return key
            raise await self._unavailable(owner, key_id, wrappings)

    async def for_writing(self, owner: str) -> DataKey:
        async with self._locks[owner]:
            key, seen_at = self._writing.get(owner, (None, 0.0))
            now = time.monotonic()
            if key is not None and now < seen_at + _PRESENT_S:
                return key
            found = await self.listing(owner)
            if key is None or (owner, key.id) not in found:
                key = key or await self._first_usable(found) or await self._create(owner, found)
                await self._wrap(key, await self._usable(owner, key.id, found.get((owner, key.id), {})))
            self._known[owner, key.id], self._writing[owner] = key, (key, now)
            return key

    async def destroy(self, owner: str) -> None:
        async with self._locks[owner]:
            self._writing.pop(owner, None)
            self._known = {name: key for name, key in self._known.items() if key.owner != owner}
            if names := await self.storage.list_keys(f"{PREFIX}{owner}/"):
                await self.storage.delete(names)

    async def listing(self, owner: str = "") -> Listing:
        found: Listing = {}
        for stored in await self.storage.list_objects(f"{PREFIX}{owner}/" if owner else PREFIX):
            if name := _NAME.fullmatch(stored.key):
                found.setdefault((name[1], name[2]), {})[name[3]] = stored
        return found

    async def check(self) -> int:
        """Raise KeyUnavailable unless our root keys wrap every key, and open the cluster's; how many keys there are."""
        found = await self.listing()
        roots = await self.roots.get()
        for (owner, key_id), wrappings in found.items():
            if not (await self._usable(owner, key_id, wrappings) if owner == CLUSTER else wrappings.keys() & roots.keys()):
                raise await self._unavailable(owner, key_id, wrappings)
        return len(found)

    async def rewrap(self, *, retire: bool = False) -> int:
        """Wrap every key by all root keys; ``retire`` deletes the wrappings by other ones. How many keys have changed."""
        changed = 0
        for (owner, key_id), wrappings in (await self.listing()).items():
            usable = await self._usable(owner, key_id, wrappings)
            if not usable:
                if (owner, key_id) in await self.listing(owner):
                    raise await self._unavailable(owner, key_id, wrappings)
                continue  # its project was purged meanwhile
            roots = await self._wrap(self._known[owner, key_id], usable)
            retired = [stored.key for root, stored in wrappings.items() if retire and root not in roots]
            if retired:
                await self.storage.delete(retired)
            changed += bool(retired or roots - usable)
        return changed

    async def repair(self, owners: Collection[str]) -> set[str]:
        """Learn the keys of these owners, and store again those that the bucket has lost. The owners that have none."""
        self._known = {name: key for name, key in self._known.items() if key.owner in owners}
        found, unreadable = await self.listing(), set()
        for owner, key_id in sorted({*found, *self._known}):
            if owner in owners and not await self._usable(owner, key_id, found.get((owner, key_id), {})):
                if key := self._known.get((owner, key_id)):
                    await self._wrap(key, ())
                    log.warning("the encryption key of %s was missing from the bucket, or corrupt: stored it again", owner)
                else:
                    unreadable.add(owner)
        return unreadable | (set(owners) - self.knows())

    async def _first_usable(self, found: Listing) -> DataKey | None:
        for (owner, key_id), wrappings in found.items():
            if await self._usable(owner, key_id, wrappings):
                return self._known.get((owner, key_id))
        return None

    async def _create(self, owner: str, found: Listing) -> DataKey:
        """Create an owner's data key.

        The cluster's key must be wrapped by one of this process's root keys, because a key that only this process could read
        would be lost.
        """
        of_cluster = found if owner == CLUSTER else await self.listing(CLUSTER)
        roots = await self.roots.get()
        if of_cluster and not any(wrappings.keys() & roots.keys() for wrappings in of_cluster.values()):
            (_, key_id), wrappings = next(iter(of_cluster.items()))
            raise await self._unavailable(CLUSTER, key_id, wrappings)
        if not of_cluster and owner != CLUSTER:
            await self.for_writing(CLUSTER)
        return DataKey(owner, os.urandom(4).hex(), os.urandom(32))

    async def _wrap(self, key: DataKey, present: Collection[str]) -> set[str]:
        """Store the wrappings that are not ``present``; the fingerprints of the root keys."""
        present = set(present)
        while missing := (roots := await self.roots.get()).keys() - present:
            for root in sorted(missing):
                name, nonce = f"{PREFIX}{key.owner}/{key.id}.{root}", os.urandom(_NONCE_BYTES)
                await self.storage.put(name, nonce + AESGCM(roots[root]).encrypt(nonce, key.secret, name.encode()))
            present |= missing
        return set(roots)

    async def _load(self, owner: str, key_id: str, wrappings: dict[str, StoredObject]) -> DataKey | None:
        if (owner, key_id) not in self._known:
            await self._usable(owner, key_id, wrappings)
        return self._known.get((owner, key_id))

    async def _usable(self, owner: str, key_id: str, wrappings: dict[str, StoredObject]) -> set[str]:
        """The fingerprints of the wrappings that we can read. The key is known afterwards, if there is one."""
        roots, usable = await self.roots.get(), set()
        for root in sorted(wrappings.keys() & roots.keys()):
            stored = wrappings[root]
            if stored not in self._verified or (owner, key_id) not in self._known:
                try:
                    content = await self.storage.get(stored.key)
                    secret = AESGCM(roots[root]).decrypt(content[:_NONCE_BYTES], content[_NONCE_BYTES:], stored.key.encode())
                except (ObjectNotFound, InvalidTag, ValueError):  # ValueError: too short for a nonce
                    continue
                self._known[owner, key_id] = DataKey(owner, key_id, secret)
                self._verified.add(stored)
            usable.add(root)
        return usable

    async def _unavailable(self, owner: str, key_id: str, wrappings: Collection[str]) -> KeyUnavailable:
        roots, name = await self.roots.get(), f"{PREFIX}{owner}/{key_id}"
        if wrappings and not roots.keys() & set(wrappings):
            return KeyUnavailable(
                f"wrong root key: {name} needs the one with fingerprint {' or '.join(sorted(wrappings))}, and "
                f"{self.roots.source} gives {' and '.join(roots)}. Use the cluster's root key; docs/operate/encryption.md "
                "says how to change it"
            )
        return KeyUnavailable(
            f"the encryption key {name} is {'corrupt' if wrappings else 'missing from the bucket'}. Unless its project was "
            "purged, a running control plane or mirror that has read it stores it again; else restore it from the bucket's "
            "versions"
        )
