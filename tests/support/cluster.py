"""A whole cluster of real service processes on loopback, for tests: start, kill, wipe, restart, ask.

The processes are those of ``neon_services.local``, on random ports; every one that a Cluster started is ended by ``close()``.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import Lsn, parse_lsn
from neon_services.local import services
from neon_services.local.cluster import Cluster as LocalCluster
from neon_services.local.processes import LIBRARIES as LIBRARIES
from neon_services.local.processes import REPOSITORY as REPOSITORY
from neon_services.local.processes import SCRIPTS as SCRIPTS
from neon_services.local.processes import USER, Process, descendants, installed_majors, kill, make_directory
from neon_services.local.services import Safekeeper as Safekeeper
from neon_services.local.services import http as http
from neon_services.local.tokens import Tokens
from tests.harness.ports import free_port as free_port
from tests.harness.waiting import wait_until as wait_until

PASSWORD = services.SUPERUSER


def installed_major() -> int:
    """The newest Postgres major that can be used here."""
    return max(installed_majors())


def client_environment() -> dict[str, str]:
    """For psql and pgbench. Tests set a seed; benchmarks do not, or each of their runs would read the same rows."""
    seed = {name: value for name, value in os.environ.items() if name == "PGBENCH_RANDOM_SEED"}
    return {"PGPASSWORD": PASSWORD, "PATH": "/usr/bin:/bin", **seed}


@dataclass
class Compute:
    """One compute_ctl with its Postgres."""

    name: str
    cluster: "Cluster"
    timeline: TimelineId
    port: int
    http_port: int
    process: Process

    @property
    def pgdata(self) -> Path:
        return self.process.directory / "pgdata"

    @property
    def connstr(self) -> str:
        """A libpq connection string of the superuser."""
        return f"host=127.0.0.1 port={self.port} user={services.SUPERUSER} dbname=postgres password={PASSWORD}"

    def connect(self, **options: Any) -> psycopg.Connection[Any]:
        """A new psycopg connection, autocommit."""
        return psycopg.connect(self.connstr, autocommit=True, connect_timeout=10, **options)

    def query(self, sql: str) -> list[tuple[Any, ...]]:
        """Rows of one statement."""
        with self.connect() as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else []

    def start(self, timeout: float = 90.0) -> None:
        """Start compute_ctl and wait until it is done with that."""
        self.process.start()
        self.wait_ready(timeout)

    def wait_ready(self, timeout: float = 90.0) -> None:
        """Wait until SQL answers and compute_ctl writes nothing more; fails early with the log when it has exited."""

        def ready() -> bool:
            if not self.process.running:
                raise AssertionError(f"compute_ctl of {self.name} exited:\n{self.process.tail()}")
            return http("GET", f"http://127.0.0.1:{self.http_port}/status")["status"] == "running" and self.query("select 1")

        try:
            wait_until(ready, f"compute {self.name} to run", timeout)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.process.tail()}") from None

    def kill_everything(self) -> None:
        """SIGKILL compute_ctl, Postgres, walproposer: what a power cut of the compute does."""
        assert self.process.popen is not None
        pids = [self.process.popen.pid, *descendants(self.process.popen.pid)]
        postmaster = self.pgdata / "postmaster.pid"
        if postmaster.exists():
            pid = int(postmaster.read_text().split()[0])
            pids += [pid, *descendants(pid)]
        kill(pids)
        self.process.popen.wait(10)

    def wipe(self) -> None:
        """Delete the compute's local disk."""
        shutil.rmtree(self.process.directory)

    def amcheck(self) -> None:
        """Check all tables and B-trees of the database."""
        command = [self.cluster.binary("pg_amcheck"), "--install-missing", "--heapallindexed", "--parent-check", self.connstr]
        done = subprocess.run(command, capture_output=True, text=True, env=client_environment(), timeout=600)
        assert (done.returncode, done.stdout) == (0, ""), done.stderr

    def pgbench(self, *arguments: str, timeout: float = 300.0) -> str:
        """Run pgbench against this compute; its output. Raises AssertionError with the output when it fails."""
        command = [self.cluster.binary("pgbench"), "-h", "127.0.0.1", "-p", str(self.port)]
        command += ["-U", "cloud_admin", *arguments, "postgres"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, env=client_environment())
        assert done.returncode == 0, f"{' '.join(command)} exited with {done.returncode}:\n{done.stdout}\n{done.stderr}"
        return done.stdout + done.stderr


class Cluster(LocalCluster):
    """A cluster on random ports, with computes on demand."""

    def __init__(
        self,
        base: Path,
        *,
        safekeepers: int = 3,
        voters: int | None = None,
        safekeeper_options: Sequence[str] = ("--partial-backup-timeout", "5s"),
        tokens: Tokens | None = None,
    ) -> None:
        make_directory(base)
        super().__init__(
            base,
            TenantId.generate(),
            TimelineId.generate(),
            major=installed_major(),
            password=PASSWORD,
            port=lambda _: free_port(),
            safekeepers=safekeepers,
            voters=voters,
            safekeeper_options=safekeeper_options,
            tokens=tokens,
        )
        self.computes: list[Compute] = []

    def start(self) -> None:
        """Start everything but computes, and create the tenant and its first timeline."""
        self.start_services()
        self.attach_tenant()
        self.create_timeline(self.timeline)

    def make_compute(
        self,
        name: str = "compute1",
        timeline: TimelineId | None = None,
        *,
        safekeeper_ports: list[int] | None = None,
        **settings: str,
    ) -> Compute:
        """A compute of a timeline, not started. ``safekeeper_ports``: where it reaches them, when not at their own ports."""
        port, http_port = free_port(), free_port()
        timeline = timeline or self.timeline
        ports = (port, http_port, free_port())
        process = self.compute(name, timeline, ports, settings=settings, safekeeper_ports=safekeeper_ports)
        compute = Compute(name, self, timeline, port, http_port, process)
        self.computes.append(compute)
        return compute

    def binary(self, name: str) -> str:
        """The path of one of Postgres's programs."""
        return str(services.POSTGRES / str(self.major) / "bin" / name)

    def flush_lsns(self, timeline: TimelineId | None = None) -> list[Lsn]:
        """flush_lsn of every running safekeeper."""
        running = [s for s in self.safekeepers if s.process.running]
        return [parse_lsn(s.status(self.tenant, timeline or self.timeline)["flush_lsn"]) for s in running]

    def wait_same_wal(self, timeout: float = 90.0) -> str:
        """Wait until all safekeepers have flushed to the same LSN, compare their WAL byte for byte; that LSN."""

        def aligned() -> str | None:
            seen = {member.status(self.tenant, self.timeline)["flush_lsn"] for member in self.safekeepers}
            return seen.pop() if len(seen) == 1 else None

        end = wait_until(aligned, "all safekeepers to reach the same flush_lsn", timeout)
        start = self.safekeepers[0].status(self.tenant, self.timeline)["timeline_start_lsn"]
        digests = {member.digest(self.tenant, self.timeline, start, end) for member in self.safekeepers}
        assert len(digests) == 1, f"WAL differs between safekeepers in {start}..{end}"
        return end

    def kill_computes(self) -> None:
        for compute in self.computes:
            started = compute.process.popen is not None
            if started and (compute.process.running or (compute.pgdata / "postmaster.pid").exists()):
                compute.kill_everything()

    def close(self) -> None:
        """End every process that this cluster started."""
        self.kill_computes()
        for process in reversed(self.services):
            process.kill()

    def logs(self) -> str:
        """Tails of all logs, for failure messages."""
        processes = [*self.services, *(compute.process for compute in self.computes)]
        return "\n".join(f"--- {p.name}\n{p.tail(25)}" for p in processes)


def titled(pids: list[int], text: bytes) -> list[int]:
    """Those with this text in their command line. Some may have ended since they were listed."""
    found = []
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found += [pid] if text in Path(f"/proc/{pid}/cmdline").read_bytes() else []
    return found


@contextlib.contextmanager
def running_cluster(base: Path, **options: Any) -> Iterator[Cluster]:
    """A started cluster that is closed at the end, whatever happened."""
    cluster = Cluster(base, **options)
    try:
        cluster.start()
        yield cluster
    except BaseException:
        sys.stderr.write(cluster.logs() + "\n")
        raise
    finally:
        cluster.close()


@contextlib.contextmanager
def temporary_cluster(prefix: str, **options: Any) -> Iterator[Cluster]:
    """A running cluster in a directory of its own, removed at the end.

    Not below pytest's directory: the services run as another user, who may not enter it.
    """
    with tempfile.TemporaryDirectory(prefix=prefix) as text:
        base = Path(text)
        base.chmod(0o755)
        shutil.chown(base, USER, USER)
        with running_cluster(base / "c", **options) as running:
            yield running
