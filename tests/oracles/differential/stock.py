"""The oracle: a stock server for each branch, made by point-in-time recovery from the files of initdb or pg_upgrade.

Invariant: a server keeps all its WAL, that of its ancestors included, and its directory stays until the script ends. So its
pg_wal is the archive from which any of its restore points is recovered.
"""

import asyncio
import contextlib
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

from neon_services.compute.postgres_conf import quote
from neon_services.local.processes import AS_USER, give_to_services, make_directory
from neon_services.local.services import POSTGRES, SUPERUSER
from neon_services.pageserver.tenants.bootstrap import run_initdb
from tests.harness.ports import free_port
from tests.harness.waiting import wait_until
from tests.oracles.differential.server import TEST_SETTINGS, Server
from tests.oracles.differential.sessions import DEADLINE_S, ROLE
from tests.oracles.suites.servers import Server as Programs
from tests.support.upgrade_support import run_client

#: An option for a start in which no subscription is applied.
WITHOUT_WORKERS = "-c max_logical_replication_workers=0"
_OWN_SETTINGS = {
    "listen_addresses": "127.0.0.1",  # for a follower
    "fsync": "off",
    "wal_keep_size": "100GB",
    "checkpoint_timeout": "1d",
}


@dataclass(frozen=True, slots=True)
class RestorePoint:
    """A moment of a stock server. ALTER SYSTEM writes no WAL there, so its file is noted as well."""

    server: "Stock"
    name: str
    system_settings: bytes


class Stock(Server):
    """A server in ``directory``, on a copy of the stopped cluster ``initial``."""

    durable_lsn_sql = "select pg_current_wal_flush_lsn()::text"

    def __init__(self, directory: Path, initial: Path, major: int, settings: dict[str, str]) -> None:
        super().__init__()
        self.directory, self._data = directory, directory / "pgdata"
        self.initial, self.major = initial, major
        self.port = free_port()
        self.programs = Programs(major, directory, self.port)
        self._restore_points = 0
        make_directory(directory)
        subprocess.run(["cp", "-a", initial, self._data], check=True)
        self.configure(
            _OWN_SETTINGS | TEST_SETTINGS | settings | {"unix_socket_directories": str(directory), "port": str(self.port)}
        )

    def conninfo(self, database: str) -> str:
        return f"host={self.directory} port={self.port} user={ROLE} dbname={database}"

    def configure(self, settings: dict[str, str]) -> None:
        with (self._data / "postgresql.conf").open("a") as conf:
            conf.writelines(f"{name} = {quote(value)}\n" for name, value in settings.items())

    def start(self, options: str = "") -> None:
        self._run("pg_ctl", "-D", self._data, "-l", self.directory / "log", "-o", options, "-w", "start")

    def create_role(self) -> None:
        """The role that the test connects as; on the other side the API makes it."""
        self._run("psql", "-X", "-U", SUPERUSER, "-c", f"create role {ROLE} superuser login", "postgres")

    def stop(self) -> None:
        self._stop("fast")

    def crash(self, victim: str) -> None:
        self._stop("immediate")

    def close(self) -> None:
        """End it if it runs."""
        if (self._data / "postmaster.pid").exists():
            self._stop("immediate")

    def restore_point(self) -> RestorePoint:
        """This moment. It can be recovered after the next ``flush``."""
        self._restore_points += 1
        name = f"{self.directory.name}-{self._restore_points}"
        self.sessions.query("select pg_create_restore_point(%s)", [name])
        return RestorePoint(self, name, (self._data / "postgresql.auto.conf").read_bytes())

    def recover(self, point: RestorePoint) -> None:
        """Instead of a first start: replay WAL up to a restore point. No subscription's worker runs until the next start."""
        self._write("postgresql.auto.conf", point.system_settings)
        self._write("recovery.signal", b"")
        recovery = {
            "restore_command": f"cp {point.server._data}/pg_wal/%f %p",
            "recovery_target_name": point.name,
            "recovery_target_timeline": str(point.server._timeline()),
            "recovery_target_action": "promote",
            "hot_standby": "off",  # a standby takes counters from records that crash recovery ignores
        }
        self.start(" ".join([WITHOUT_WORKERS, *(f"-c {name}='{value}'" for name, value in recovery.items())]))
        wait_until(self._has_recovered, f"recovery to {point.name}", DEADLINE_S)

    def follow(self, primary: "Stock") -> None:
        """Instead of a first start: become a hot standby, which replays all the WAL that the primary has ever had."""
        self._write("standby.signal", b"")
        self.configure({"primary_conninfo": primary.conninfo("postgres"), "wal_retrieve_retry_interval": "50ms"})
        self.start()

    def upgraded_copy(self, major: int) -> Path:
        """What pg_upgrade makes of this stopped server, which stays as it is. The operator carries ALTER SYSTEM over."""
        work = Path(tempfile.mkdtemp(dir=self.directory))
        give_to_services(work)
        old, new = work / "old", work / "new"
        subprocess.run(["cp", "-a", self._data, old], check=True)
        asyncio.run(run_initdb(POSTGRES / f"{major}/bin", new, major))
        places = ("-b", POSTGRES / f"{self.major}/bin", "-d", old, "-D", new)
        run_client(major, "pg_upgrade", *places, "-U", SUPERUSER, "--link", "--no-sync", cwd=work, **AS_USER)
        (old / "postgresql.auto.conf").replace(new / "postgresql.auto.conf")
        return new

    def _has_recovered(self) -> bool:
        assert (self._data / "postmaster.pid").exists(), f"recovery failed:\n{self._log()}"
        return not self.sessions.value("select pg_is_in_recovery()")

    def _timeline(self) -> int:
        """Postgres's timeline ID: each recovery begins a new one."""
        return max((int(path.stem, 16) for path in self._data.glob("pg_wal/*.history")), default=1)

    def _stop(self, mode: str) -> None:
        self._run("pg_ctl", "-D", self._data, "-m", mode, "-w", "stop")
        self.sessions.close()

    def _write(self, name: str, content: bytes) -> None:
        (self._data / name).write_bytes(content)
        give_to_services(self._data / name)

    def _run(self, program: str, *arguments: object) -> None:
        done = self.programs.run(program, *arguments)
        assert done.returncode == 0, f"{program} failed on the stock server:\n{done.stdout}\n{self._log()}"

    def _log(self) -> str:
        return (self.directory / "log").read_text(errors="replace")[-3000:]


class StockServers:
    """Makes the stock servers of one run below a directory. ``cleanup`` ends them."""

    def __init__(self, directory: Path, major: int, cleanup: contextlib.ExitStack) -> None:
        self._directory, self._major, self._cleanup = directory, major, cleanup
        self._made = 0

    def copy(self, initial: Path, major: int, settings: dict[str, str]) -> Stock:
        """One that is not started."""
        self._made += 1
        stock = Stock(self._directory / str(self._made), initial, major, settings)
        self._cleanup.callback(stock.close)
        return stock

    def standby(self, primary: Stock, settings: dict[str, str]) -> Stock:
        """A hot standby that runs."""
        stock = self.copy(primary.initial, primary.major, settings)
        stock.follow(primary)
        return stock

    def launch(self, initial: Path, settings: dict[str, str]) -> Stock:
        """One that runs, with the test's role."""
        stock = self.copy(initial, self._major, settings)
        stock.start()
        stock.create_role()
        return stock
