"""Carry out the steps of one script on both sides. Each action is the method of its name, and ends with its comparisons."""

from collections import Counter
from collections.abc import Callable

from neon_services.wal.control_data import CheckPoint
from tests.oracles.differential import publisher
from tests.oracles.differential.branch import Branch, start
from tests.oracles.differential.branches import Branches
from tests.oracles.differential.copies import compare_copy
from tests.oracles.differential.counters import Next
from tests.oracles.differential.difference import Both, Difference, on_endpoint
from tests.oracles.differential.followers import Follower
from tests.oracles.differential.publisher import DATABASE, Publisher
from tests.oracles.differential.readers import compare_readers
from tests.oracles.differential.replicas import Primary, Replicas
from tests.oracles.differential.script import Step
from tests.oracles.differential.server import Server
from tests.oracles.differential.sessions import Outcome

_SESSION = "runner"


class Runner:
    """``default_settings``: the names of those that must equal stock initdb's. ``tally`` counts what was done."""

    def __init__(
        self, branches: Branches, feed: Publisher, follower: Follower, default_settings: set[str], tally: Counter[str]
    ) -> None:
        self._follower = follower
        self._branches, self._publisher, self._default_settings, self._tally = branches, feed, default_settings, tally

    def begin(self) -> None:
        """Make what every script relies on."""

        def set_up(server: Server) -> None:
            server.sessions.query("create extension amcheck", database="template1")
            server.sessions.disconnect("template1")
            server.sessions.query(f"create database {DATABASE}")
            server.sessions.query(publisher.TABLE, database=DATABASE)

        branch = self._branches.current
        branch.servers.map("setup", set_up)
        branch.begin()
        branch.compare_settings(self._default_settings)

    def run(self, step: Step) -> None:
        """Raises Difference."""
        self._tally["steps"] += 1
        getattr(self, step.action)(*step.arguments)

    def end(self) -> None:
        """The comparisons that are too expensive for every step, on every branch that runs."""
        for branch in self._branches.running:
            self._publisher.catch_up(branch.servers)
            branch.compare_history()
            branch.compare_in_depth(catalogs=branch is self._branches.current)

    # -- SQL

    def sql(self, session: str, database: str, statement: str) -> None:
        self._run_mapped(session, database, statement, compared=database)

    def database(self, name: str, statement: str) -> None:
        branch = self._branches.current
        branch.servers.map("disconnect", lambda server: server.sessions.disconnect(name))
        branch.advance(None)
        self._run_mapped(_SESSION, "postgres", statement, compared=None)

    def freeze(self) -> None:
        def freeze_all(server: Server) -> None:
            sessions = server.sessions
            sessions.query("alter database template0 allow_connections true")
            for (name,) in sessions.query("select datname from pg_database order by 1"):
                sessions.query("vacuum (freeze, skip_locked)", database=name)
            sessions.query("alter database template0 allow_connections false")
            for name in ("template0", "template1"):
                sessions.disconnect(name)

        self._branches.current.servers.map("freeze", freeze_all)
        self._settle()

    def subscription(self, change: str) -> None:
        self._execute(_SESSION, DATABASE, self._publisher.statements(change))
        self._settle()

    def publish(self, rows: str) -> None:
        self._publisher.publish(int(rows))
        self._settle()

    def _execute(self, session: str, database: str, statements: Both[str]) -> None:
        def run(server: Server, statement: str) -> Outcome:
            return server.sessions.run(session, database, statement)

        outcome = self._branches.current.servers.map("statement", run, statements).same("statement")
        self._tally["statements that failed alike" if outcome.error else "statements that succeeded"] += 1

    def _run_mapped(self, session: str, database: str, statement: str, *, compared: str | None) -> None:
        """Run the same statement on both sides, so that its xids correspond; then compare one database, or all."""
        branch = self._branches.current
        before = branch.state
        self._execute(session, database, Both(statement, statement))
        branch.advance(self._tally["steps"])
        branch.compare(compared)
        self._tally["xids mapped"] += len(branch.state.xids) - len(before.xids)
        ended = branch.state.counters.stock.snapshot != before.counters.stock.snapshot
        # VACUUM goes on after the commit that truncating a table takes
        if ended and not branch.stock.sessions.in_transaction(session, database) and not statement.startswith("vacuum"):
            branch.committed = branch.state

    def _settle(self) -> None:
        """After a step whose xids need not correspond."""
        branch = self._branches.current
        self._publisher.catch_up(branch.servers)
        branch.advance(None)
        branch.compare()

    def readers(self) -> None:
        replicas, primaries = self._branches.with_replicas(), self._read_primaries()
        self._compare_replicas(replicas, primaries)
        self._tally["tables read in other ways"] += compare_readers(self._branches.current, replicas, primaries.endpoint)

    def replica(self, action: str) -> None:
        replicas = self._branches.with_replicas()
        if action == "suspend":
            replicas.suspend()
            return
        primaries = self._read_primaries()
        if action == "hold":
            self._compare_replicas(replicas, primaries)
            replicas.hold()
        elif replicas.is_held:
            replicas.catch_up(Both(*(side.lsn for side in primaries)))
            if (found := replicas.conflicts()) != Both(*[action.removeprefix("conflict ")] * 2):
                raise Difference("conflict", f"both must end with a {action}: {found}")

    def _read_primaries(self) -> Both[Primary]:
        branch = self._branches.current
        branch.compare_history()
        return branch.servers.map("flush", Primary.read)

    def _compare_replicas(self, replicas: Replicas, primaries: Both[Primary]) -> None:
        self._tally["comparisons of replicas"] += 1
        self._tally["locks on replicas"] += len(primaries.stock.locks)
        self._tally["conflicts on replicas"] += replicas.compare(self._branches.current.state, primaries)

    def _compare_without_primary(self, replicas: Replicas, primaries: Both[Primary]) -> None:
        """Unless it has a session that is to stay open, the replica starts now."""
        if not replicas.is_held:
            replicas.suspend()
        self._compare_replicas(replicas, primaries)

    def copy(self) -> None:
        self._tally["databases copied"] += compare_copy(self._branches.project, self._branches.current)

    def follow(self) -> None:
        self._tally["databases followed"] += self._follower.compare(self._branches.current)

    # -- restarts

    def suspend(self, cache: str) -> None:
        self._restart(lambda server: None, warm=cache == "warm")

    def configure(self, name: str, value: str) -> None:
        if replicas := self._branches.replicas:
            replicas.release()  # the replica stops when a limit is raised
        self._restart(lambda server: server.configure({name: value}), warm=False)
        # a later time then lies behind the record of the changed settings
        self.sql(_SESSION, "postgres", "select pg_current_xact_id() is not null")

    def _restart(self, while_stopped: Callable[[Server], None], *, warm: bool) -> None:
        def stop(server: Server) -> CheckPoint:
            with server.shutdown_checkpoint() as checkpoint:
                server.stop()
            while_stopped(server)
            return checkpoint[0]

        branch, replicas = self._branches.current, self._branches.replicas
        if replicas:
            self._compare_replicas(replicas, self._read_primaries())
        stopped = branch.servers.map("suspend", stop)
        if replicas:
            self._compare_without_primary(replicas, Both(*map(Primary.stopped_at, stopped)))
        branch.resume(branch.servers.map("start", start), Both(*map(Next.of, stopped)))
        self._compare_started(branch, warm=warm)

    def kill(self, victim: str, cache: str) -> None:
        branch = self._branches.current
        replicas = None if branch.endpoint.fails_over else self._branches.replicas
        if replicas:
            self._compare_replicas(replicas, primaries := self._read_primaries())
        else:
            branch.servers.map("flush", Server.flush)
        branch.servers.map("kill", lambda server: server.crash(victim))
        if replicas:  # until the primary starts again, its transactions are open and hold their locks
            self._compare_without_primary(replicas, primaries)
        branch.recover(branch.servers.map("start", start), branch.point(exact=True))
        self._compare_started(branch, warm=cache == "warm")

    def kill_pageserver(self) -> None:
        on_endpoint("pageserver restart", self._branches.project.kill_pageserver)
        self._settle()

    def _compare_started(self, branch: Branch, *, warm: bool = True) -> None:
        """Unless ``warm``, no table is read, so that the next statement finds its pages in the storage only."""
        self._tally["starts"] += 1
        branch.compare_settings(self._default_settings)
        self._publisher.catch_up(branch.servers)
        branch.advance(None)
        if warm:
            branch.compare_in_depth(catalogs=False)
        else:
            branch.compare(rows=False)

    # -- branches

    def mark(self, name: str, kind: str) -> None:
        self._branches.mark(name, kind)

    def branch(self, name: str, mark: str) -> None:
        if started := self._branches.branch(name, mark):
            self._compare_started(started)

    def restore(self, mark: str, kept_name: str) -> None:
        if started := self._branches.restore(mark, kept_name):
            self._compare_started(started)

    def switch(self, name: str) -> None:
        if started := self._branches.switch(name):
            self._compare_started(started)
        else:
            self._settle()

    def delete(self, name: str) -> None:
        self._branches.delete(name)

    # -- major upgrades

    def rehearse(self, major: str, name: str) -> None:
        self._upgrade(self._branches.rehearse, int(major), name)

    def upgrade(self, major: str, kept_name: str) -> None:
        self._upgrade(self._branches.upgrade, int(major), kept_name)

    def _upgrade(self, upgrade: Callable[[int, str], Branch], major: int, name: str) -> None:
        """First end what an upgrade refuses."""
        if not self._branches.can_upgrade(major, name):
            return
        branch = self._branches.current
        for gid, database in branch.stock.sessions.query("select gid, database from pg_prepared_xacts order by 1"):
            self.sql(_SESSION, database, f"commit prepared '{gid}'")
        branch.servers.map("subscription", publisher.detach_subscriptions)
        self._settle()
        # pg_upgrade would use those xids again that have left no trace in the WAL
        self.sql(_SESSION, "postgres", "select pg_current_xact_id() is not null")
        self._compare_started(upgrade(major, name))
        self._tally["upgrades"] += 1
