"""Passes Postgres's log on to compute_ctl's, and remembers its end: a start that fails is reported in Postgres's own words."""

import contextlib
import os
import sys
import threading
from collections.abc import Callable

from neon_services.compute_host.postgres_messages import complaints

_TAIL_BYTES = 16 << 10
#: The second is from our library, before a statement that needs a database without other sessions.
_STALE_BACKENDS = (b"cached plan must not change result type", b"asking pools to close their idle sessions")


class PostgresLog:
    """A pipe for the server's standard error. A thread empties it, so that a busy event loop never holds up a backend."""

    def __init__(self, on_stale_plan: Callable[[], object] = lambda: None) -> None:
        """Start the thread that passes the log on.

        It calls ``on_stale_plan`` when the pooler's backends have to be replaced.
        """
        self._on_stale_plan = on_stale_plan
        self._reader, self.writer = os.pipe()
        self._tail = b""
        self._thread = threading.Thread(target=self._pass_on, name="postgres log", daemon=True)
        self._thread.start()

    def _pass_on(self) -> None:
        while content := os.read(self._reader, 1 << 16):
            if any(words in self._tail[1 - len(words) :] + content for words in _STALE_BACKENDS):
                self._on_stale_plan()
            self._tail = (self._tail + content)[-_TAIL_BYTES:]
            with contextlib.suppress(OSError):  # a full disk must not stop the server, and there is nowhere to report it
                while content:
                    content = content[os.write(sys.stderr.fileno(), content) :]
        os.close(self._reader)

    def drain(self) -> None:
        """Wait for the last lines of a server that has ended. A child of it may still hold the pipe."""
        self._thread.join(0.5)

    def reason(self) -> str:
        """Return the server's last complaints, or ""."""
        return complaints(self._tail.decode(errors="replace"))
