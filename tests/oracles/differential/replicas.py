"""A branch's replica beside a stock hot standby, and the ways in which the two must answer alike.

The stock standby replays all WAL since initdb. The replica starts late and again and again, and must know the same.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import psycopg

from neon_services.ground.lsn import Lsn, parse_lsn
from neon_services.wal.control_data import CheckPoint
from tests.harness.waiting import wait_until
from tests.oracles.differential import contents
from tests.oracles.differential.branch import Branch, State
from tests.oracles.differential.difference import Both, Difference, on_endpoint
from tests.oracles.differential.publisher import DATABASE
from tests.oracles.differential.server import REPLICA_SETTINGS, Server
from tests.oracles.differential.sessions import DEADLINE_S, Sessions
from tests.oracles.differential.stock import StockServers
from tests.oracles.differential.xids import NEXT_XID

#: A stock standby stops when its primary has more of these.
_LIMITS = {"max_prepared_transactions": "50", "max_locks_per_transaction": "256", "max_connections": "200"}
_LOCKS = """select database::bigint, relation::bigint from pg_locks
            where locktype = 'relation' and mode = 'AccessExclusiveLock' and granted"""
_SNAPSHOT = "select pg_snapshot_xmin(s)::text::bigint, pg_snapshot_xmax(s)::text::bigint from pg_current_snapshot() s"
_READABLE = """select oid::regclass::text from pg_class where relnamespace = 'public'::regnamespace
               and relkind = 'r' and relpersistence = 'p' and oid not in (select relation from (%s) locks)"""
_CONFLICTS = "select confl_lock, confl_snapshot + confl_bufferpin from pg_stat_database_conflicts where datname = %s"


@dataclass(frozen=True, slots=True)
class Primary:
    """What one side's primary said when it had flushed ``lsn``."""

    lsn: Lsn
    locks: frozenset[tuple[int, int]]
    xmin: int
    xmax: int

    @classmethod
    def read(cls, server: Server) -> "Primary":
        return cls(parse_lsn(server.flush()), frozenset(server.sessions.query(_LOCKS)), *server.sessions.query(_SNAPSHOT)[0])

    @classmethod
    def stopped_at(cls, checkpoint: CheckPoint) -> "Primary":
        return cls(Lsn(checkpoint.redo + 1), frozenset(), checkpoint.next_full_xid, checkpoint.next_full_xid)

    def check_snapshot(self, standby: Sessions) -> None:
        """Raises Difference."""
        ((xmin, xmax),) = standby.query(_SNAPSHOT)
        if xmin > self.xmin or xmax > self.xmax:
            raise Difference("snapshot", f"{xmin}:{xmax} is ahead of the primary's, {self.xmin}:{self.xmax}")

    def check_locks(self, standby: Sessions) -> None:
        """A standby may keep a lock of a subtransaction or of a crashed one, until it knows of no open transaction."""
        locks = frozenset(standby.query(_LOCKS))
        if self.locks - locks or (locks and _is_idle(standby)):
            raise Difference("exclusive locks", f"the primary has {sorted(self.locks)}, and its standby {sorted(locks)}")


def _is_idle(standby: Sessions) -> bool:
    return standby.value(f"select xmin = {NEXT_XID} from ({_SNAPSHOT}) s(xmin, xmax)")


class _Held:
    """A repeatable-read transaction on a standby that has read these tables, and stays open."""

    def __init__(self, conninfo: Callable[[str], str], observer: Sessions, tables: list[str]) -> None:
        self._observer, self._tables, self.sessions = observer, tables, Sessions(conninfo)
        self._conflicts = observer.query(_CONFLICTS, [DATABASE])[0]
        self.sessions.query("begin isolation level repeatable read", database=DATABASE)
        self._pid = self.sessions.value("select pg_backend_pid()", database=DATABASE)
        self._rows = contents.read_rows(self.sessions, DATABASE, tables)

    def conflict(self) -> str | None:
        """What has ended it. Raises Difference when it goes on with other rows."""
        if self._observer.query("select from pg_stat_activity where pid = %s and backend_xmin is not null", [self._pid]):
            Both(self._rows, contents.read_rows(self.sessions, DATABASE, self._tables)).same("repeatable read")
            return None
        remaining = "select from pg_stat_activity where pid = %s"
        wait_until(lambda: not self._observer.query(remaining, [self._pid]), "the backend to count its conflict", DEADLINE_S)
        counts = zip(("lock", "rows"), self._conflicts, self._observer.query(_CONFLICTS, [DATABASE])[0], strict=True)
        return next((kind for kind, before, after in counts if after > before), "no conflict")


class Replicas:
    """Of one branch, while it has this endpoint."""

    def __init__(self, branch: Branch, stock: StockServers) -> None:
        endpoint = self._endpoint = branch.endpoint
        host, standby = on_endpoint("replica", endpoint.replica_host), stock.standby(branch.stock, REPLICA_SETTINGS | _LIMITS)
        self._conninfo = Both(standby.conninfo, lambda database: f"{endpoint.conninfo(database)} host={host}")
        self.sessions = Both(*map(Sessions, self._conninfo))
        self._held: Both[_Held] | None = None

    def catch_up(self, lsns: Both[Lsn]) -> None:
        self.sessions.map("replay", _wait_for_replay, lsns)

    def compare(self, state: State, primaries: Both[Primary]) -> bool:
        """Snapshots, locks, xids and the open transaction; whether a conflict has ended that one. Raises Difference."""
        self.catch_up(Both(*(side.lsn for side in primaries)))
        primaries.map("replica", Primary.check_snapshot, self.sessions)
        primaries.map("replica", Primary.check_locks, self.sessions)
        state.xids.compare_standbys(self.sessions, "replica", tracked=state.counters.stock.commit_timestamps)
        conflicts = self.conflicts()
        if "rows" not in conflicts or "no conflict" in conflicts:  # what a statement prunes depends on the place of rows
            conflicts.same("conflict")
        return any(conflicts)

    def conflicts(self) -> Both[str | None]:
        """What has ended the open transaction on each side. If either has ended, both are closed."""
        found = Both(None, None) if self._held is None else self._held.map("open transaction", _Held.conflict)
        if any(found):
            self.release()
        return found

    def readable(self, database: str) -> set[str]:
        """The logged tables that neither standby has locked."""
        return set.intersection(*self.sessions.map("tables", partial(_readable, database=database)))

    def hold(self) -> None:
        """Open a transaction on both, for later comparisons."""
        self.release()
        tables = sorted(self.readable(DATABASE))
        self._held = self._conninfo.map("open transaction", partial(_Held, tables=tables), self.sessions)

    def release(self) -> None:
        for held in self._held or ():
            held.sessions.close()
        self._held = None

    def suspend(self) -> None:
        """The next comparison starts the replica again. The stock standby runs on."""
        self.close()
        on_endpoint("suspension of the replica", self._endpoint.suspend_replica)

    @property
    def is_held(self) -> bool:
        return self._held is not None

    def close(self) -> None:
        self.release()
        for sessions in self.sessions:
            sessions.close()


def _readable(standby: Sessions, database: str) -> set[str]:
    return {name for (name,) in standby.query(_READABLE % _LOCKS, database=database)}


def _wait_for_replay(standby: Sessions, lsn: Lsn) -> None:
    def has_replayed() -> bool:
        try:
            return parse_lsn(standby.value("select pg_last_wal_replay_lsn()::text")) >= lsn
        except psycopg.Error:
            standby.close()  # a replica stops when the primary raises a limit, and the next connection starts it again
            raise

    standby.close()  # replay ends the sessions of a database that is dropped
    wait_until(has_replayed, "the standby to catch up", DEADLINE_S)
