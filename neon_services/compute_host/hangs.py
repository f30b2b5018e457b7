"""Tells a process that hangs from one that is busy or starved: only the former neither runs nor is ready to run.

Time is counted in looks, not by the clock, so a watcher that was itself stalled accuses no process.
"""

import re
from pathlib import Path

PERIOD_S = 3.0
#: After so many periods the hang is reported, so that a standby can be promoted; after the second number the process is killed.
REPORT_AFTER, KILL_AFTER = 4, 6


class Stillness:
    """Counts the periods in which a process has not run, although it has a reason to wake up in each."""

    def __init__(self) -> None:
        self._before: tuple[int, list[str]] | None = None
        self._periods = 0

    def look(self, pid: int, *, is_excused: bool = False) -> int:
        """Return for how many periods the process has stood still. Call this once in each period."""
        switches = _context_switches(pid)
        is_still = not is_excused and self._before == (pid, switches)
        self._before = None if switches is None else (pid, switches)
        self._periods = self._periods + 1 if is_still else 0
        return self._periods


def read_proc(pid: int, name: str) -> str:
    """Return a process's file in /proc, or "" if the process has ended or the kernel does not show the file."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text(errors="replace")
    except OSError:
        return ""


def _context_switches(pid: int) -> list[str] | None:
    """Return the process's counts of context switches, or None if it is runnable or has ended."""
    status = read_proc(pid, "status")
    return None if re.search(r"(?m)^State:\s+[RZ]", status) else re.findall(r"ctxt_switches:\s+(\d+)", status) or None
