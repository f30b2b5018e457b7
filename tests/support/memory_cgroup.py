"""A memory limit that the kernel enforces, under cgroup v1 or v2."""

import contextlib
import os
import re
from pathlib import Path

_CGROUPS = Path("/sys/fs/cgroup")


def _move(pids, group):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):  # it has ended since it was listed
            (group / "cgroup.procs").write_text(str(pid))


def _layout(megabytes):
    """Return this process's group, the parent of the new one, the new one's settings, and its file that counts kills."""
    membership = Path("/proc/self/cgroup").read_text()
    if legacy := re.search(r":memory:/(.*)", membership):
        own = _CGROUPS / "memory" / legacy[1]
        return own, own, {"memory.limit_in_bytes": f"{megabytes}M", "memory.swappiness": "0"}, "memory.oom_control"
    # Under v2 only the root can both have processes and limit its children.
    enabled = _CGROUPS / "cgroup.subtree_control"
    assert "memory" in enabled.read_text().split(), f"this test needs the memory controller: echo +memory > {enabled}"
    own = _CGROUPS / re.search(r"(?m)^0::/(.*)", membership)[1]
    return own, _CGROUPS, {"memory.max": f"{megabytes}M", "memory.swap.max": "0"}, "memory.events"


@contextlib.contextmanager
def limited(pids, megabytes):
    """Limits what these processes and their children allocate from now on. Gives a function that counts the kernel's kills."""
    own, parent, settings, events = _layout(megabytes)
    (group := parent / f"neon-test-{os.getpid()}").mkdir()
    try:
        for name, value in settings.items():
            if name != "memory.swap.max" or (group / name).exists():  # a kernel without swap has no such file
                (group / name).write_text(value)
        _move(pids, group)
        yield lambda: int(re.search(r"oom_kill (\d+)", (group / events).read_text())[1])
    finally:
        while left := (group / "cgroup.procs").read_text().split():
            _move(left, own)
        group.rmdir()
