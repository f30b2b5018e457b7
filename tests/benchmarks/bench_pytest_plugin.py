"""How long a test waits for a database of its own: the pytest plugin against CREATE DATABASE ... TEMPLATE on stock Postgres.

Run as root: ``python -m tests.benchmarks.bench_pytest_plugin [--megabytes 10 1000] [--tests 12] [--test-seconds 2]``.

Each wait ends with the answer to a first query. The baseline has fsync off, and takes its faster strategy.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

import psycopg

from tests.benchmarks.stock import StockServer
from tests.benchmarks.table import row
from tests.support.control_plane_support import LikeLocal, Project, running_whole

_FIRST_QUERY = "select * from orders limit 1"
_TESTS = f"""
import os, time, psycopg, pytest

@pytest.fixture
def begun(_neon_keeper):
    return time.perf_counter()

@pytest.mark.parametrize("number", range(int(os.environ["TESTS"])))
def test_it(begun, neon_branch, number):
    taken = time.perf_counter()
    with psycopg.connect(neon_branch.connection_string) as connection:
        connection.execute("{_FIRST_QUERY}")
    print(taken - begun, time.perf_counter() - begun, file=open("waits", "a"))
    time.sleep(float(os.environ["TEST_SECONDS"]))
"""


def _fill(uri: str, megabytes: int) -> None:
    with psycopg.connect(uri, autocommit=True) as connection:
        connection.execute(f"create table orders as select n, repeat('x', 950) from generate_series(1, {megabytes * 1024}) n")
        connection.execute("vacuum freeze orders")


def _plugin(whole: LikeLocal, project: Project, directory: Path, tests: int, test_seconds: float) -> list[list[float]]:
    """The waits for the fixture, and those up to the first answer."""
    (directory / "test_it.py").write_text(_TESTS)
    (directory / "waits").write_text("")
    api = {"NEON_API_HOST": f"{whole.control.url}/api/v2", "NEON_API_KEY": whole.control.key}
    environment = os.environ | api | {"TESTS": str(tests), "TEST_SECONDS": str(test_seconds)}
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-pno:asyncio",
        "test_it.py",
        "--neon-project",
        project.path.rpartition("/")[2],
    ]
    subprocess.run(command, cwd=directory, env=environment, check=True, stdout=subprocess.DEVNULL)
    waits = [float(word) for word in (directory / "waits").read_text().split()]
    return [waits[::2], waits[1::2]]


def _template(stock: StockServer, strategy: str) -> float:
    waits = []
    for _ in range(3):
        begun = time.perf_counter()
        stock.query(f"create database copy template source strategy {strategy}")
        with psycopg.connect(stock.uri, dbname="copy") as connection:
            connection.execute(_FIRST_QUERY)
        waits.append(time.perf_counter() - begun)
        stock.query("drop database copy")
    return statistics.median(waits)


def _times(waits: list[float]) -> str:
    return f"{statistics.median(waits) * 1000:.1f} ms (worst: {max(waits) * 1000:.0f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, nargs="+", default=[10, 1000])
    parser.add_argument("--tests", type=int, default=12)
    parser.add_argument("--test-seconds", type=float, default=2)
    options = parser.parse_args()
    with running_whole("bench-pytest", kind=LikeLocal) as whole:
        for megabytes in options.megabytes:
            project, stock = Project(whole, f"{megabytes} MB"), StockServer(whole.base / "stock", whole.major)
            _fill(project.uri(), megabytes)
            project.api("POST", f"{project.path}/endpoints/{project.endpoint()['id']}/suspend")
            try:
                stock.initialise("fsync = off", "full_page_writes = off")
                stock.start()
                stock.query("create database source")
                _fill(f"{stock.uri} dbname=source", megabytes)
                baseline = min(_template(stock, strategy) for strategy in ("wal_log", "file_copy"))
            finally:
                stock.destroy()
            row(f"{megabytes} MB, CREATE DATABASE ... TEMPLATE", f"{baseline * 1000:.0f} ms", "-")
            for seconds in (options.test_seconds, 0):
                fixture, answer = _plugin(whole, project, whole.base, options.tests, seconds)
                what, ratio = f"{megabytes} MB, tests of {seconds:g} s", statistics.median(answer) / baseline
                row(f"{what}, the fixture", _times(fixture), "< 100 ms" if seconds else "-")
                row(f"{what}, up to the first answer / baseline", f"{ratio:.2f}  {_times(answer)}", "-")


if __name__ == "__main__":
    main()
