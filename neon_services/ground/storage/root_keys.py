"""The root keys, which encrypt the keys of projects: one, or two during a rotation.

Invariant: no message contains a key. Keys are named by their fingerprint.
"""

import asyncio
import hashlib
import re
import shlex
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from neon_services.ground.storage.interface import RemoteStorageError

#: A process notices other root keys after this time at the latest, so a rotation needs no restart.
CACHED_S = 5.0
_COMMAND_TIMEOUT_S = 20.0


class KeyUnavailable(RemoteStorageError):
    """A key is missing or wrong. Like an outage, this says nothing about the object, so nothing is repaired or replaced."""


def fingerprint(root_key: bytes) -> str:
    return hashlib.sha256(b"neon root key" + root_key).hexdigest()[:16]


class RootKeys:
    def __init__(self, source: str, read: Callable[[], str]) -> None:
        """Use ``read``, which may block, to get the keys in hexadecimal, one a line. ``source`` names them in messages."""
        self.source, self._read = source, read
        self._keys: dict[str, bytes] = {}
        self._read_at = 0.0
        self._reading = asyncio.Lock()

    @classmethod
    def from_file(cls, path: Path) -> "RootKeys":
        return cls(str(path), lambda: path.read_text(errors="replace"))

    @classmethod
    def from_command(cls, command: str) -> "RootKeys":
        return cls(f"the command {command!r}", lambda: _output_of(command))

    async def get(self) -> dict[str, bytes]:
        """Return the root keys by fingerprint. Raises KeyUnavailable."""
        async with self._reading:
            now = time.monotonic()
            if not self._keys or now >= self._read_at + CACHED_S:
                self._keys, self._read_at = await asyncio.to_thread(self._load), now
            return self._keys

    def _load(self) -> dict[str, bytes]:
        try:
            words = self._read().split()
        except (OSError, ValueError) as error:
            raise KeyUnavailable(f"cannot read the root key from {self.source}: {error}") from None
        if not words or not all(re.fullmatch("[0-9a-fA-F]{64}", word) for word in words):
            raise KeyUnavailable(f"{self.source} must give root keys of 64 hexadecimal digits, as from openssl rand -hex 32")
        return {fingerprint(key): key for key in map(bytes.fromhex, words)}


def _output_of(command: str) -> str:
    try:
        done = subprocess.run(shlex.split(command), stdin=subprocess.DEVNULL, capture_output=True, timeout=_COMMAND_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        raise OSError(f"it did not end within {_COMMAND_TIMEOUT_S:g} s") from None
    if done.returncode:
        raise OSError(f"it ended with status {done.returncode}: {done.stderr.decode(errors='replace').strip()[-200:]}")
    return done.stdout.decode(errors="replace")
