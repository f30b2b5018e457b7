"""pgbench directly on a compute with a warm cache and three safekeepers, against stock Postgres with a synchronous standby.

Run as root: ``python -m tests.benchmarks.bench_throughput [--scale 20] [--seconds 8] [--pairs 3]``
"""

import argparse

from tests.benchmarks import pgbench
from tests.support.cluster import temporary_cluster
from tests.support.stock_server import with_standby


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=8, help="of one pgbench run")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--scale", type=int, default=20, help="of pgbench (default 20: 300 MB)")
    options = parser.parse_args()
    with (
        temporary_cluster("neon-bench-", safekeeper_options=()) as cluster,
        with_standby(cluster.base, cluster.major, max_connections=200) as (stock, _),
    ):
        compute = cluster.make_compute(max_connections="200", shared_buffers="128MB", max_wal_size="4GB")
        compute.start()
        pgbench.compare("compute / stock", cluster.major, compute.port, stock.port, options)


if __name__ == "__main__":
    main()
