"""A memory limit that the kernel enforces. The group is below this process's own, which needs cgroup v1."""

import contextlib
import os
import re
from pathlib import Path

MEMORY_CONTROLLER = Path("/sys/fs/cgroup/memory")


def _move(pids, group):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):  # it has ended since it was listed
            (group / "cgroup.procs").write_text(str(pid))


@contextlib.contextmanager
def limited(pids, megabytes):
    """Limits what these processes and their children allocate from now on. Gives a function that counts the kernel's kills."""
    own = MEMORY_CONTROLLER / re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text())[1]
    (group := own / f"neon-test-{os.getpid()}").mkdir()
    try:
        (group / "memory.limit_in_bytes").write_text(f"{megabytes}M")
        (group / "memory.swappiness").write_text("0")
        _move(pids, group)
        yield lambda: int(re.search(r"oom_kill (\d+)", (group / "memory.oom_control").read_text())[1])
    finally:
        while left := (group / "cgroup.procs").read_text().split():
            _move(left, own)
        group.rmdir()
