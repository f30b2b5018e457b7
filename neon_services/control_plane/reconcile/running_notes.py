"""Which endpoints run on which compute host, noted in the bucket for a control plane that starts after a host was lost.

Invariant: a note is a hint, which the host's first answer overrides. So it is no entry of the log, and any control plane may
replace the object. A stale note starts an endpoint that was suspended, or leaves one to its next client.
"""

import asyncio
import itertools
import logging

import msgspec

from neon_services.control_plane.nodes.probes import Probes
from neon_services.control_plane.state.log import decode_object, encode_object
from neon_services.ground.errors import CorruptionError
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage

log = logging.getLogger(__name__)

KEY = "control/running.json"
PERIOD_S = 10.0
_CHECK_EVERY = 60  # periods, for an object that was lost or corrupted


async def read_running(storage: RemoteStorage) -> dict[str, list[str]] | None:
    """Read the running endpoints by compute host, or return None if the object is corrupt. Raises RemoteStorageError."""
    try:
        return msgspec.convert(decode_object(KEY, await storage.get(KEY)), dict[str, list[str]])
    except ObjectNotFound:
        return {}
    except (CorruptionError, msgspec.ValidationError):
        log.warning("object %s is corrupt, and will be rewritten", KEY)
        return None


async def keep_running(storage: RemoteStorage, probes: Probes) -> None:
    """Keep the bucket's list of running endpoints up to date, until cancelled. Raises RemoteStorageError."""
    probes.recall(await read_running(storage) or {})
    noted: dict[str, list[str]] = {}
    for period in itertools.count():
        await asyncio.sleep(PERIOD_S)
        seen = {name: sorted(host.ports) for name, host in probes.hosts.items() if host.has_answered and host.answers}
        if seen != noted or (seen and period % _CHECK_EVERY == 0):
            before = await read_running(storage)
            running = {name: ids for name, ids in ((before or {}) | seen).items() if ids and name in probes.hosts}
            if running != before:
                await storage.put(KEY, encode_object(running))
            noted = seen
