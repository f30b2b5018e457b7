"""One branch on both sides, and the comparisons between them.

Invariant: ``state`` describes both servers as the last step left them. It is immutable, so a mark holds it without a copy, and
a branch from that mark goes on from it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from tests.oracles.differential import contents
from tests.oracles.differential.counters import Counters, Next, check_after_recovery, check_after_shutdown, check_next_oid
from tests.oracles.differential.difference import Both, Difference, on_endpoint
from tests.oracles.differential.endpoint import Endpoint
from tests.oracles.differential.server import Server
from tests.oracles.differential.stock import Stock
from tests.oracles.differential.xids import XidMap, ordinal

#: Postgres logs this many values of a sequence ahead, and recovery continues after them.
_SEQUENCE_LOG_AHEAD = 32
#: A compute raises these to the values that its prepared transactions were made with.
_RAISED_FOR_PREPARED = {"max_prepared_transactions", "max_locks_per_transaction"}


@dataclass(frozen=True, slots=True)
class State:
    """What is known of a branch at one moment. ``sequences``: the next values, by database and name."""

    counters: Both[Counters]
    xids: XidMap = field(default_factory=XidMap)
    sequences: Mapping[str, Mapping[str, int]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Point:
    """Where a recovery ends.

    An LSN is ``exact``. A time means the end of the last transaction before it, so what is not transactional may be anywhere
    between the state after that transaction, ``earliest``, and the state at the time, ``latest``.
    """

    earliest: State
    latest: State
    exact: bool


class Branch:
    """The stock server and the endpoint of one branch. ``ancestor`` is the branch in whose history this one begins."""

    state: State
    #: The state after the last step that is known to have ended with a commit or abort record.
    committed: State

    def __init__(self, stock: Stock, endpoint: Endpoint, inherited: dict[str, str], ancestor: "Branch | None") -> None:
        self.stock, self.endpoint, self.inherited, self.ancestor = stock, endpoint, inherited, ancestor

    @property
    def settings(self) -> dict[str, str]:
        """The endpoint settings that the script has chosen, for this endpoint or for the one that it has inherited from."""
        return self.inherited | self.endpoint.own_settings

    @property
    def servers(self) -> Both[Server]:
        return Both(self.stock, self.endpoint)

    def begin(self) -> None:
        """Take both servers as they are: the first branch of a script."""
        self.state = self.committed = State(self.servers.map("counters", Counters.read))

    def point(self, *, exact: bool) -> Point:
        """The present moment."""
        return Point(self.state if exact else self.committed, self.state, exact)

    # -- after a step

    def advance(self, step: int | None) -> None:
        """Follow the counters, and compare the status of open and new xids.

        ``step``: its number, if it ran the same statements on both sides, so that its xids correspond.
        """
        before = self.state.counters
        after = before.map("counters", Counters.advanced, self.servers)
        xids = self.state.xids
        if step is not None:
            xids = xids.extended(step, *(Both(side.stock.xid, side.endpoint.xid) for side in (before, after)))
        self.state = replace(self.state, counters=after, xids=xids.compared(self.servers, everything=False))

    def compare(self, only: str | None = None, *, rows: bool = True) -> dict[str, Both[contents.Database]]:
        """Compare the shared catalogs, and the relations of one database or of all."""
        shared = self.servers.map("shared catalogs", contents.read_shared)
        for check in shared.stock:
            Both(shared.stock[check], shared.endpoint[check]).same(check)
        names = contents.database_names(self.stock)
        databases = self._read_databases([name for name in names if only in (None, name)], rows=rows)
        sequences = {name: values for name, values in self.state.sequences.items() if name in names}
        for name, (stock, endpoint) in databases.items():
            Both(stock.relations, endpoint.relations).same("tables", f"database {name}")
            sequences[name] = Both(stock.sequences, endpoint.sequences).same("sequences", f"database {name}")
        self.state = replace(self.state, sequences=sequences)
        return databases

    def compare_in_depth(self, *, catalogs: bool) -> None:
        """Compare all rows and schemas, and run pg_amcheck. A database with an exclusive lock would block both programs."""
        programs = self.stock.programs
        for name, database in self.compare().items():
            if not database.stock.locked:
                dumps = self.servers.map("pg_dump", partial(contents.dump_schema, programs=programs, database=name))
                dumps.same("pg_dump", f"database {name}")
                on_endpoint("pg_amcheck", partial(contents.run_amcheck, self.endpoint, programs, name, catalogs=catalogs))

    def compare_history(self) -> None:
        """Compare the status of all xids, and verify the members of all multixacts."""
        self.state.counters.map("multixact members", Counters.verified_members, self.servers)
        self.state = replace(self.state, xids=self.state.xids.compared(self.servers, everything=True))

    def compare_settings(self, names: set[str]) -> None:
        """Compare these settings and those of the script. Only a start makes them all take effect."""
        values = self.servers.map("settings", partial(contents.read_settings, names=names | self.settings.keys()))
        for name in _RAISED_FOR_PREPARED & self.settings.keys():
            values.endpoint[name] = min(values.endpoint[name], values.stock[name], key=int)
        values.same("settings")

    # -- after a start

    def resume(self, started: Both[Next], stopped: Both[Next]) -> None:
        """Check a start that follows a clean shutdown."""
        started.map("counters", check_after_shutdown, stopped)
        self._restarted(self.state, exact=True)

    def recover(self, started: Both[Next], point: Point) -> None:
        """Check a start that follows a crash, or begins a branch."""
        started.map("counters", check_after_recovery, point.earliest.counters, point.latest.counters)
        next_xid = Both(*(ordinal(side.full_xid) for side in started))
        xids = point.latest.xids.recovered(next_xid, exact=point.exact)
        self._restarted(replace(point.latest, xids=xids), exact=point.exact)
        self._check_objects(started, point)

    def begin_upgraded(self, before: State, *, recovered: bool) -> None:
        """Start both sides after pg_upgrade, which keeps the status of xids and the members of multixacts."""
        started = self.servers.map("start", start)
        self.servers.map("major", lambda server: server.sessions.value("show server_version_num")).same("major")
        self._restarted(before, exact=False)  # pg_commit_ts begins again
        if not recovered:
            self.compare(rows=False)  # after a clean shutdown, no sequence may skip
        self._check_objects(started, Point(before, before, exact=True))
        self.committed = self.state

    def _check_objects(self, started: Both[Next], point: Point) -> None:
        self.servers.map("databases", contents.database_names).same("databases")
        for name, database in self._read_databases(contents.database_names(self.stock), rows=False).items():
            started.map("counters", check_next_oid, Both(database.stock.oids, database.endpoint.oids))
            self._align_sequences(name, Both(database.stock.sequences, database.endpoint.sequences), point)

    def _restarted(self, state: State, *, exact: bool) -> None:
        counters = state.counters.map("counters", partial(Counters.restarted, exact=exact), self.servers)
        self.state = replace(state, counters=counters, xids=state.xids.compared(self.servers, everything=True))
        if counters.stock.commit_timestamps and not state.counters.stock.commit_timestamps:
            self.servers.map("prepared transactions", _roll_back_prepared)

    def _align_sequences(self, database: str, values: Both[dict[str, int]], point: Point) -> None:
        """How far a recovered sequence skips depends on checkpoints. Check its bounds, then make both sides equal again."""
        for name in Both(*map(sorted, values)).same("sequences", f"database {database}"):
            stock, endpoint = values.stock[name], values.endpoint[name]
            if stock == endpoint:
                continue
            lowest, highest = (state.sequences[database][name] for state in (point.earliest, point.latest))
            if not lowest <= endpoint <= highest + _SEQUENCE_LOG_AHEAD:
                raise Difference("sequences", f"{name} in {database} goes on at {endpoint}, and was at {lowest} to {highest}")
            align = f"select setval('{name}', {max(stock, endpoint)}, false)"
            self.servers.map("sequences", lambda server, sql=align: server.sessions.query(sql, database=database))

    def _read_databases(self, names: list[str], *, rows: bool) -> dict[str, Both[contents.Database]]:
        return {name: self.servers.map("tables", partial(contents.read_database, name=name, rows=rows)) for name in names}


def start(server: Server) -> Next:
    """Start a server; the counters that it started with."""
    server.start()
    return Next.at_start(server)


def _roll_back_prepared(server: Server) -> None:
    """Stock Postgres can PANIC when it commits a transaction that was prepared before commit timestamps were switched on."""
    for name, database in server.sessions.query("select gid, database from pg_prepared_xacts order by 1"):
        server.sessions.query(f"rollback prepared '{name}'", database=database)
