"""500 scattered rows by an index, when their layers are only in a real S3 server that is 30 ms away.

Run as root: ``python -m tests.benchmarks.bench_scattered``. It installs MinIO, and runs in a namespace with only loopback. The
server and a relay that adds the delay share the CPUs with our services. Each query reads other rows.
"""

import contextlib
import multiprocessing
import re
import signal
import socket
import statistics
import sys
from unittest import mock

import boto3

from tests.benchmarks.bench_large_database import LOAD, evict_layers, timed_s
from tests.benchmarks.pageserver_work import checkpoint, cold_compute, pageserver_cpu_s
from tests.benchmarks.relay import delayed
from tests.benchmarks.table import row
from tests.clients.__main__ import CONDA, main
from tests.harness.ports import free_port
from tests.stores import servers
from tests.support.cluster import temporary_cluster, wait_until

_ROWS, _ROUNDS, _DELAY_S = 400_000, 5, 0.03
_SCATTERED = "select version from t where id > '{:032x}' order by id limit 500"


def _relay(port, ports):
    ports.put(delayed(port, _DELAY_S))
    signal.pause()


def move_to_minio(cluster, stack):
    """Only the pageserver moves, with a copy of its objects."""
    (home := cluster.base / "minio").mkdir()
    servers.minio(stack, home, port := free_port())
    wait_until(lambda: socket.create_connection(("127.0.0.1", port)).close() or True, "MinIO")
    (relay := multiprocessing.Process(target=_relay, args=(port, ports := multiprocessing.SimpleQueue()))).start()
    stack.callback(relay.kill)
    cluster.pageserver.kill()
    with mock.patch.dict("os.environ", servers.CREDENTIALS):
        client = boto3.Session().client("s3", endpoint_url=f"http://127.0.0.1:{port}", region_name="us-east-1")
        client.create_bucket(Bucket="layers")
        for path in (path for path in (cluster.base / "remote").rglob("*") if path.is_file()):
            client.upload_file(path, "layers", str(path.relative_to(cluster.base / "remote")))
    bucket = f"{{ bucket_name = 'layers', bucket_region = 'us-east-1', endpoint = 'http://127.0.0.1:{ports.get()}' }}"
    settings = cluster.pageserver.directory / "pageserver.toml"
    settings.write_text(re.sub("remote_storage = .*", f"remote_storage = {bucket}", settings.read_text()))
    cluster.pageserver.environment |= servers.CREDENTIALS
    cluster.pageserver.start()
    wait_until(cluster.timeline_detail, "the pageserver")


def measure():
    with temporary_cluster("neon-bench-", safekeepers=1) as cluster, contextlib.ExitStack() as stack:
        (compute := cluster.make_compute(autovacuum="off")).start()
        compute.query("create table t (id uuid primary key, version int, filler text)")
        compute.query(LOAD.format(1, _ROWS))
        compute.query("analyze t")
        checkpoint(compute, "compact=true&force_image_layer_creation=true&wait_until_uploaded=true")
        move_to_minio(cluster, stack)
        times, used = [], []
        for query in (_SCATTERED.format(number << 124) for number in range(1 + _ROUNDS)):
            cold_compute(compute)
            compute.query(f"explain {query}")
            evict_layers(cluster)
            before_s = pageserver_cpu_s(cluster)
            times.append(timed_s(compute.query, query))
            used.append(pageserver_cpu_s(cluster) - before_s)
        cluster.pageserver.kill()  # before its bucket goes
    row("the first query, which also reads the layers' indexes", f"{times.pop(0):.2f} s", "(stated)")
    figure = f"{statistics.median(times):.2f} s, at most {max(times):.2f}; pageserver's CPU {statistics.median(used):.2f} s"
    row("500 scattered rows from MinIO at 30 ms", figure, "1 s")


if __name__ == "__main__":
    if sys.argv[1:] != ["--measure"]:
        sys.exit(main(["tests.benchmarks.bench_scattered", "--measure"], {"minio": (*CONDA, "minio-server")}))
    measure()
