"""What the checks of docs/operate/verification.md cost, in CPU time.

Run as root: ``python -m tests.benchmarks.bench_verification [--scale 10] [--seconds 20]``

The pageserver flushes and compacts only on request, one step at a time, and its timer of verifications is replaced by one of
CPU time; the redo helpers' share of the sample counts as compaction. The compute's comparisons cost less than pgbench varies,
so their CPU time in the compute and in the pageserver is measured alone, right after pgbench, when histories are longest.
"""

import argparse
import re
import time
import urllib.request

from neon_services.compute.datadir.block_map import MAP_FILE, read_cache_state
from neon_services.local.processes import descendants
from tests.benchmarks.pageserver_work import checkpoint, pageserver_cpu_s, processor_s, wait_for_ingest
from tests.benchmarks.table import row
from tests.support.cluster import temporary_cluster, titled
from tests.support.planted import planted

_CPU_TIMER = "import prometheus_client.context_managers as timers, time\ntimers.default_timer = time.process_time\n"
_ON_REQUEST = {"compaction_period": "0s", "gc_period": "0s", "compaction_threshold": 2, "checkpoint_distance": 1 << 30}


def verifying_s(cluster):
    with urllib.request.urlopen(f"{cluster.pageserver_api}/metrics") as answer:
        return sum(map(float, re.findall(r'_sum\{operation="verify"\} (\S+)', answer.read().decode())))


def cost(compute, query):
    """Of the verification, and of the rest."""
    wait_for_ingest(compute)
    verified, total = verifying_s(compute.cluster), pageserver_cpu_s(compute.cluster)
    checkpoint(compute, f"{query}&wait_until_uploaded=true")
    total = pageserver_cpu_s(compute.cluster) - total
    verified = verifying_s(compute.cluster) - verified
    return verified, total - verified


def comparing(compute, interval_ms, seconds):
    """In cores."""
    (worker,) = titled(descendants(compute.process.popen.pid), b"neon filler")
    compute.query(f"alter system set neon.verify_interval = {interval_ms}")
    compute.query("select pg_reload_conf()")
    before = pageserver_cpu_s(compute.cluster) + processor_s(worker)
    time.sleep(seconds)  # the measurement
    return (pageserver_cpu_s(compute.cluster) + processor_s(worker) - before) / seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=int, default=10, help="of pgbench")
    parser.add_argument("--seconds", type=int, default=20, help="for the compute's comparisons; at most 50")
    options = parser.parse_args()
    with temporary_cluster("neon-bench-", safekeepers=1, safekeeper_options=()) as cluster:
        timer = "neon_services/pageserver/timeline/verifier.py", "_NOTE = ", f"{_CPU_TIMER}_NOTE = "
        cluster.pageserver.kill()
        cluster.pageserver.environment |= planted(cluster.base / "sources", *timer)
        cluster.pageserver.start()
        cluster.wait_services()
        cluster.ask_pageserver("PATCH", "/v1/tenant/config", {"tenant_id": str(cluster.tenant), **_ON_REQUEST})
        compute = cluster.make_compute(**{"autovacuum": "off", "neon.verify_interval": "0"})
        compute.start()
        text = "select string_agg(md5(n || '.' || part), '') from generate_series(1, 8) part"
        compute.query("create table texts (n int, body text)")
        workloads = {
            "pgbench's load": lambda: compute.pgbench("-iq", f"-s{options.scale}"),
            "a bulk UPDATE": lambda: compute.query("update pgbench_accounts set abalance = abalance + 1 where aid % 5 = 0"),
            "random text": lambda: compute.query(
                f"insert into texts select n, ({text}) from generate_series(1, {options.scale}e4) n"
            ),
        }
        for name, write in workloads.items():
            flushes = []
            for _ in range(2):
                write()
                flushes.append(cost(compute, "compact=false"))
            for step, costs in (("flush", flushes), ("compaction", [cost(compute, "compact=true")])):
                verified, rest = map(sum, zip(*costs, strict=True))
                row(f"{name}: verification / {step}", f"{verified / rest:.3f}  ({verified:.2f} / {rest:.2f} s)", "<= 0.15")
        if options.seconds:
            compute.pgbench("-c4", f"-T{options.seconds}")
            wait_for_ingest(compute)
            cores = comparing(compute, 250, options.seconds) - comparing(compute, 0, options.seconds)
            pages = read_cache_state(compute.pgdata / MAP_FILE).verified_pages / options.seconds
            row("the compute's comparisons, in cores", f"{cores:.4f}  ({pages:.1f} pages a second)", "<= 0.01")


if __name__ == "__main__":
    main()
