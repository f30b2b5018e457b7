"""What the stock server and the endpoint have in common."""

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path

from neon_services.ground.lsn import parse_lsn
from neon_services.wal.control_data import CheckPoint, ControlFile, DBState
from tests.harness.waiting import wait_until
from tests.oracles.differential.sessions import DEADLINE_S, Sessions

#: Both sides run with these. Autovacuum would take xids and locks at moments of its own; the WAL writer ends ``flush``.
TEST_SETTINGS = {"autovacuum": "off", "wal_writer_delay": "5ms", "shared_buffers": "2MB"}
#: Replay ends a session that is in its way soon, but lets a comparison finish.
REPLICA_SETTINGS = TEST_SETTINGS | {"max_standby_streaming_delay": "3s"}


class Server(ABC):
    """One branch on one side."""

    #: The LSN up to which WAL survives a crash.
    durable_lsn_sql: str

    def __init__(self) -> None:
        self.sessions = Sessions(self.conninfo)

    @abstractmethod
    def conninfo(self, database: str) -> str:
        """The connection string of a database."""

    @abstractmethod
    def start(self) -> None:
        """Return when it accepts connections."""

    @abstractmethod
    def stop(self) -> None:
        """Shut down cleanly. Open transactions are rolled back by the server."""

    @abstractmethod
    def crash(self, victim: str) -> None:
        """End without a shutdown checkpoint."""

    @abstractmethod
    def configure(self, settings: dict[str, str]) -> None:
        """Change these settings from the next start on. The server is stopped."""

    def flush(self) -> str:
        """Make all WAL durable, so that both sides lose the same; the LSN of its end.

        A commit would do that too, but its xid would hide a counter that lags behind. A message without a transaction takes no
        xid, and the WAL writer flushes it.
        """
        lsn = self.sessions.value("select pg_logical_emit_message(false, 'differential', '')::text")
        wait_until(lambda: parse_lsn(self.sessions.value(self.durable_lsn_sql)) >= parse_lsn(lsn), "durable WAL", DEADLINE_S)
        return lsn

    @property
    def data_directory(self) -> Path:
        return Path(self.sessions.value("show data_directory"))

    @contextlib.contextmanager
    def shutdown_checkpoint(self) -> Iterator[list[CheckPoint]]:
        """Around a clean shutdown; afterwards the list holds the checkpoint that Postgres wrote last.

        A compute's files are deleted when it ends, so pg_control is opened before. Asking by SQL would need a CHECKPOINT, which
        would hand the storage the very counters that it has to work out.
        """
        found: list[CheckPoint] = []
        with (self.data_directory / "global/pg_control").open("rb", buffering=0) as file:
            yield found
            control = ControlFile.parse(file.read())
        assert control.state == DBState.SHUTDOWNED, f"the shutdown was not clean: pg_control has state {control.state}"
        found.append(control.checkpoint)
