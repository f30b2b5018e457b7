"""What following costs a source, how soon its commits can be branched, and how long a cutover takes.

Run as root: ``python -m tests.benchmarks.bench_follow [--scales 1 50]``
"""

import argparse
import contextlib
import subprocess
import time
from statistics import median

from neon_services.local.processes import AS_USER
from tests.benchmarks import pgbench
from tests.benchmarks.table import row
from tests.support.control_plane_support import running_whole
from tests.support.follow_support import Follows, Sources

_LOAD = ["-N", "-c", "4", "-j", "2"]


def _conninfo(source):
    return f"host={source.sockets} port={source.port} user=postgres dbname=shop"


def _source(sources, scale):
    source = sources.primary(fsync="on", shared_buffers="256MB", max_wal_size="4GB")
    pgbench.load(source.major, _conninfo(source), scale)
    source.sql("checkpoint")
    return source


def _cpu_s(pid):
    with open(f"/proc/{pid}/schedstat") as figures:
        return int(figures.read().split()[0]) / 1e9


def _measure(source, seconds):
    """Transactions a second, and the WAL sender's CPU time for each."""
    ((sender,),) = source.sql("select pid from pg_stat_replication where sent_lsn is not null")
    before, tps = _cpu_s(sender), pgbench.tps(source.major, _conninfo(source), _LOAD, seconds)
    return tps, (_cpu_s(sender) - before) / (tps * seconds)


def throughput(whole, sources, options):
    """Two equal sources, of which the idle one costs nothing."""
    followed, replicated = _source(sources, 10), _source(sources, 10)
    project = Follows.begin(whole, followed).wait_for(timeout=300)
    sources.standby(replicated, primary_conninfo=_conninfo(replicated)).wait_for(replicated)
    pairs = [(_measure(followed, options.seconds), _measure(replicated, options.seconds)) for _ in range(options.pairs)]
    for field, what, target in ((0, "pgbench at the source", ">= 1.0"), (1, "its WAL sender's CPU time", "<= 1.0")):
        ratios = sorted(ours[field] / theirs[field] for ours, theirs in pairs)
        row(f"{what}, followed / with a stock standby", f"{median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})", target)
    freshness(project, followed)
    project.purge()


def freshness(project, source):
    command, times = [source.bin / "pgbench", "-n", "-T", "120", *_LOAD, _conninfo(source)], []
    with subprocess.Popen(command, cwd="/", **AS_USER) as load, contextlib.ExitStack() as end:
        end.callback(load.kill)
        for _ in range(10):
            ((number,),) = source.sql("insert into orders (note) values ('now') returning id")
            begun = time.monotonic()
            branch = project.api("POST", f"{project.path}/branches", {})["branch"]["id"]
            times.append(time.monotonic() - begun)
            project.add_endpoint(branch)
            assert project.sql("select max(id) from orders", branch=branch) == [(number,)]
            project.api("DELETE", f"{project.of(branch)}?hard_delete=true")
    row("from a commit under pgbench to a branch with it", f"{median(times):.2f} s (worst of 10: {max(times):.2f})", "< 1 s")


def cutover(whole, sources, scale):
    source = _source(sources, scale)
    megabytes = source.sql("select pg_database_size('shop') >> 20")[0][0]
    begun = time.monotonic()
    sources.copy(source, "--wal-method=none")
    stock_s, begun = time.monotonic() - begun, time.monotonic()
    project = Follows.begin(whole, source).wait_for(timeout=3600)
    ours_s = time.monotonic() - begun
    row(f"the first copy of {megabytes} MiB, and pg_basebackup", f"{ours_s:.1f} s, {stock_s:.1f} s", "none")
    pgbench.tps(source.major, _conninfo(source), _LOAD, 3)
    source.stop()
    begun = time.monotonic()
    project.cut_over()
    project.sql("insert into orders (note) values ('here')")
    row(f"from the source's stop to the first commit, {megabytes} MiB", f"{time.monotonic() - begun:.1f} s", "< 5 s")
    project.purge()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scales", type=int, nargs="*", default=[1, 100], help="of pgbench's tables, for the cutovers")
    parser.add_argument("--seconds", type=int, default=6)
    parser.add_argument("--pairs", type=int, default=5)
    options = parser.parse_args()
    with running_whole("bench-follow", agent_options=()) as whole:
        with Sources(whole.base) as sources:
            throughput(whole, sources, options)
        for scale in options.scales:
            with Sources(whole.base) as sources:
                cutover(whole, sources, scale)


if __name__ == "__main__":
    main()
