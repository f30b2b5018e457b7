"""Whether this host has CPU time to spare."""

import os
from pathlib import Path


def cpus_are_busy() -> bool:
    """Whether every CPU has a task to run, not counting the caller; or had, on average, in the last minute."""
    minute, _, _, tasks, _ = Path("/proc/loadavg").read_text().split()
    return max(int(tasks.partition("/")[0]) - 1, float(minute)) >= len(os.sched_getaffinity(0))
