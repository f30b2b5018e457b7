"""From the loss of a node under load to the next acknowledged commit or uncached read, through the proxy.

Run as root: ``python -m tests.benchmarks.bench_failover [--times 5]``

A compute host loses power by SIGSTOP to all its processes, so its connections stay open and silent. A pageserver is killed,
because on loopback a stopped one would still take connections.
"""

import argparse
import contextlib
import statistics
import time

import psycopg

from tests.benchmarks import pgbench
from tests.benchmarks.table import row
from tests.support.cluster import wait_until
from tests.support.failover_support import Redundant, Served, running_redundant
from tests.support.histories import Clients

_SCAN = "select sum(abalance) from pgbench_accounts"


def lose_compute_host(project: Served, clients: Clients) -> tuple[float, float]:
    """Seconds until a client that had a session has committed again, and for its first scan then."""
    project.wait_until_watched()
    done, lost = clients.history.acknowledged, project.host
    wait_until(lambda: clients.history.acknowledged > done + 1000, "commits", 60)
    with psycopg.connect(project.address, autocommit=True) as session:
        begun = time.perf_counter()
        lost.freeze()
        with contextlib.suppress(psycopg.OperationalError):
            session.execute("select 1")
    with psycopg.connect(project.address, autocommit=True) as session:
        session.execute("update pgbench_branches set bbalance = bbalance + 1 where bid = 1")
        committed = time.perf_counter()
        session.execute(_SCAN)
        scanned = time.perf_counter()
    lost.kill()
    lost.start()
    return committed - begun, scanned - committed


def warmth(project: Served) -> float:
    """Read-only pgbench's rate in the first 5 s after a failover, divided by its rate before."""
    project.wait_until_watched()
    *_, before = (pgbench.tps(project.whole.major, project.address, ["-S", "-c4"], 5) for _ in range(2))
    (lost := project.host).kill()
    project.query("select 1", uri=project.address)
    after = pgbench.tps(project.whole.major, project.address, ["-S", "-c4"], 5)
    lost.start()
    return after / before


def drain(project: Served) -> float:
    """The longest wait for a commit while the endpoint leaves its host, with all of pgbench's table dirty."""
    project.wait_until_watched()
    project.query("update pgbench_accounts set abalance = abalance + 1 where aid % 30 = 0")
    host, commit = f"/compute_host/{project.host.name}/config", "update pgbench_branches set bbalance = 0 where bid = 1"
    with psycopg.connect(project.address, autocommit=True) as session, contextlib.suppress(psycopg.OperationalError):
        project.whole.control.operate("PUT", host, {"scheduling": "Draining"})
        for _ in range(100_000):
            session.execute(commit)
            last = time.perf_counter()
        raise AssertionError("the endpoint has not moved")
    project.query(commit, uri=project.address)
    seconds = time.perf_counter() - last
    project.whole.control.operate("PUT", host, {"scheduling": "Active"})
    return seconds


def lose_pageserver(whole: Redundant, project: Served) -> float:
    """Seconds until a session has read a page that its compute lacks."""
    tenant = project.stored().tenant

    def layers(node_id: int | None) -> set[str]:
        base = whole.base if node_id == 1 else whole.base / "second"
        return {path.name for path in (base / "pageserver/tenants" / tenant).glob("timelines/*/*-v1-????????")}

    project.api("POST", f"{project.path}/endpoints/{project.endpoint_id}/restart")
    wait_until(lambda: (now := project.stored()).secondary and layers(now.secondary) >= layers(now.pageserver), "copies", 120)
    lost = whole.pageservers[project.stored().pageserver]
    with psycopg.connect(project.address, autocommit=True) as session:
        begun = time.perf_counter()
        lost.kill()
        session.execute("select * from never_read limit 1")
        seconds = time.perf_counter() - begun
    lost.start()
    return seconds


def report(what: str, seconds: list[float], target: str) -> None:
    row(what, f"median {statistics.median(seconds):.2f} s, slowest {max(seconds):.2f} s", target)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--times", type=int, default=5)
    times = range(parser.parse_args().times)
    with running_redundant("bench-failover") as whole:
        project = Served(whole, "failover", standby=False)
        pgbench.load(whole.major, project.address, 10)
        project.query("create table never_read as select 1 as one")
        clients = Clients(lambda: psycopg.connect(project.address, autocommit=True, connect_timeout=30), 1)
        clients.prepare()
        clients.start()
        for standby, name, target in ((True, "with a standby", "<= 15 s"), (False, "without", "<= 15 s")):
            project.change(standby=standby)
            commits, scans = zip(*(lose_compute_host(project, clients) for _ in times), strict=True)
            report(f"compute host lost, {name}: next commit", list(commits), target)
            report("then a scan of 130 MB", list(scans), "(stated)")
            report(f"compute host drained, {name}: pause", [drain(project) for _ in times], "< 3 s")
        clients.stop()
        row("violations in the clients' history", str(len(clients.verdict())), "0")
        for standby in (True, False):
            project.change(standby=standby, settings={"pg_settings": {"neon.hot_pages_interval": "2s"}})
            ratio = statistics.median(warmth(project) for _ in times)
            row(f"reads in the 5 s after a failover / before, {standby=}", f"{ratio:.2f}", "0.8")
        whole.add_pageserver()
        report("pageserver lost: next uncached read", [lose_pageserver(whole, project) for _ in times], "<= 5 s")


if __name__ == "__main__":
    main()
