"""Keys and certificates that are read again when their files change.

Invariant: files that cannot be read or make no sense never replace what was made from good ones. Several files are not replaced
in one moment: what was read in between (a new key with the old certificate) is read again the next time.
"""

import asyncio
import logging
import threading
from collections.abc import Sequence
from typing import Any

from neon_services.ground.errors import ConfigError

log = logging.getLogger(__name__)


class Reloadable:
    """Base class: subclasses say how to read the files, and how to use their content."""

    def __init__(self, what: str) -> None:
        """Read the files for the first time. ``what`` names them in logs and errors. Raises ConfigError."""
        self._what = what
        self._complaint = ""
        self._lock = threading.Lock()
        try:
            self._seen = self._read()
            self._apply(self._seen)
        except ConfigError as error:
            raise ConfigError(f"{what}: {error}") from error

    def _read(self) -> Any:
        """The content of the files, to be compared. Raises ConfigError."""
        raise NotImplementedError

    def _apply(self, content: Any) -> None:
        """Use this content from now on; change nothing when it is wrong. Raises ConfigError."""
        raise NotImplementedError

    def reload(self) -> None:
        """Follow the files if they changed; if that fails, all stays as it is and the log says why, once. From any thread."""
        with self._lock:
            try:
                content = self._read()
                if content == self._seen:
                    return
                self._apply(content)
                self._seen = content  # only now: what could not be taken is tried again
            except ConfigError as error:
                if str(error) != self._complaint:
                    log.error("%s: reload failed, the previous content stays in use: %s", self._what, error)
                self._complaint = str(error)
                return
            self._complaint = ""
            log.info("%s: changed and reloaded", self._what)


async def watch(items: Sequence[Reloadable], period_s: float) -> None:
    """Reload all of them every so many seconds, until cancelled; whatever fails, the service goes on with what it has."""
    while True:
        await asyncio.sleep(period_s)
        for item in items:
            try:
                await asyncio.to_thread(item.reload)
            except Exception:
                log.exception("reading keys or certificates again")
