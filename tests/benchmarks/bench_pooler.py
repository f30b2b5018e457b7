"""pgbench with thousands of clients on the pooled name of a one-unit endpoint, against a few direct ones.

Run as root, with PgBouncer 1.24 or later: ``python -m tests.benchmarks.bench_pooler [--clients 5000]``; on Debian 12 through
``python -m tests.oracles.suites.other_release``.

All clients come from one address, so the proxy's limits for an address are raised. Those for an endpoint are the defaults.
"""

import argparse
import resource
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg

from tests.benchmarks import pgbench
from tests.benchmarks.table import row
from tests.support.control_plane_support import Project, running_whole

_BACKENDS = "select count(*) from pg_stat_activity where usename = current_user and pid <> pg_backend_pid()"


def peak_mb(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM")) / 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=5000)
    parser.add_argument("--seconds", type=int, default=10, help="of transactions, besides the time to connect")
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with running_whole("bench-pooler") as whole:
        proxy = whole.control.proxy
        proxy.stop()
        proxy.argv += ["--client-max-connections", "20000", "--client-rps-limit", "1000@1s"]
        whole.control.start(lambda process: process.start() if process is proxy else None)
        project = Project(whole, "pooler")
        direct, name = project.uri(), project.endpoint()["id"]
        pooled = direct.replace(f"{name}.", f"{name}-pooler.") + "&channel_binding=require"
        assert project.query("select inet_client_addr()", uri=pooled) == [(None,)], project.endpoint().get("pooler_notice")
        pgbench.load(whole.major, direct, 10)
        for workload, flag in (("read-only", "-S"), ("simple updates", "-N")):
            ratio, ours, theirs = pgbench.paired(whole.major, pooled, direct, [flag, "-c", "32"], options.seconds // 2, 2)
            row(f"{workload}, 32 clients, pooled / direct", f"{ours:,.0f} / {theirs:,.0f} tps = {ratio:.2f} x", "(stated)")
        before = peak_mb(proxy.popen.pid)
        with ThreadPoolExecutor(1) as thread, psycopg.connect(direct, autocommit=True) as session:
            seconds = options.seconds + options.clients // 60
            # pgbench prepares synchronously, and would wait for a backend that another client of its thread holds
            arguments = ["-N", "-M", "extended", "-c", str(options.clients), "-j", "4"]
            run = thread.submit(pgbench.tps, whole.major, pooled, arguments, seconds)
            most = 0
            while not run.done():
                most = max(most, session.execute(f"{_BACKENDS} and (select pg_sleep(1)) is not null").fetchone()[0])
            rate = run.result()
        figure = f"{rate:,.0f} tps = {rate / theirs:.2f} x direct, {most} backends"
        row(f"simple updates, {options.clients:,} pooled clients", figure, "no error")
        row(
            "the proxy's memory for each", f"{(peak_mb(proxy.popen.pid) - before) * 1024 / options.clients:.0f} KiB", "(stated)"
        )


if __name__ == "__main__":
    main()
