"""Waits for a pageserver's ingest and compaction, empties caches, and measures CPU time."""

import os
from pathlib import Path

from neon_services.ground.lsn import parse_lsn
from neon_services.local.processes import descendants
from tests.support.cluster import Cluster, Compute, http, wait_until


def drop_from_page_cache(directory: Path) -> None:
    """As if the files had not been read for long; other processes keep what they have cached."""
    for path in directory.rglob("*"):
        if path.is_file() and not path.is_symlink():
            descriptor = os.open(path, os.O_RDONLY)
            os.fdatasync(descriptor)
            os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
            os.close(descriptor)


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
