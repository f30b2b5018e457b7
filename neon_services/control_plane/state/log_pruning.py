"""Deletes the entries of the control log that no reader needs.

Invariants: an entry stays for a day, because readers that were current since then go on from it. Every snapshot keeps its own
entry and all later ones, and nothing is deleted unless two snapshots are intact.
"""

import asyncio
import logging
import time

from neon_services.control_plane.state.log import ENTRIES, KEPT_S, SNAPSHOTS, ControlLog, decode_object, number_of
from neon_services.ground.errors import CorruptionError
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage

log = logging.getLogger(__name__)

PERIOD_S = 3600.0


async def prune(storage: RemoteStorage) -> None:
    """Delete old entries from before the first snapshot, if at least two snapshots are intact. Raises RemoteStorageError."""
    snapshots = [key for key in await storage.list_keys(SNAPSHOTS) if number_of(key)]
    first, cutoff = number_of(snapshots[0]) if snapshots else 0, time.time() - KEPT_S
    old = [one.key for one in await storage.list_objects(ENTRIES) if 0 < number_of(one.key) < first and one.modified_s < cutoff]
    if old and sum([await _is_intact(storage, key) for key in snapshots]) >= 2:
        await storage.delete(old)


async def _is_intact(storage: RemoteStorage, key: str) -> bool:
    try:
        decode_object(key, await storage.get(key))
    except (CorruptionError, ObjectNotFound) as error:
        log.warning("pruning the control log: %s", error)
        return False
    return True


async def keep_pruning(storage: RemoteStorage) -> None:
    """Prune the control log periodically, until cancelled. Raises RemoteStorageError."""
    while True:
        await asyncio.sleep(PERIOD_S)
        await prune(storage)


async def refuse_unreadable(control_log: ControlLog) -> None:
    """Raise CorruptionError for a pruned log without a usable snapshot, which must not pass for that of a new cluster."""
    starts = await control_log.storage.list_keys(SNAPSHOTS)
    if not starts and not control_log.number:
        starts = await control_log.storage.list_keys(ENTRIES)
    await control_log.read()
    if control_log.number < min(filter(None, map(number_of, starts)), default=0):
        raise CorruptionError(
            f"no snapshot below {SNAPSHOTS} is usable, and the entries end at {control_log.number}: restore the snapshots "
            "and entries from the bucket's versions, or start the control plane that ran last (docs/operate/corruption.md)"
        )
