"""pgbench by the path that users take, through the proxy with TLS, against stock Postgres with TLS behind PgBouncer.

Run as root: ``python -m tests.benchmarks.bench_user_path [--scale 10] [--seconds 5] [--pairs 5]``

Both sides have default settings and warm caches, and encrypt both hops. PgBouncer pools sessions, and for writes stock
Postgres has one synchronous standby.
"""

import argparse
import contextlib
import shutil
import sys
from collections.abc import Iterator

import psycopg

from neon_services.local.processes import Process
from tests.benchmarks import pgbench
from tests.benchmarks.stock import StockServer
from tests.benchmarks.table import row
from tests.support.cluster import free_port, make_directory, wait_until
from tests.support.control_plane_support import Project, Whole, running_whole

_PGBOUNCER = "/usr/sbin/pgbouncer"
_WORKLOADS = {"read-only": ("-S", (1, 4, 32)), "read-write": ("-N", (1, 16, 64))}


@contextlib.contextmanager
def stock_behind_pgbouncer(whole: Whole) -> Iterator[str]:
    """The connection string."""
    directory, port = whole.base / "stock", free_port()
    certificate, key = (whole.base / "tls" / name for name in ("server.crt", "server.key"))
    make_directory(directory)
    with contextlib.ExitStack() as stack:
        primary, standby = (StockServer(directory / name, whole.major) for name in ("primary", "standby"))
        stack.callback(standby.destroy)
        stack.callback(primary.destroy)
        primary.initialise("ssl = on", f"ssl_cert_file = '{certificate}'", f"ssl_key_file = '{key}'")
        primary.start()
        standby.follow(primary)
        standby.start()
        primary.require_standby()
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=10)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--pairs", type=int, default=5)
    options = parser.parse_args()
    if shutil.which(_PGBOUNCER) is None:
        sys.exit("PgBouncer is missing: run tools/install-packages test")
    with running_whole("path") as whole, stock_behind_pgbouncer(whole) as stock:
        ours = Project(whole, "path").uri()
        for server in (ours, stock):
            pgbench.load(whole.major, server, options.scale)
            pgbench.tps(whole.major, server, ["-S", "-c", "4"], options.seconds)
        for workload, (script, counts) in _WORKLOADS.items():
            for clients in counts:
                arguments = [script, "-c", str(clients)]
                ratio, rate, base = pgbench.paired(whole.major, ours, stock, arguments, options.seconds, options.pairs)
                row(
                    f"{workload}, {clients} clients, proxy / PgBouncer",
                    f"{ratio:.2f}  ({rate:,.0f} / {base:,.0f} tps)",
                    ">= 1.0",
                )


if __name__ == "__main__":
    main()
