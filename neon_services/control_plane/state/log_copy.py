"""A copy of the control log's state on this host's disk, from which a starting control plane restores a log that has vanished.

Invariants: the copy is only used when the bucket cannot give as much, and only for the bucket that it was made from. A log that
is whole but shorter wins, because an operator may have restored it; the copy is then set aside, not overwritten.
"""

import asyncio
import hashlib
import logging
import os
from pathlib import Path

from neon_services.control_plane.state.log import ENTRIES, ControlLog, decode_object, encode_object, entry_key
from neon_services.control_plane.state.log_repair import LogRepair
from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import CorruptionError

log = logging.getLogger(__name__)

_PAUSE_S = 1.0  # between two writes: the state may have megabytes


class LogCopy:
    def __init__(self, control_log: ControlLog, directory: Path, bucket: str) -> None:
        """Set up the copy. ``bucket`` is any text that changes when the log's location changes."""
        self._log = control_log
        self._path = directory / f"control-log-{hashlib.sha256(bucket.encode()).hexdigest()[:16]}.json"
        self._saved = 0  # the number of the last entry in the copy
        self._saving = asyncio.Lock()

    async def restore(self) -> None:
        """Restore the control log from the local copy if the bucket has lost entries.

        Call this after the first read of the log and before any decision. Raises NeonError, OSError.
        """
        try:
            copy = decode_object(str(self._path), self._path.read_bytes())
        except FileNotFoundError:
            return
        except CorruptionError:
            log.warning("%s is corrupt, and will be written again", self._path)
            return
        number, entry = copy["number"], copy["entry"]
        if number <= self._log.number:
            return
        if self._log.number and (await self._log.storage.list_keys(ENTRIES))[-1] == entry_key(self._log.number):
            kept = self._path.rename(self._path.with_suffix(f".{number}.json"))
            log.warning("the control log ends at entry %d, and %s has entry %d: using the log", self._log.number, kept, number)
            return
        log.error("the control log breaks off after entry %d of %d: restoring it from %s", self._log.number, number, self._path)
        self._log.begin_at(number, entry, copy["document"])
        await LogRepair(self._log).write_back()
        await self._log.read()

    async def run(self) -> None:
        """Save the copy whenever the log changes, until cancelled. Raises OSError."""
        changed = asyncio.Event()
        self._log.listeners.add(changed.set)
        try:
            while True:
                await asyncio.shield(self.save())
                await asyncio.sleep(_PAUSE_S)
                await changed.wait()
                changed.clear()
        finally:
            self._log.listeners.discard(changed.set)

    async def save(self) -> None:
        """Write the state to disk if it is newer than the saved copy. Raises OSError."""
        async with self._saving:
            if self._log.number > self._saved:
                number, entry = self._log.recent[-1]
                body = {"number": number, "entry": entry, "document": self._log.document}
                await asyncio.to_thread(self._write, encode_object(body))
                self._saved = number

    def _write(self, content: bytes) -> None:
        os.close(os.open(self._path.with_name(f"{self._path.name}.new"), os.O_CREAT, 0o600))  # it has hashes of API keys
        replace_durably(self._path, content)
