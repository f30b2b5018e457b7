"""Cold start: the time from connecting to a suspended endpoint to the first row, for databases that are large or old.

Run as root: ``python -m tests.benchmarks.bench_wake [--times 20] [--scale 1] [--cold]``. The whole system runs on
loopback, and the client connects through the proxy. The cases take turns, so that a noisy machine disturbs all alike. The
baseline is a stock Postgres that was shut down cleanly, from ``pg_ctl start`` to the first row, without TLS and passwords.
"""

import argparse
import asyncio
import statistics
import subprocess
import time
from collections import defaultdict
from pathlib import Path

import numpy as np
import psycopg

from neon_services.local.processes import AS_USER, give_to_services, make_directory
from neon_services.pageserver.tenants.bootstrap import run_initdb
from tests.benchmarks.table import row
from tests.support.control_plane_support import Project, Whole, import_project, running_whole
from tests.support.stock_server import StockServer

_XIDS_PER_SEGMENT = 1 << 20
_BASELINE = "stock Postgres, empty"
_PAUSE_S = 0.3  # in which the files of the last compute are deleted, and the pageserver ingests its last WAL
_ONE_ROW = "create table t (id int primary key, text text); insert into t values (1, 'a')"


class Case:
    """An endpoint with a table ``t``."""

    def __init__(self, project: Project, branch: str | None = None) -> None:
        self._project = project
        self._path = f"{project.path}/endpoints/{project.endpoint(branch)['id']}"
        self._uri = project.uri(branch)

    def suspend(self) -> None:
        assert self._project.api("POST", f"{self._path}/suspend")["endpoint"]["current_state"] == "idle"

    def read(self) -> None:
        assert self._project.query("select text from t where id = 1", uri=self._uri) == [("a",)]


class StockCase:
    """The same on a stock server, which its client has to start."""

    def __init__(self, server: StockServer) -> None:
        self._server, self._runs = server, True
        server.initialise()
        server.start()
        server.query(_ONE_ROW)

    def suspend(self) -> None:
        self._server.stop()
        self._runs = False

    def read(self) -> None:
        if not self._runs:
            # With -w, pg_ctl would look only every 100 ms.
            self._server.program("pg_ctl", "-D", str(self._server.pgdata), "-l", str(self._server.log), "-W", "start")
            self._runs = True
        deadline = time.monotonic() + 60
        while True:
            try:
                assert self._server.query("select text from t where id = 1") == [("a",)]
                return
            except psycopg.OperationalError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.005)


def empty(whole: Whole) -> Case:
    project = Project(whole, "empty")
    project.query(_ONE_ROW)
    return Case(project)


def large(whole: Whole, megabytes: int) -> Case:
    project = Project(whole, "large")
    project.query(f"{_ONE_ROW}; insert into t select n, repeat(md5(n::text), 32) from generate_series(2, {megabytes * 800}) n")
    return Case(project)


def many_tables(whole: Whole, tables: int) -> Case:
    project = Project(whole, "tables")
    with psycopg.connect(project.uri(), autocommit=True) as session:
        session.execute(_ONE_ROW)
        for first in range(0, tables, 100):
            session.execute(";".join(_ONE_ROW.replace(" t ", f" t{n} ") for n in range(first, min(first + 100, tables))))
    return Case(project)


def old(whole: Whole, segments: int) -> Case:
    """An imported cluster with so many segments of pg_xact, in which one transaction in a hundred has aborted."""
    make_directory(whole.base / "old")
    data, programs = whole.base / "old" / "data", Path(f"/usr/lib/postgresql/{whole.major}/bin")
    asyncio.run(run_initdb(programs, data, whole.major))
    next_xid = segments * _XIDS_PER_SEGMENT - 100_000
    subprocess.run([programs / "pg_resetwal", "-x", str(next_xid), "-D", data], check=True, capture_output=True, **AS_USER)
    random = np.random.default_rng(1)
    for segment in range(segments):
        statuses = np.where(random.random(_XIDS_PER_SEGMENT) < 0.01, 2, 1).astype(np.uint8)
        statuses[: 0 if segment else 32768] = 1  # those of initdb
        statuses[next_xid - segment * _XIDS_PER_SEGMENT :] = 0
        path = data / "pg_xact" / f"{segment:04X}"
        path.write_bytes(np.bitwise_or.reduce(statuses.reshape(-1, 4) << np.array([0, 2, 4, 6], np.uint8), axis=1).tobytes())
        give_to_services(path)
    project = Project.existing(whole, import_project(whole, data))
    branch = f"{project.path}/branches/{project.main}"
    project.api("POST", f"{project.path}/endpoints", {"endpoint": {"branch_id": project.main}})
    project.api("POST", f"{branch}/roles", {"role": {"name": "neondb_owner"}})
    project.api("POST", f"{branch}/databases", {"database": {"name": "neondb", "owner_name": "neondb_owner"}})
    project.query(_ONE_ROW)
    return Case(project)


def deep(whole: Whole, depth: int) -> Case:
    project = Project(whole, "deep")
    project.query(_ONE_ROW)
    branch = project.main
    for level in range(depth):
        parent, branch = branch, project.make_branch(f"level-{level}", parent_id=branch)
        project.query(f"insert into t values ({level + 2}, 'b')", branch)
        Case(project, parent).suspend()
    return Case(project, branch)


def make_cases(whole: Whole, scale: float) -> dict[str, Case]:
    megabytes, tables, segments, depth = (max(1, round(count * scale)) for count in (200, 10_000, 188, 30))
    return {
        "empty": empty(whole),
        f"a table of {megabytes} MB": large(whole, megabytes),
        f"{tables:,} tables": many_tables(whole, tables),
        f"{segments / 4:.0f} MiB of pg_xact": old(whole, segments),
        f"branch depth {depth}": deep(whole, depth),
    }


def measure(cases: dict[str, Case | StockCase], times: int) -> None:
    taken: dict[tuple[str, str], list[float]] = defaultdict(list)
    for name, case in cases.items():
        began = time.perf_counter()
        case.suspend()
        row(f"{name}: suspension after loading", f"{(time.perf_counter() - began) * 1e3:.0f} ms", "(stated)")
    for _ in range(times):
        for name, case in cases.items():
            time.sleep(_PAUSE_S)
            for step, action in (("cold", case.read), ("warm", case.read), ("suspend", case.suspend)):
                began = time.perf_counter()
                action()
                taken[name, step].append((time.perf_counter() - began) * 1e3)
    targets = {"empty": "<= 200 ms", _BASELINE: "(stated)"}
    for name in cases:
        cold, warm, suspend = (statistics.median(taken[name, step]) for step in ("cold", "warm", "suspend"))
        ratio = cold / statistics.median(taken[_BASELINE, "cold"])
        slowest = max(taken[name, "cold"])
        figure = f"{cold:.0f} / {warm:.0f} ms, {ratio:.2f} x baseline, slowest {slowest:.0f}, suspend {suspend:.0f}"
        row(f"{name}: first row, suspended / running, median", figure, targets.get(name, "<= 400 ms"))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.bench_wake", description=__doc__)
    parser.add_argument("--times", type=int, default=20)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the sizes of all cases")
    parser.add_argument("--cold", action="store_true", help="as on another host: without the cache of the last run")
    options = parser.parse_args()
    with running_whole("wake", agent_options=["--no-warm-wake"] * options.cold) as whole:
        stock = StockServer(whole.base / "stock", whole.major)
        try:
            measure(make_cases(whole, options.scale) | {_BASELINE: StockCase(stock)}, options.times)
        finally:
            stock.destroy()


if __name__ == "__main__":
    main()
