"""The connections to one server: the script's sessions, and an observer for each database.

Invariant: one statement runs at a time, so a statement that waits for another session or for a prepared transaction would
wait for ever. It is cancelled once Postgres reports that wait: the outcome never depends on a clock.
"""

import os
import select
import signal
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg.pq import DiagnosticField, ExecStatus, TransactionStatus
from psycopg.pq.abc import PGresult

from tests.harness.waiting import wait_until

#: The superuser that scripts and observers connect as.
ROLE = "tester"
DEADLINE_S = 120
_POLL_S = 0.02
#: Which of a lock wait and a serialization failure comes first depends on the physical order of rows.
_CONFLICTS = ("57014", "40001")
_PREPARED_TRANSACTION_PID = 0


@dataclass(frozen=True, slots=True)
class Outcome:
    """Command tags with their rows, and the SQLSTATE of an error. Messages name OIDs and xids, so they are not compared."""

    results: tuple[tuple[Any, ...], ...] = ()
    error: str = ""
    message: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class _Connection:
    link: psycopg.Connection[Any]
    pid: int


class Sessions:
    """Connections are opened on first use. ``conninfo`` gives the connection string of a database."""

    def __init__(self, conninfo: Callable[[str], str]) -> None:
        self._conninfo = conninfo
        self._open: dict[tuple[str | None, str], _Connection] = {}

    def query(self, sql: str, parameters: Sequence[Any] | None = None, database: str = "postgres") -> list[tuple[Any, ...]]:
        """Rows of a statement that must succeed, from the observer of a database."""
        cursor = self._connection(None, database).link.execute(sql, parameters)
        return cursor.fetchall() if cursor.description is not None else []

    def value(self, sql: str, parameters: Sequence[Any] | None = None, database: str = "postgres") -> Any:
        """The single value of such a statement."""
        ((value,),) = self.query(sql, parameters, database)
        return value

    def run(self, session: str, database: str, statement: str) -> Outcome:
        """Run a statement of the script, which may fail."""
        if (session, database) not in self._open and not self.query("select from pg_database where datname = %s", [database]):
            return Outcome(error="no such database")
        connection = self._connection(session, database)
        connection.link.pgconn.send_query(statement.encode())
        results, error, message = [], "", ""
        while (result := self._next_result(connection)) is not None:
            if result.status == ExecStatus.FATAL_ERROR:
                error = (result.error_field(DiagnosticField.SQLSTATE) or b"connection lost").decode()
                message = result.error_message.decode(errors="replace").strip()
            else:
                rows = [tuple(result.get_value(r, c) for c in range(result.nfields)) for r in range(result.ntuples)]
                results.append((result.command_status, *rows))
        return Outcome(tuple(results), "conflict" if error in _CONFLICTS else error, message)

    def in_transaction(self, session: str, database: str) -> bool:
        """Whether a session is inside a transaction block."""
        found = self._open.get((session, database))
        return found is not None and found.link.info.transaction_status != TransactionStatus.IDLE

    def disconnect(self, database: str) -> None:
        """Close the connections to a database, and wait until their backends have rolled back and dropped temporary tables."""
        closed = [self._open.pop(key) for key in list(self._open) if key[1] == database]
        for connection in closed:
            connection.link.close()
        pids = [connection.pid for connection in closed]
        remaining = "select from pg_stat_activity where pid = any(%s)"
        wait_until(lambda: not self.query(remaining, [pids]), f"the backends of database {database} to exit", DEADLINE_S)

    def close(self) -> None:
        """Close everything without waiting, as after the server has ended."""
        while self._open:
            self._open.popitem()[1].link.close()

    def abandon(self) -> list[int]:
        """Stop the backends with SIGSTOP, close their connections, and wait until the proxy has noticed. Return their pids.

        The backends have then rolled nothing back, and no kept session is left that would wake the compute after its crash.
        """
        pids = [connection.pid for connection in self._open.values()]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        sockets = [socket.socket(fileno=os.dup(connection.link.pgconn.socket)) for connection in self._open.values()]
        self.close()
        for remainder in sockets:
            with remainder:
                remainder.settimeout(DEADLINE_S)
                while remainder.recv(4096):
                    pass
        return pids

    def _connection(self, session: str | None, database: str) -> _Connection:
        if (session, database) not in self._open:
            link = psycopg.connect(
                self._conninfo(database), autocommit=True, prepare_threshold=None, connect_timeout=DEADLINE_S
            )
            # the tables are small: without this, scripts would never read through an index
            setting = "enable_seqscan = off" if session else f"statement_timeout = '{DEADLINE_S}s'"
            link.execute(f"set {setting}")
            ((pid,),) = link.execute("select pg_backend_pid()").fetchall()
            self._open[session, database] = _Connection(link, pid)
        return self._open[session, database]

    def _next_result(self, connection: _Connection) -> PGresult | None:
        server, deadline, cancelled = connection.link.pgconn, time.monotonic() + DEADLINE_S, False
        while server.flush() or server.is_busy():
            if not select.select([server.socket], [], [], _POLL_S)[0]:
                assert time.monotonic() < deadline, f"the statement has not ended after {DEADLINE_S} s"
                if not cancelled and self._waits_for_script(connection):
                    cancelled = self.value("select pg_cancel_backend(%s)", [connection.pid])
            server.consume_input()
        return server.get_result()

    def _waits_for_script(self, connection: _Connection) -> bool:
        holders = {_PREPARED_TRANSACTION_PID, *(other.pid for (session, _), other in self._open.items() if session)}
        return bool(holders.intersection(self.value("select pg_blocking_pids(%s)", [connection.pid])))
