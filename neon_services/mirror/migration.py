"""Moves a running cluster's objects from a plain prefix to an encrypted one.

Services keep their disks, which refer to objects by name, so the copy has to be exact and a restore point does not do. The old
prefix becomes read-only before the last passes; commits go on meanwhile, as in an outage of the bucket.

Invariants: every write that a service has seen succeed is in the new prefix. Once that is complete, nothing is copied again.
"""

import asyncio
import logging
import re
import time

from neon_services.ground.errors import ConfigError, CorruptionError
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.ground.storage import marker
from neon_services.ground.storage.encrypted import OF_PLAYBOOKS, EncryptedStorage
from neon_services.ground.storage.filling import Filling, read_filling, write_filling
from neon_services.mirror.site import Site
from neon_services.mirror.store import for_each

log = logging.getLogger(__name__)

#: Replaced in place, maybe with the same size within one tick of the store's clock.
_MUTABLE = re.compile(r"control/[^/]+|.*/index_part\.json[^/]*")
_COPY_S = 300.0  # from reading an object to storing it, at most: a repair may replace it in between
_SHORT_PASS_S = 60.0  # after one such pass, the prefix may become read-only
_PASSES_MAX = 5


async def migrate(source: Site, target: Site) -> bool:
    """Copy the source's objects to the encrypted target, and return whether there was anything to do.

    ``source`` ignores the encryption marker. Raises NeonError.
    """
    request, filling = f"migration of {source.place} to encryption", await read_filling(target.control)
    if not all(isinstance(storage, EncryptedStorage) for storage in (target.control, target.pages, target.wal)):
        raise ConfigError("the new prefix has no root key: set remote_storage_encryption_key")
    if filling is not None and filling.request != request:
        raise ConfigError(f"the new prefix is taken by the {filling.request}: repeat that, or choose another prefix")
    if filling is not None and filling.complete:
        return False
    if filling is None:
        await _check(source, target)
        await write_filling(target.control, Filling(request))
    for _ in range(_PASSES_MAX):
        began = time.monotonic()
        log.info("copied or deleted %d objects", await _pass(source, target))
        if time.monotonic() - began < _SHORT_PASS_S:
            break
    for storage in (source.control, source.pages, source.wal):
        await storage.put(marker.KEY, marker.MIGRATED)
    log.info("the old prefix is read-only now")
    await asyncio.sleep(marker.LOOK_LASTS_S)  # a writer may not have looked since
    while count := await _pass(source, target):
        log.info("copied or deleted %d objects", count)
    await write_filling(target.control, Filling(request, complete=True))
    return True


async def _check(source: Site, target: Site) -> None:
    if found := await _read(source.control, marker.KEY):
        state = "has been migrated elsewhere" if found == marker.MIGRATED else "is encrypted already"
        raise ConfigError(f"the old prefix {state}")
    if not await source.control.list_directories("control/"):
        raise ConfigError("the old prefix has no cluster: check its name")
    if await target.has_data():
        raise ConfigError("the new prefix has a cluster's objects, and nothing is overwritten: choose an empty one")


async def _pass(source: Site, target: Site) -> int:
    """Copy all changes from the source to the target once, and return how many objects changed."""
    changed = sum([await _copy_changed(source.control, target.control, key) for key in OF_PLAYBOOKS])
    changed += await _copy_prefix(source.control, target.control, "control/")
    for old, new, parent in ((source.pages, target.pages, "tenants/"), (source.wal, target.wal, "")):
        for name in sorted({*await old.list_directories(parent), *await new.list_directories(parent)}):
            changed += await _copy_prefix(old, new, f"{parent}{name}/")
    return changed


async def _copy_prefix(old: RemoteStorage, new: RemoteStorage, prefix: str) -> int:
    wanted, present = [{stored.key: stored for stored in await storage.list_objects(prefix)} for storage in (old, new)]
    changed = surplus = sorted(present.keys() - wanted.keys())
    if surplus:
        await new.delete(surplus)

    async def copy(key: str) -> None:
        ours, theirs = present.get(key), wanted[key]
        is_current = ours is not None and ours.size == theirs.size and ours.modified_s > theirs.modified_s + _COPY_S
        if (not is_current or _MUTABLE.fullmatch(key)) and await _copy_changed(old, new, key):
            changed.append(key)

    await for_each(wanted, copy)
    return len(changed)


async def _copy_changed(old: RemoteStorage, new: RemoteStorage, key: str) -> bool:
    content = await _read(old, key)
    if content is None or content == await _read(new, key):
        return False
    await new.put(key, content)
    return True


async def _read(storage: RemoteStorage, key: str) -> bytes | None:
    try:
        return await storage.get(key)
    except (ObjectNotFound, CorruptionError):  # a corrupt copy is made again
        return None
