"""A commit while 32 timelines write to the same safekeepers, whose syncs each take 2 ms.

Run as root: ``python -m tests.benchmarks.bench_syncs [--timelines 32] [--rate 15]``. Each timeline has a real compute, and a
pgbench that inserts rows at random moments. The delay replaces the safekeepers' syncs, so waits count and the disk does not.
"""

import argparse
import statistics
import subprocess
import tempfile
from pathlib import Path

from tests.benchmarks.table import row
from tests.support.control_plane_support import Project, Whole, running_whole

_DELAY_US = 2000


class SlowDisks(Whole):
    def start(self):
        library, source = self.base / "slow_sync.so", Path(__file__).with_name("slow_sync.c")
        flags = ["-Wall", "-Wextra", "-Werror", "-D_GNU_SOURCE", f"-DSYNC_DELAY_US={_DELAY_US}", "-shared", "-fPIC"]
        subprocess.run(["cc", *flags, "-o", library, source], check=True)
        for member in self.safekeepers:
            member.process.environment["LD_PRELOAD"] = str(library)
        super().start()


def latencies_us(uris, rate, seconds):
    """Of all commits, without the time for which they were overdue."""
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, "insert.sql").write_text("insert into t values (1)")
        argv = ["pgbench", "-nl", "-Mprepared", f"-R{rate}", f"-T{seconds}", "-finsert.sql"]
        clients = [subprocess.Popen([*argv, uri], cwd=scratch, stdout=subprocess.DEVNULL) for uri in uris]
        assert {client.wait() for client in clients} == {0}
        lines = [line.split() for log in Path(scratch).glob("pgbench_log*") for line in log.read_text().splitlines()]
    return [int(line[2]) - int(line[6]) for line in lines]


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.bench_syncs", description=__doc__)
    parser.add_argument("--timelines", type=int, default=32)
    parser.add_argument("--rate", type=int, default=15, help="commits a second of each timeline")
    parser.add_argument("--seconds", type=int, default=15)
    arguments = parser.parse_args()
    with running_whole("syncs", kind=SlowDisks) as whole:
        project = Project(whole, "syncs")
        project.query("create table t (n int)")
        branches = [project.make_branch(f"writer-{number}") for number in range(arguments.timelines)]
        for branch in branches:
            project.query("insert into t values (0)", branch)
        uris = [project.uri(branch) for branch in branches]
        for count in (1, arguments.timelines):
            found = latencies_us(uris[:count], arguments.rate, arguments.seconds)
            median, slow = (statistics.quantiles(found, n=10)[at] / _DELAY_US for at in (4, 8))
            what = f"a commit, timelines that write: {count}, {len(found) / arguments.seconds:.0f} commits/s"
            row(what, f"{median:.1f} delays, and {slow:.1f} at the 90th percentile", "3 delays")


if __name__ == "__main__":
    main()
