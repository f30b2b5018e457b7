"""A logical follower: the comparison of rows, against pg_dump of the source to /dev/null, and the pause of the cutover.

Run as root: ``python -m tests.benchmarks.bench_cutover [--scale 70]``. The source shares the CPUs with the whole cluster.
"""

import argparse

from tests.benchmarks.bench_large_database import timed_s
from tests.benchmarks.table import row
from tests.support.compute_fixture import run
from tests.support.control_plane_support import running_whole
from tests.support.follow_support import Follows, Sources


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=70, help="of pgbench (default 70: 1 GB)")
    scale = parser.parse_args().scale
    with running_whole("cutover") as whole, Sources(whole.base) as sources:
        source = sources.managed()
        login = f"host={source.sockets} port={source.port} user=mover dbname=shop"
        run(source.bin / "pgbench", "-iq", f"-s{scale}", login, timeout=3600)
        source.sql("drop table pgbench_history")
        project = Follows.begin(whole, source, method="logical")
        row("the first copy", f"{timed_s(lambda: project.wait_for(timeout=3600)):.0f} s", "(stated)")
        ours = timed_s(project.compare)
        assert project.status()["comparison"]["state"] == "passed"
        dump = timed_s(lambda: run(source.bin / "pg_dump", "--no-sync", "-f/dev/null", login, timeout=3600))
        row("the comparison of rows / pg_dump", f"{ours / dump:.1f}  ({ours:.1f} / {dump:.1f} s)", "(stated)")
        steps = source.fence, project.cut_over, lambda: project.sql("insert into orders default values")
        row("from the source's fence to the first commit here", f"{sum(map(timed_s, steps)):.1f} s", "< 5 s")


if __name__ == "__main__":
    main()
