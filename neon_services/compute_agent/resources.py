"""The CPU time and memory of an endpoint's processes, as the kernel counts them.

Memory is private and shared memory. It excludes the page cache, which grows until it reaches the endpoint's limit.
"""

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

CPU_PERIOD_US = 100_000


@dataclass(frozen=True, slots=True)
class Resources:
    """An endpoint's CPU time and memory. A field is None if it is unknown."""

    cpu_s: float | None = None  #: the CPU time since the compute's start
    memory_bytes: int | None = None
    throttled_periods: int = 0  #: in so many periods of ``cpu.max``, the endpoint has waited for its limit
    host_idle_s: float = 0  #: the idle time of all of the host's CPUs


def _sum_of(path: Path, *names: str) -> int:
    return sum(int(words[1]) for words in map(str.split, path.read_text().splitlines()) if words[0] in names)


def of_cgroup(group: Path) -> Resources:
    """Read a control group's CPU time and memory. ``cpu.stat`` exists even without the CPU controller. Raises OSError."""
    memory = group / "memory.stat"
    cpu_s = _sum_of(group / "cpu.stat", "usage_usec") / 1e6
    with open("/proc/stat") as host:
        idle_s = sum(map(int, host.readline().split()[4:6])) / os.sysconf("SC_CLK_TCK")  # with the waits for disks
    throttled = _sum_of(group / "cpu.stat", "nr_throttled")
    return Resources(cpu_s, _sum_of(memory, "anon", "shmem") if memory.exists() else None, throttled, idle_s)


def of_process_tree(root: int) -> Resources:
    """Measure a process and its descendants, including the CPU time of those that have ended. Raises OSError."""
    children: dict[int, list[int]] = {}
    ticks: dict[int, int] = {}
    for pid in (int(path.name) for path in Path("/proc").iterdir() if path.name.isdecimal()):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # it has ended, or is not ours
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            children.setdefault(int(fields[1]), []).append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))  # utime, stime, cutime, cstime
    if root not in ticks:
        return Resources()
    tree, memory_kb = [root], 0
    for pid in tree:
        tree += children.pop(pid, ())
        with contextlib.suppress(FileNotFoundError, ProcessLookupError, PermissionError):  # it has ended
            memory_kb += _sum_of(Path(f"/proc/{pid}/smaps_rollup"), "Pss_Anon:", "Pss_Shmem:")
    return Resources(sum(ticks[pid] for pid in tree) / os.sysconf("SC_CLK_TCK"), memory_kb << 10 or None)
