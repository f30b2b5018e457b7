"""Finds out whether a control plane that started now could read the state, and writes back what it would miss.

Invariant: only entries that this control plane has read are written, each under its own number and never over a valid one. A
log that is whole but shorter is left alone: it may be a restored copy, or another control plane may have begun it.
"""

import asyncio
import contextlib
import logging

from neon_services.control_plane.state.log import (
    ENTRIES,
    SNAPSHOT_EVERY,
    SNAPSHOTS,
    ControlLog,
    decode_object,
    encode_object,
    entry_key,
    number_of,
)
from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.remote_storage import ObjectNotFound, StoredObject
from neon_services.ground.text import common_prefix

log = logging.getLogger(__name__)

PERIOD_S = 300.0


class LogRepair:
    def __init__(self, control_log: ControlLog) -> None:
        self._log = control_log
        self.problem: str | None = None  #: what the last check has found
        self._valid: set[StoredObject] = set()  # each version of an object is read once

    async def run(self) -> None:
        """Check the control log periodically, until cancelled.

        Raises NeonError, so that the supervisor counts the failure for the alert.
        """
        while True:
            try:
                await self.check()
            except NeonError as error:
                self.problem = f"the control log: {error}"
                raise
            self.problem = None
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PERIOD_S):
                    await self._log.differs.wait()
            self._log.differs.clear()

    async def check(self) -> None:
        """Write back the missing or corrupt objects that a new control plane would need.

        Raises CorruptionError, RemoteStorageError.
        """
        number = self._log.number
        snapshots = await self._numbered(SNAPSHOTS)
        first = max((n for n in snapshots if n <= number), default=1)
        entries = await self._numbered(common_prefix([entry_key(first), entry_key(number + SNAPSHOT_EVERY)]))
        if max(entries | snapshots, default=0) > number:
            await self._log.read()
            if self._log.number == number:
                raise CorruptionError(
                    f"entry {number + 1} is missing, and later ones exist. Restore it from the bucket's versions, unless a "
                    "control plane that has read it writes it again within minutes"
                )
        needed = range(first, number + 1)
        await self._replace_corrupt({n: entries[n] for n in needed if n in entries}, snapshots.get(first))
        if all(n in entries for n in needed):
            return
        present = await self._numbered(ENTRIES)
        starts = (present.keys() & {1, *snapshots}) - {number}  # from which a new control plane could read
        if any(max(present) < number and present.keys() >= {*range(start, max(present))} for start in starts):
            raise CorruptionError(
                f"it ends at entry {max(present)}, and this control plane has read {number}. If the bucket was restored from a "
                "copy, restart the control planes; else restore the missing entries first (docs/operate/corruption.md)"
            )
        await self.write_back()

    async def write_back(self) -> None:
        """Write the latest entries where they are missing, and a snapshot. Raises RemoteStorageError."""
        recent = dict(self._log.recent)
        for missing in sorted(recent.keys() - await self._numbered(ENTRIES), reverse=True):
            await self._log.storage.put_new(entry_key(missing), encode_object(recent[missing]))
        await self._log.store_snapshot()
        log.warning("entries of the control log were missing from the bucket: wrote the latest ones and a snapshot again")

    async def _replace_corrupt(self, entries: dict[int, StoredObject], snapshot: StoredObject | None) -> None:
        self._valid &= {*entries.values(), snapshot}
        corrupt = [number for number, stored in entries.items() if await self._is_corrupt(stored)]
        if corrupt or (snapshot is not None and await self._is_corrupt(snapshot)):
            for number, entry in [*self._log.recent]:
                if number in corrupt:
                    await self._log.storage.put(entry_key(number), encode_object(entry))
            await self._log.store_snapshot()
            log.warning("objects of the control log were corrupt: wrote the latest entries and a snapshot again")

    async def _is_corrupt(self, stored: StoredObject) -> bool:
        if stored not in self._valid:
            try:
                decode_object(stored.key, await self._log.storage.get(stored.key))
            except CorruptionError:
                return True
            except ObjectNotFound:  # a snapshot that was pruned since the listing, or a matter for the next check
                return False
            self._valid.add(stored)
        return False

    async def _numbered(self, prefix: str) -> dict[int, StoredObject]:
        return {number: found for found in await self._log.storage.list_objects(prefix) if (number := number_of(found.key))}
