"""The object that says that a prefix takes no plain bytes, and the check by which a plain storage obeys it.

Invariant: a plain write that is reported as done has ended within LOOK_LASTS_S of a moment at which there was no marker. So a
migration that writes the marker and waits that long finds all of them.
"""

import math
import time
from collections.abc import Callable

from neon_services.ground.storage.interface import ObjectNotFound, RemoteStorageError

KEY = "encryption"
ENCRYPTED = b"The objects below this prefix are encrypted.\n"
MIGRATED = b"This prefix is read-only: its cluster has moved to an encrypted one.\n"
LOOK_LASTS_S = 10.0


class PlainGuard:
    """Checks the encryption marker for an unencrypted storage, in threads.

    ``read`` fetches an object, and raises ObjectNotFound.
    """

    def __init__(self, read: Callable[[str], bytes]) -> None:
        self._read = read
        self._found: bytes | None = None
        self._looked_s = -math.inf

    def before_read(self) -> None:
        """Raise RemoteStorageError if the prefix is encrypted."""
        if self._looked_s == -math.inf or self._found not in (None, MIGRATED):
            self._look()

    def around_write(self) -> None:
        """Raise RemoteStorageError if the prefix is encrypted, or is read-only during the move to an encrypted one."""
        if self._found is not None or time.monotonic() >= self._looked_s + LOOK_LASTS_S:
            self._look()
        if self._found is not None:
            raise RemoteStorageError(
                "this prefix is read-only, because the cluster moves to an encrypted one: run playbooks/encrypt.yml to its end"
            )

    def _look(self) -> None:
        began_s = time.monotonic()
        try:
            found = self._read(KEY)
        except ObjectNotFound:
            found = None
        if began_s > self._looked_s:  # another thread may have looked later
            self._found, self._looked_s = found, began_s
        if found not in (None, MIGRATED):
            raise RemoteStorageError(
                "this prefix is encrypted, and no root key is configured: set remote_storage_encryption_key in the inventory, "
                "or encryption in the remote_storage table"
            )
