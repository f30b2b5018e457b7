"""Waits for a pageserver's ingest and compaction, and measures its CPU time."""

from neon_services.ground.lsn import parse_lsn
from neon_services.local.processes import descendants
from tests.benchmarks.bench_cold_reads import processor_s
from tests.support.cluster import Cluster, Compute, http, wait_until


def pageserver_cpu_s(cluster: Cluster) -> float:
    """Of the pageserver and its redo helpers and compaction workers, including those that have ended."""
    pid = cluster.pageserver.popen.pid
    return sum(processor_s(process, ended_children=True) for process in [pid, *descendants(pid)])


def wait_for_ingest(compute: Compute) -> int:
    """Return when the pageserver has all that is committed; its LSN."""
    lsn = parse_lsn(compute.query("select pg_current_wal_flush_lsn()")[0][0])
    wait_until(lambda: parse_lsn(compute.cluster.timeline_detail()["last_record_lsn"]) >= lsn, "ingest", 600)
    return lsn


def checkpoint(compute: Compute, query: str) -> None:
    """Flush the open layer, and do what else the query string says."""
    cluster = compute.cluster
    wait_for_ingest(compute)
    http(
        "PUT",
        f"{cluster.pageserver_api}/v1/tenant/{cluster.tenant}/timeline/{cluster.timeline}/checkpoint?{query}",
        timeout=3600,
    )
