"""The object that says where the content of a new prefix comes from, and whether all of it has arrived."""

import msgspec

from neon_services.ground.errors import ConfigError, CorruptionError
from neon_services.ground.storage.interface import ObjectNotFound, RemoteStorage

KEY = "filled.json"


class Filling(msgspec.Struct, frozen=True):
    request: str  #: a run with the same one continues the work
    point: int = 0  #: the number of the mirror's restore point
    complete: bool = False


async def read_filling(storage: RemoteStorage) -> Filling | None:
    """Return the prefix's filling object, or None if it has none. Raises RemoteStorageError, CorruptionError."""
    try:
        return msgspec.json.decode(await storage.get(KEY), type=Filling)
    except ObjectNotFound:
        return None
    except msgspec.DecodeError as error:
        raise CorruptionError(f"object {KEY} is corrupt: delete it, if the cluster has already run on this prefix") from error


async def write_filling(storage: RemoteStorage, filling: Filling) -> None:
    await storage.put(KEY, msgspec.json.encode(filling))


async def refuse_incomplete(storage: RemoteStorage) -> None:
    """Raise ConfigError if the filling of the prefix was interrupted, because a cluster would take the part for the whole.

    Also raises the errors of read_filling().
    """
    if (filling := await read_filling(storage)) and not filling.complete:
        raise ConfigError(f"the {filling.request} into this prefix was interrupted: run its playbook again")
