"""Finds out whether a control plane that started now could read the state, and writes back what it would miss.

Invariant: only entries that this control plane has read are written, each under its own number and never over another. A log
that is whole but shorter is left alone: it may be a restored copy, or another control plane may have begun it.
"""

import asyncio
import contextlib
import logging
import os

from neon_services.control_plane.state.log import ENTRIES, SNAPSHOT_EVERY, SNAPSHOTS, ControlLog, encode_object, entry_key
from neon_services.ground.errors import CorruptionError, NeonError

log = logging.getLogger(__name__)

PERIOD_S = 300.0


class LogRepair:
    def __init__(self, control_log: ControlLog) -> None:
        self._log = control_log
        self.problem: str | None = None  #: as of the last check

    async def run(self) -> None:
        """Until cancelled. Raises NeonError, so that its supervisor counts the failure for the alert."""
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
        """Raises CorruptionError, RemoteStorageError."""
        number = self._log.number
        snapshots = await self._numbers(SNAPSHOTS)
        first = max((n for n in snapshots if n <= number), default=1)
        present = await self._numbers(os.path.commonprefix([entry_key(first), entry_key(number + SNAPSHOT_EVERY)]))  # noqa: RUF071
        if max(present | snapshots, default=0) > number:
            await self._log.read()
            if self._log.number == number:
                raise CorruptionError(
                    f"entry {number + 1} is missing, and later ones exist. Restore it from the bucket's versions, unless a "
                    "control plane that has read it writes it again within minutes"
                )
        if present.issuperset(range(first, number + 1)):
            return
        present = await self._numbers(ENTRIES)
        if present and len(present) == max(present):
            raise CorruptionError(
                f"it ends at entry {max(present)}, and this control plane has read {number}. If the bucket was restored from a "
                "copy, restart the control planes; else restore the missing entries first (docs/operate/corruption.md)"
            )
        await self.write_back()

    async def write_back(self) -> None:
        """Write the latest entries where they are missing, and a snapshot. Raises RemoteStorageError."""
        recent = dict(self._log.recent)
        for missing in sorted(recent.keys() - await self._numbers(ENTRIES), reverse=True):
            await self._log.storage.put_new(entry_key(missing), encode_object(recent[missing]))
        await self._log.store_snapshot()
        log.warning("entries of the control log were missing from the bucket: wrote the latest ones and a snapshot again")

    async def _numbers(self, prefix: str) -> set[int]:
        names = (key.rpartition("/")[2].removesuffix(".json") for key in await self._log.storage.list_keys(prefix))
        return {int(name) for name in names if name.isdecimal()}
