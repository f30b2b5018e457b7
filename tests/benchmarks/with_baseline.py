"""Two clusters that differ in their pageserver: the working tree's, and that of release 0.2.0."""

import contextlib
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from neon_services.ground.lsn import parse_lsn
from neon_services.local.processes import USER, Process, descendants
from tests.benchmarks.bench_cold_reads import processor_s
from tests.releases import RELEASES, released_python, released_tree
from tests.support.cluster import Cluster, Compute, http, wait_until
from tests.support.control_plane_support import Whole

BASELINE = RELEASES["0.2.0"]


def _use_release(cluster: Cluster, process: Process, commit: str) -> None:
    process.argv[0] = str(released_python(commit).with_name(Path(process.argv[0]).name))
    libraries = released_tree(commit) / "build/optimized"  # the tests' own are built without optimization
    make = ["make", "-s", "-j2", "-C", "postgres_ext", f"OUT={libraries}/pg{cluster.major}"]
    subprocess.run([*make, f"PG_CONFIG={cluster.binary('pg_config')}"], cwd=released_tree(commit), check=True)
    process.environment["NEON_LIB_DIR"] = str(libraries)


@contextlib.contextmanager
def cluster_of(commit: str | None, *, whole: bool = False, computes: bool = False) -> Iterator[Cluster]:
    """A running cluster with the pageserver of a released commit, or of the working tree.

    With ``whole`` it has a control plane, a compute host and a proxy; with ``computes`` the first two are of the commit, too.
    """
    with tempfile.TemporaryDirectory(prefix="neon-bench-") as text:
        Path(text).chmod(0o755)
        shutil.chown(text, USER, USER)
        base = Path(text, "c")
        options = {"agent_options": ()} if computes else {}  # the release knows none
        cluster = Whole(base, **options) if whole else Cluster(base, safekeepers=1, safekeeper_options=())
        if commit is not None:
            starters = (cluster.control.agent, cluster.control.process) if computes else ()
            for process in (cluster.pageserver, *starters):
                _use_release(cluster, process, commit)
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.close()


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
        timeout=900,
    )
