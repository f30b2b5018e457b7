"""Finds out that a disk has stopped completing writes.

One thread writes and syncs a small file, and may hang in that for ever. Another counts how long one such probe takes.
Invariant: the second thread neither logs nor touches a disk. It counts only time in which it ran itself, so a process that
was stopped does not accuse its disk. A write that fails, as on a full disk, has returned: that is no hang.
"""

import itertools
import logging
import os
import tempfile
import threading
import time
from pathlib import Path
from typing import IO

log = logging.getLogger(__name__)

PERIOD_S = 2.0
HUNG_AFTER_S = 15.0
_TICKS_PER_PERIOD = 4
_BLOCK = bytes(4096)  # a whole block, so that the file system need not read it first


class DiskWatch:
    """Watches the file system of one directory, from ``start`` to ``stop``."""

    def __init__(self, directory: Path, period_s: float = PERIOD_S, hung_after_s: float = HUNG_AFTER_S) -> None:
        self._directory = directory.absolute()
        self._period_s, self._hung_after_s = period_s, hung_after_s
        self._stopped = threading.Event()
        self._file: IO[bytes] | None = None
        self._pending: int | None = None  # the number of the probe that is under way
        self._waited: tuple[int | None, float] = (None, 0.0)  # a probe, and for how long it was seen under way

    def start(self) -> None:
        for name, run in (("disk probe", self._keep_probing), ("disk watchdog", self._keep_counting)):
            threading.Thread(target=run, name=name, daemon=True).start()

    def stop(self) -> None:
        """Stop probing, without waiting for a probe that hangs."""
        self._stopped.set()

    def problem(self) -> str | None:
        """The message for operators, while the disk is hung. Any thread may ask."""
        probe, waited_s = self._waited
        if probe != self._pending or waited_s < self._hung_after_s:
            return None
        return f"the disk of {self._directory} has completed no write for {waited_s:.0f} s"

    def _keep_counting(self) -> None:
        tick_s, before = self._period_s / _TICKS_PER_PERIOD, time.monotonic()
        while not self._stopped.wait(tick_s):
            now, pending, (probe, waited_s) = time.monotonic(), self._pending, self._waited
            is_same = pending is not None and pending == probe
            self._waited = pending, (waited_s + min(now - before, 2 * tick_s) if is_same else 0.0)
            before = now

    def _keep_probing(self) -> None:
        reported = None
        for number in itertools.count():
            self._pending = number
            error = self._probe()
            self._pending = None
            if error is not None and error.errno != reported:
                log.warning("a test write in %s failed: %s", self._directory, error)
            reported = None if error is None else error.errno
            if self._stopped.wait(self._period_s):
                break
        if self._file is not None:
            self._file.close()

    def _probe(self) -> OSError | None:
        """Write and sync a block, and return the error, if any.

        The file has no name, so no listing shows it and no crash leaves it. Overwriting it changes no metadata.
        """
        try:
            self._file = self._file or tempfile.TemporaryFile(dir=self._directory, buffering=0)  # noqa: SIM115
            os.pwrite(self._file.fileno(), _BLOCK, 0)
            os.fdatasync(self._file.fileno())
        except OSError as error:
            return error
        return None
