"""Lets an endpoint's start go ahead of other endpoints' bulk writes, on a host without an idle CPU.

CPU weights do not achieve that: a bulk write also keeps safekeepers, a pageserver and the disk busy. The modification time of
one file says until when bulk writers pause (postgres_ext/neon/lag.c). Endpoints have hard links to it; the agent owns it.

Invariants: a pause is followed by at least as long without one. An endpoint with reserved compute units never pauses.
"""

import contextlib
import logging
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from neon_services.ground.host_load import cpus_are_busy

log = logging.getLogger(__name__)

LINK = "pgdata.pause"
PAUSE_MAX_S = 1.0
FIRST_QUERY_S = 0.2  #: a pause lasts so much longer than the start


class StartPrecedence:
    """One for the host. It is an optimization, so a failure is only logged."""

    def __init__(
        self, workdir: Path, clock: Callable[[], float] = time.monotonic, busy: Callable[[], bool] = cpus_are_busy
    ) -> None:
        self._path, self._clock, self._busy = workdir / "_pause", clock, busy
        self._began = self._end = 0.0

    def enrol(self, directory: Path, reserved_units: float) -> None:
        """Decide whether the endpoint in this directory pauses from now on."""
        try:
            (directory / LINK).unlink(missing_ok=True)
            if not reserved_units:
                os.close(os.open(self._path, os.O_CREAT | os.O_RDONLY, 0o600))
                (directory / LINK).hardlink_to(self._path)
        except OSError as error:
            log.warning("%s: cannot set whether its bulk writes pause for starts: %s", directory.name, error)

    @contextlib.contextmanager
    def taken(self) -> Iterator[None]:
        """While an endpoint starts."""
        began = self._clock()
        if began - self._end >= self._end - self._began and self._busy():
            self._began = began
            self._pause_until(began + PAUSE_MAX_S)
        try:
            yield
        finally:
            if self._began == began:
                self._pause_until(min(self._end, self._clock() + FIRST_QUERY_S))

    def _pause_until(self, end: float) -> None:
        self._end, until = end, time.time() + end - self._clock()
        try:
            if self._path.exists():
                os.utime(self._path, (until, until))
        except OSError as error:
            log.warning("cannot pause bulk writes for a start: %s", error)
