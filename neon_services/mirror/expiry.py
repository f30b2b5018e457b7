"""Deletes what no retained restore point needs, and finds out whether the mirror has lost objects.

A blob is in an unbroken sequence of points. It is needed if the oldest retained point names it, or if it is newer than that.

Invariants: the newest point before the cutoff is retained, so the newest of all never expires. Points go before their blobs.
"""

import time
from collections.abc import Callable, Collection

from neon_services.ground.errors import CorruptionError
from neon_services.ground.storage.encrypted import EncryptedStorage, owner_of
from neon_services.ground.storage.keyring import CLUSTER
from neon_services.mirror.formats import Blob, Point
from neon_services.mirror.store import OF_CLUSTER, TENANTS, Store, directory_of, number_of, point_key


def _manifests(point: Point) -> dict[str, Blob]:
    return {directory_of(owner_of(blob.key)): blob for blob in point.projects.values()}


async def _named(store: Store, point: Point, directory: str, manifests: dict[str, Blob]) -> list[Blob]:
    if directory == OF_CLUSTER:
        return await store.blobs_of_cluster(point)
    return await store.blobs_of_manifest(manifests[directory]) if directory in manifests else []


async def expire(store: Store, retention_s: float, replicated: Callable[[], Collection[str]]) -> None:
    """Delete the restore points and blobs that are past the retention.

    ``replicated`` returns the tenants that are being copied. Raises NeonError.
    """
    numbers = await store.numbers()
    oldest = await store.point_at(numbers, time.time() - retention_s)
    if oldest is None:
        return
    if expired := [point_key(number) for number in numbers if number < oldest.number]:
        await store.storage.delete(expired)
    manifests, occupied, failure = _manifests(oldest), {CLUSTER}, None
    for directory in (OF_CLUSTER, *map(directory_of, await store.storage.list_directories(TENANTS))):
        keys = await store.storage.list_keys(directory)
        try:
            named = {blob.key for blob in await _named(store, oldest, directory, manifests)}
        except CorruptionError as error:  # the others are still to expire
            named, failure = set(keys), error
        # A blob with the number of the point before may have been begun after this one was put together.
        settled = min(oldest.unsettled.get(directory, oldest.number), oldest.number - 1)
        garbage = [key for key in keys if key not in named and (number := number_of(key)) is not None and number < settled]
        if garbage:
            await store.storage.delete(garbage)
        if len(garbage) < len(keys):
            occupied.add(owner_of(directory))
    if isinstance(store.storage, EncryptedStorage):
        for owner in {owner for owner, _ in await store.storage.keyring.listing()} - occupied:
            if not await store.storage.list_keys(directory_of(owner)) and owner not in replicated():
                await store.storage.destroy_key(owner)
    if failure is not None:
        raise failure


async def find_losses(store: Store, point: Point) -> list[str]:
    """The directories in which blobs of a point are missing or truncated. Raises RemoteStorageError."""
    manifests, lost = _manifests(point), []
    if isinstance(store.storage, EncryptedStorage):
        keyring = store.storage.keyring
        await keyring.repair({CLUSTER, *map(owner_of, manifests), *await store.storage.list_directories(TENANTS)})
    for directory in (OF_CLUSTER, *manifests):
        sizes = {stored.key: stored.size for stored in await store.storage.list_objects(directory)}
        try:
            if any(
                sizes.get(blob.key, -1) < blob.offset + blob.size for blob in await _named(store, point, directory, manifests)
            ):
                lost.append(directory)
        except CorruptionError:
            lost.append(directory)
    return lost
