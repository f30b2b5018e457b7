"""What endpoints cost that nobody uses: the whole system on loopback with one that sleeps, and with many.

Run as root: ``python -m tests.benchmarks.bench_idle [--endpoints 100] [--seconds 30] [--after 660]``. After ten minutes the
pageserver has put what was written last into the bucket; until then services still talk about each branch.
"""

import argparse
import os
import time
from pathlib import Path

from neon_services.local.processes import descendants
from tests.benchmarks.bench_cold_reads import processor_s
from tests.benchmarks.table import row
from tests.support.control_plane_support import Project, Whole, running_whole


def memory_mb(pid: int) -> float:
    """What a process has in memory; of what it shares, its part."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


def disk_mb(directory: Path) -> float:
    return sum(path.lstat().st_blocks for path in directory.rglob("*")) / 2048


def costs(whole: Whole, seconds: float) -> str:
    """Of all processes, and of the compute host's disk."""
    pids = descendants(os.getpid())
    before = {pid: processor_s(pid) for pid in pids}
    time.sleep(seconds)  # the measurement's length
    used = sum(processor_s(pid) - before[pid] for pid in pids) / seconds
    assert set(descendants(os.getpid())) == set(pids), "something was started or ended meanwhile"
    disk = disk_mb(whole.base / "compute_agent")
    return f"{used:.1%} of a core, {sum(map(memory_mb, pids)):.0f} MB, {len(pids)} processes, {disk:.1f} MB of disk"


def main() -> None:
    """Print all rows."""
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.bench_idle", description=__doc__)
    parser.add_argument("--endpoints", type=int, default=100)
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--after", type=float, default=660, help="seconds that the endpoints have slept before it is measured")
    options = parser.parse_args()
    with running_whole("idle") as whole:
        project = Project(whole, "idle")
        made = 0
        for count in (1, options.endpoints):
            while made < count:
                branch = project.main if made == 0 else project.make_branch(f"b{made}")
                project.query(f"create table t{made} as select 1", branch)
                suspended = project.api("POST", f"{project.path}/endpoints/{project.endpoint(branch)['id']}/suspend")
                assert suspended["endpoint"]["current_state"] == "idle"
                made += 1
            time.sleep(options.after)
            row(f"everything with sleeping endpoints: {count}", costs(whole, options.seconds), "nearly nothing for each")


if __name__ == "__main__":
    main()
