"""The clients, which are the same for both sides: pgbench, go-tpc, and one that waits for its first answer."""

import json
import os
import re
import statistics
import subprocess
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from urllib.parse import quote, urlencode

import psycopg

from tests.harness.waiting import wait_until
from tests.stories.cluster import REPOSITORY

CLIENTS = 32
_GO_TPC = "github.com/pingcap/go-tpc/cmd/go-tpc@v1.0.12"
_GO_TPC_FILE = REPOSITORY / "build/clients/go-tpc"
_SCALE_PER_GB, _WAREHOUSES_PER_GB = 64, 9.5
_PRIMARY_KEYS = """
    SELECT conrelid::regclass::text, conname, pg_get_constraintdef(oid) FROM pg_constraint
    WHERE contype = 'p' AND connamespace = 'public'::regnamespace
"""


@dataclass(frozen=True)
class Login:
    address: str
    user: str
    password: str
    database: str
    options: str = ""
    port: int = 5432

    @property
    def parameters(self) -> str:
        return urlencode({"sslmode": "require"} | ({"options": self.options} if self.options else {}), quote_via=quote)

    @property
    def uri(self) -> str:
        return f"postgresql://{self.user}:{self.password}@{self.address}:{self.port}/{self.database}?{self.parameters}"

    def sql(self, statement: str):
        with psycopg.connect(self.uri, autocommit=True, connect_timeout=2) as session:
            cursor = session.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def wait_for(self, statement: str) -> None:
        """Try until the statement succeeds, as an application would."""

        def succeeds() -> bool:
            try:
                self.sql(statement)
            except (psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction):
                return False
            return True

        wait_until(succeeds, f"an answer to {statement}", 1800, interval=0.05)


@dataclass(frozen=True)
class Result:
    transactions: int
    rate: float  #: a second
    median_ms: float
    p99_ms: float
    slowest_second: int | None = None


def load_pgbench(login: Login, gigabytes: float) -> None:
    scale = max(1, round(gigabytes * _SCALE_PER_GB))
    subprocess.run(["pgbench", "-iq", "-IdtGvp", f"-s{scale}", login.uri], check=True, stderr=subprocess.DEVNULL)


def pgbench(login: Login, seconds: int, *options: str, clients: int = CLIENTS) -> Result:
    """With ``--rate``, a transaction's time counts from the moment at which it was due.

    The percentiles omit the first tenth of the run, in which new sessions fill their caches.
    """
    with tempfile.TemporaryDirectory() as logs:
        command = ["pgbench", "-nl", "-Mprepared", f"-c{clients}", "-j2", f"-T{seconds}", *options, login.uri]
        subprocess.run(command, cwd=logs, check=True, stdout=subprocess.DEVNULL)
        times_ms, by_second, warm_at = [], Counter(), time.time() - 0.9 * seconds
        for log in Path(logs).iterdir():
            with log.open() as lines:
                for _, _, microseconds, _, second, *_ in map(str.split, lines):
                    by_second[int(second)] += 1
                    if int(second) >= warm_at:
                        times_ms.append(int(microseconds) / 1000)
    percentiles = statistics.quantiles(times_ms, n=100)
    slowest = min(by_second[second] for second in range(min(by_second) + 1, max(by_second)))
    return Result(by_second.total(), by_second.total() / seconds, percentiles[49], percentiles[98], slowest)


def install_tpcc() -> None:
    if not _GO_TPC_FILE.exists():
        subprocess.run(["go", "install", _GO_TPC], env=os.environ | {"GOBIN": str(_GO_TPC_FILE.parent)}, check=True)


def _go_tpc(login: Login, gigabytes: float, *arguments: str) -> str:
    server = ["-H", login.address, "-P", str(login.port), "-U", login.user, "-p", login.password, "-D", login.database]
    size = ["--warehouses", str(max(1, round(gigabytes * _WAREHOUSES_PER_GB)))]
    command = [_GO_TPC_FILE, "tpcc", *arguments, "-d", "postgres", *server, "--conn-params", login.parameters, *size]
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT).stdout


@cache
def _tpcc_rows(gigabytes: float) -> tempfile.TemporaryDirectory:
    return tempfile.TemporaryDirectory()


def load_tpcc(login: Login, gigabytes: float) -> None:
    """go-tpc creates the tables. It writes their rows to files once for both sides, because its inserts are slow."""

    def copy(file: Path) -> None:
        statement = f"COPY {file.name.split('.')[1]} FROM STDIN (FORMAT csv, NULL 'NULL')"
        with file.open() as rows:
            subprocess.run(["psql", "-Xqc", statement, login.uri], stdin=rows, check=True)

    files = Path(_tpcc_rows(gigabytes).name)
    prepare = ["prepare", "--no-check", "--threads", "2", "--output-type", "csv", "--output-dir"]
    with tempfile.TemporaryDirectory() as unused:
        _go_tpc(login, gigabytes, *prepare, *((unused, "--tables", "warehouse") if any(files.iterdir()) else (str(files),)))
    keys = login.sql(_PRIMARY_KEYS)  # an index is quicker to build than to fill
    for table, name, _ in keys:
        login.sql(f"ALTER TABLE {table} DROP CONSTRAINT {name}")
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(copy, sorted(files.iterdir())))
    for table, _, definition in keys:
        login.sql(f"ALTER TABLE {table} ADD {definition}")
    login.sql("VACUUM ANALYZE")


def tpcc(login: Login, seconds: int, gigabytes: float) -> Result:
    """The rate is that of all five kinds of transaction, and the times are those of new orders."""
    limits = ["--threads", str(CLIENTS), "--time", f"{seconds}s", "--interval", f"{2 * seconds}s", "--max-measure-latency=60s"]
    said = _go_tpc(login, gigabytes, "run", *limits, "--output", "json")
    kinds = {one["Operation"]: one for line in re.findall(r"^\[\{.*Operation.*", said, re.M) for one in json.loads(line)}
    count, orders = sum(int(one["Count"]) for name, one in kinds.items() if not name.endswith("_ERR")), kinds["NEW_ORDER"]
    return Result(count, count / seconds, float(orders["50th(ms)"]), float(orders["99th(ms)"]))


def timed(work, *arguments) -> float:
    """Return the seconds from the start of ``work`` to the first row from the server whose login it returns."""
    began = time.monotonic()
    work(*arguments).wait_for("SELECT * FROM pgbench_accounts WHERE aid = 77777")
    return time.monotonic() - began
