"""Reading what is not here yet: SQL on a compute with an empty disk against a stock server with nothing cached, in turns; and
what one pageserver process answers to clients that speak its protocol.

Run as root: ``python -m tests.benchmarks.bench_cold_reads [--scale 30] [--pairs 3] [--only SUBSTRING]``
"""

import argparse
import os
import random
import selectors
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import psycopg

from neon_services.ground.lsn import Lsn, parse_lsn
from neon_services.protocols import pagestream
from neon_services.protocols.pgwire import copy_data
from tests.benchmarks import pgbench
from tests.benchmarks.stock import StockServer
from tests.benchmarks.table import row
from tests.support.cluster import Cluster, Compute, http, installed_major, make_directory, running_cluster, wait_until

_RANDOM_ROWS = 5000
_ANSWER_BYTES = 5 + 1 + 24 + 17 + pagestream.PAGE_SIZE
_SETTINGS = "-c max_parallel_workers_per_gather=0 -c enable_hashjoin=off -c enable_mergejoin=off -c enable_bitmapscan=off"


def drop_from_page_cache(directory: Path) -> None:
    """As if the files had not been read for long; other processes keep what they have cached."""
    for path in directory.rglob("*"):
        if path.is_file() and not path.is_symlink():
            descriptor = os.open(path, os.O_RDONLY)
            os.fdatasync(descriptor)
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            os.close(descriptor)


def cold_stock(server: StockServer) -> None:
    server.stop()
    drop_from_page_cache(server.data)
    server.start()


def cold_compute(compute: Compute) -> None:
    """A new compute on an empty disk; the pageserver has its layers on disk, but not in the page cache."""
    compute.kill_everything()
    compute.wipe()
    drop_from_page_cache(compute.cluster.base / "pageserver")
    compute.start()


def processor_s(pid: int, *, ended_children: bool = False) -> float:
    """What a process has used so far: unlike other times it hardly depends on who else uses the machine."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return sum(map(int, fields[11 : 15 if ended_children else 13])) / os.sysconf("SC_CLK_TCK")


def pageserver_s(cluster: Cluster) -> float:
    """``processor_s`` of the pageserver."""
    assert cluster.pageserver.popen is not None
    return processor_s(cluster.pageserver.popen.pid)


def seconds(port: int, sql: str) -> tuple[float, float]:
    """The time that a new session needs for a statement, and the processor time of its backend."""
    options = f"host=127.0.0.1 port={port} user=cloud_admin password=cloud_admin dbname=postgres"
    with psycopg.connect(options, options=_SETTINGS, autocommit=True) as connection:
        connection.execute("select 1 from pgbench_branches limit 1")
        used, begun = processor_s(connection.info.backend_pid), time.perf_counter()
        connection.execute(sql)
        return time.perf_counter() - begun, processor_s(connection.info.backend_pid) - used


def compare(what: str, target: str, compute: Compute, stock: StockServer, sql: str, pairs: int) -> None:
    """One row: the median ratio of pairs."""
    ours, base, served = [], [], []
    for _ in range(pairs):
        cold_stock(stock)
        base.append(seconds(stock.port, sql))
        cold_compute(compute)
        before = pageserver_s(compute.cluster)
        ours.append(seconds(compute.port, sql))
        served.append(pageserver_s(compute.cluster) - before)
    ratio = statistics.median(mine[0] / theirs[0] for mine, theirs in zip(ours, base, strict=True))
    (elapsed, used), (base_elapsed, base_used) = (map(statistics.median, zip(*times, strict=True)) for times in (ours, base))
    processor = f"processor {used:.2f} + {statistics.median(served):.2f} / {base_used:.2f}"
    row(what, f"{ratio:.1f}  ({elapsed:.2f} / {base_elapsed:.2f} s; {processor})", target)


class PageClient:
    """One connection to the page service that costs next to nothing: it counts the bytes of the answers."""

    def __init__(self, cluster: Cluster, relation: tuple[int, int, int], lsn: Lsn) -> None:
        self.socket = socket.create_connection(("127.0.0.1", cluster.ps_pg_port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._relation = relation
        self._lsn = lsn
        self._buffer = bytearray(1 << 20)
        self._owed = 0
        startup = b"\0\3\0\0user\0bench\0\0"
        self.socket.sendall((len(startup) + 4).to_bytes(4, "big") + startup)
        self._receive_until(b"Z\0\0\0\5I")
        query = f"pagestream_v3 {cluster.tenant} {cluster.timeline}\0".encode()
        self.socket.sendall(b"Q" + (len(query) + 4).to_bytes(4, "big") + query)
        self._receive_until(b"W\0\0\0\7\0\0\0")

    def _receive_until(self, end: bytes) -> None:
        received = b""
        while not received.endswith(end):
            received += self.socket.recv(65536)

    def ask(self, blocks: Sequence[int]) -> None:
        """Send one request for each block."""
        requests = [
            pagestream.Request(pagestream.GET_PAGE, self._lsn, self._lsn, (*self._relation, 0, block), number)
            for number, block in enumerate(blocks)
        ]
        self.socket.sendall(b"".join(copy_data(pagestream.encode_request(request, pagestream.V3)) for request in requests))
        self._owed += len(blocks) * _ANSWER_BYTES

    def receive(self, left: int = 0) -> None:
        """Take answers until at most those to ``left`` requests are due."""
        while self._owed > left * _ANSWER_BYTES:
            count = self.socket.recv_into(self._buffer)
            if not count:
                raise RuntimeError("the pageserver ended the connection")
            self._owed -= count


def batches(cluster: Cluster, client: PageClient, sequences: Sequence[Sequence[int]]) -> str:
    """Pages a second, with the next batch always sent before the last one has been answered."""
    begun, used = time.perf_counter(), pageserver_s(cluster)
    for blocks in sequences:
        client.ask(blocks)
        client.receive(left=len(blocks))
    client.receive()
    pages = sum(map(len, sequences))
    used = pageserver_s(cluster) - used
    return f"{pages / (time.perf_counter() - begun):,.0f} pages/s ({used / pages * 1e6:.1f} us of processor time each)"


def single_pages(clients: Sequence[PageClient], blocks: int, count: int) -> list[float]:
    """The times (ms) of requests, when each client always waits for one."""
    times: list[float] = []
    begun = dict.fromkeys(clients, 0.0)
    with selectors.DefaultSelector() as selector:
        for client in clients:
            selector.register(client.socket, selectors.EVENT_READ, client)
            begun[client] = time.perf_counter()
            client.ask([random.randrange(blocks)])
        while len(times) < count:
            for key, _ in selector.select():
                client = key.data
                client.receive()
                now = time.perf_counter()
                times.append((now - begun[client]) * 1000)
                begun[client] = now
                client.ask([random.randrange(blocks)])
    for client in clients:
        client.receive()
    return times


def page_service(compute: Compute) -> None:
    """Rows for the pageserver alone; its layers are in the page cache."""
    cluster = compute.cluster
    ((database, node, blocks),) = compute.query(
        "select (select oid::int from pg_database where datname = 'postgres'), relfilenode::int, "
        "(pg_relation_size(oid) / 8192)::int from pg_class where relname = 'pgbench_accounts'"
    )
    lsn = parse_lsn(cluster.timeline_detail()["last_record_lsn"])
    clients = [PageClient(cluster, (1663, database, node), lsn) for _ in range(8)]
    runs = [range(first, min(first + 128, blocks)) for first in range(0, blocks, 128)]
    batches(cluster, clients[0], runs)
    row("GetPage, neighbours in batches of 128, one client", batches(cluster, clients[0], runs), ">= 100,000")
    scattered = [[random.randrange(blocks) for _ in range(64)] for _ in range(400)]
    row("GetPage, random pages in batches of 64, one client", batches(cluster, clients[0], scattered), ">= 40,000")
    for some in (clients[:1], clients):
        begun, used = time.perf_counter(), pageserver_s(cluster)
        times = sorted(single_pages(some, blocks, 5000))
        rate, used = len(times) / (time.perf_counter() - begun), (pageserver_s(cluster) - used) / len(times) * 1e6
        figure = (
            f"p50 {times[len(times) // 2]:.2f} ms, p99 {times[len(times) * 99 // 100]:.2f}; {rate:,.0f} pages/s ({used:.0f} us)"
        )
        row(f"GetPage, one at a time, clients: {len(some)}", figure, "p50 0.2 ms, p99 1 ms" if len(some) == 1 else "(stated)")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=30, help="of pgbench (default 30: 390 MB)")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--only", default="", help="run only the parts whose name contains this: scan, index, service")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="neon-bench-") as text:
        base = Path(text)
        base.chmod(0o755)
        subprocess.run(["chown", "postgres:postgres", text], check=True)
        make_directory(base / "stock")
        stock = StockServer(base / "stock" / "server", installed_major())
        with running_cluster(base / "cluster", safekeeper_options=()) as cluster:
            compute = cluster.make_compute(shared_buffers="128MB", max_wal_size="4GB")
            compute.start()
            pgbench.load(cluster.major, compute.port, options.scale)
            lsn = compute.query("select pg_current_wal_flush_lsn()")[0][0]
            wait_until(
                lambda: parse_lsn(cluster.timeline_detail()["last_record_lsn"]) >= parse_lsn(lsn),
                "the pageserver to have it all",
            )
            path = f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/timeline/{cluster.timeline}/checkpoint"
            http("PUT", f"{path}?force_image_layer_creation=true&compact=true", timeout=600)
            if options.only in "service":
                page_service(compute)
            try:
                stock.initialise()
                stock.start()
                pgbench.load(cluster.major, stock.port, options.scale)
                stock.query("checkpoint")
                if options.only in "scan":
                    sql = "select sum(abalance) from pgbench_accounts"
                    compare("cold sequential scan, compute / stock", "<= 3", compute, stock, sql, options.pairs)
                if options.only in "index":
                    chosen = [random.randint(1, 100_000 * options.scale) for _ in range(_RANDOM_ROWS)]
                    sql = f"select sum(abalance) from unnest(array{chosen}) as k join pgbench_accounts on aid = k"
                    compare(
                        "cold index reads, 5,000 random rows, compute / stock", "<= 1.5", compute, stock, sql, options.pairs
                    )
            finally:
                stock.destroy()


if __name__ == "__main__":
    main()
