"""pgbench by the path that users take, through the proxy with TLS, against stock Postgres with TLS behind PgBouncer.

Run as root: ``python -m tests.benchmarks.bench_proxy [--scale 10] [--seconds 5] [--pairs 5]``

Both sides have default settings and warm caches, and encrypt both hops. PgBouncer pools sessions, and for writes stock
Postgres has one synchronous standby. Before that, one client compares the proxy with a direct connection to the same server.
"""

import argparse
import contextlib
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial

import psycopg

from neon_services.local.processes import Process
from tests.benchmarks import pgbench
from tests.benchmarks.table import row
from tests.support.cluster import free_port, make_directory, wait_until
from tests.support.control_plane_support import Project, Whole, running_whole
from tests.support.proxy_support import running_front
from tests.support.stock_server import with_standby

_PGBOUNCER = "/usr/sbin/pgbouncer"


@contextlib.contextmanager
def stock_behind_pgbouncer(whole: Whole) -> Iterator[str]:
    """The connection string."""
    directory, port = whole.base / "stock", free_port()
    certificate, key = (whole.base / "tls" / name for name in ("server.crt", "server.key"))
    make_directory(directory)
    with contextlib.ExitStack() as stack:
        primary, _ = stack.enter_context(
            with_standby(directory, whole.major, ssl="on", ssl_cert_file=certificate, ssl_key_file=key)
        )
        (directory / "users").write_text('"cloud_admin" ""\n')
        (directory / "pgbouncer.ini").write_text(
            f"[databases]\npostgres = host=127.0.0.1 port={primary.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            f"auth_type = trust\nauth_file = {directory / 'users'}\ndefault_pool_size = 80\nserver_tls_sslmode = require\n"
            f"client_tls_sslmode = require\nclient_tls_cert_file = {certificate}\nclient_tls_key_file = {key}\n"
        )
        bouncer = Process("pgbouncer", [_PGBOUNCER, str(directory / "pgbouncer.ini")], directory, {})
        bouncer.start()
        stack.callback(bouncer.kill)
        uri = f"host=127.0.0.1 port={port} user=cloud_admin dbname=postgres sslmode=require"
        wait_until(lambda: psycopg.connect(uri).close() is None, "PgBouncer")
        yield uri


def compare(what: str, ways: tuple[Callable[[], object], Callable[[], object]], count: int) -> None:
    """Print how much longer something takes the first way than the second, done in turns, so that others disturb both."""
    times: tuple[list[float], list[float]] = ([], [])
    for _ in range(count):
        for do, column in zip(ways, times, strict=True):
            before = time.perf_counter()
            do()
            column.append((time.perf_counter() - before) * 1e6)
    for part, name in ((0, "the fastest tenth"), (4, "the median")):
        ours, base = (statistics.quantiles(column, n=10)[part] for column in times)
        row(f"time per {what}, proxy / direct, {name}", f"{ours / base:.2f} ({ours:.0f} / {base:.0f} us)", "(stated)")


def latencies() -> None:
    with running_front() as front:
        ends = front.connstr(), front.connstr(port=str(front.server.port))
        proxied, direct = (partial(psycopg.connect, connection) for connection in ends)
        compare("connection", (lambda: proxied().close(), lambda: direct().close()), 100)
        with proxied(autocommit=True) as one, direct(autocommit=True) as other:
            first, second = (partial(session.execute, "select 1", prepare=True) for session in (one, other))
            compare("query", (first, second), 20_000)


def _sysbench(uri: str, *arguments: str) -> str:
    info = psycopg.conninfo.conninfo_to_dict(uri)
    login = [
        f"--pgsql-{name.removesuffix('name')}={info.get(name, '')}" for name in ("host", "port", "user", "password", "dbname")
    ]
    command = ["/usr/bin/sysbench", "oltp_read_write", "--db-driver=pgsql", "--table-size=100000", "--rand-type=uniform"]
    return subprocess.check_output(
        [*command, *login, *arguments], env={"PGHOSTADDR": "127.0.0.1", "PGSSLMODE": info["sslmode"]}, text=True
    )


def cost_of_the_hop(whole: Whole, stock: str, options: argparse.Namespace) -> None:
    """sysbench sends 20 small statements for each transaction, so it shows the cost of a message most."""
    for name, through in (("the proxy", Project(whole, "sysbench").uri()), ("PgBouncer", stock)):
        _sysbench(through, "prepare")
        with psycopg.connect(through) as session:
            direct = partial(psycopg.conninfo.make_conninfo, through, port=session.execute("show port").fetchone()[0])
        ways, run = (through, direct(), direct(sslmode="disable")), ("--threads=8", f"--time={options.seconds}", "run")
        rounds = [
            [int(re.search(r"transactions: +(\d+)", _sysbench(way, *run))[1]) for way in ways] for _ in range(options.pairs)
        ]
        with_tls, without = (statistics.median(each[0] / each[base] for each in rounds) for base in (1, 2))
        row(f"sysbench through {name} / direct with TLS; without", f"{with_tls:.2f}; {without:.2f}", "(stated)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=10)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--only-sysbench", action="store_true")
    options = parser.parse_args()
    if shutil.which(_PGBOUNCER) is None:
        sys.exit("PgBouncer is missing: run tools/install-packages shards")
    if not options.only_sysbench:
        latencies()
    with running_whole("path") as whole, stock_behind_pgbouncer(whole) as stock:
        if not options.only_sysbench:
            pgbench.compare("proxy / PgBouncer", whole.major, Project(whole, "path").uri(), stock, options)
        cost_of_the_hop(whole, stock, options)


if __name__ == "__main__":
    main()
