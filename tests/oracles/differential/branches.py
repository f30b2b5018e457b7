"""The branches of one run on both sides: marks, branching, restoring, upgrading and deleting.

A call that names a missing branch or mark does nothing. One that starts servers checks their counters and returns the branch.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from tests.oracles.differential.branch import Branch, Point, start
from tests.oracles.differential.counters import Next
from tests.oracles.differential.difference import Both, on_endpoint
from tests.oracles.differential.endpoint import Endpoint, Project
from tests.oracles.differential.publisher import detach_subscriptions
from tests.oracles.differential.replicas import Replicas
from tests.oracles.differential.server import Server
from tests.oracles.differential.stock import WITHOUT_WORKERS, RestorePoint, Stock, StockServers
from tests.support.control_plane_support import Whole

#: The settings of the first endpoint. Those of later branches are not given: they must be inherited.
_FIRST_SETTINGS = {"max_prepared_transactions": "10", "track_commit_timestamp": "on"}


@dataclass(frozen=True, slots=True)
class _Mark:
    """A moment of a branch. An LSN belongs to the history, which a restore hands to the kept branch; a time to the name."""

    name: str
    history: Branch
    point: Point
    on_stock: RestorePoint
    in_api: dict[str, str]


class Branches:
    """It begins with ``main``: the stopped cluster ``initial``, and a project that has imported it or is new."""

    def __init__(
        self, whole: Whole, stock: StockServers, initial: Path, cleanup: contextlib.ExitStack, *, imported: bool
    ) -> None:
        self._stock, self._cleanup = stock, cleanup
        self._branches: dict[str, Branch] = {}
        self._marks: dict[str, _Mark] = {}
        #: Kept branches that have not been started, with the counters at their shutdown.
        self._stopped: dict[str, Both[Next]] = {}
        self._kept_from: dict[str, str] = {}
        self._name = "main"
        self._replicas: dict[tuple[Stock, Endpoint], Replicas] = {}
        self.project = on_endpoint("project", lambda: Project(whole, initial if imported else None, _FIRST_SETTINGS))
        cleanup.callback(self.project.delete)
        self._add("main", Branch(stock.launch(initial, _FIRST_SETTINGS), self.project.main, {}, None))

    @property
    def current(self) -> Branch:
        """The branch on which steps run."""
        return self._branches[self._name]

    @property
    def running(self) -> list[Branch]:
        return [branch for name, branch in self._branches.items() if name not in self._stopped]

    @property
    def replicas(self) -> Replicas | None:
        """Those of the current branch, if a step has asked for them."""
        return self._replicas.get((self.current.stock, self.current.endpoint))

    def with_replicas(self) -> Replicas:
        """The same, made on first use."""
        if (replicas := self.replicas) is None:
            replicas = self._replicas[self.current.stock, self.current.endpoint] = Replicas(self.current, self._stock)
            self._cleanup.callback(replicas.close)
        return replicas

    def mark(self, name: str, kind: str) -> None:
        """Note the present moment of the current branch, by ``lsn`` or by ``time``."""
        self._marks[name] = self._take_mark(kind)

    def branch(self, name: str, mark_name: str) -> Branch | None:
        """Make a branch at a mark, or at ``head``, the end of the current branch."""
        if name in self._branches or (found := self._source(mark_name)) is None:
            return None
        mark, parent = found
        endpoint = on_endpoint("branch", lambda: self.project.branch(name, parent.endpoint, mark.in_api))
        return self._recover(name, endpoint, parent.settings, mark)

    def restore(self, mark_name: str, kept_name: str) -> Branch | None:
        """Restore the current branch to a mark. It keeps its endpoint, whose own settings outrank those of the source."""
        if kept_name in self._branches or (found := self._source(mark_name)) is None:
            return None
        (mark, source), former = found, self.current
        endpoint, inherited = former.endpoint, source.settings
        self._keep("restore", kept_name, lambda: self.project.restore(endpoint, source.endpoint, mark.in_api, kept_name))
        return self._recover(self._name, endpoint, inherited, mark)

    def can_upgrade(self, major: int, added_name: str) -> bool:
        return major > self.current.stock.major and added_name not in self._branches

    def rehearse(self, major: int, name: str) -> Branch:
        """Make a branch of a newer major from the current one, whose transactions stay open."""
        parent, mark = self.current, self._take_mark("head")
        endpoint = on_endpoint("rehearsal", lambda: self.project.upgrade(parent.endpoint, major, name, finalize=False))
        old = self._stock.copy(parent.stock.initial, parent.stock.major, parent.settings)
        old.recover(mark.on_stock)
        old.stop()
        stock = self._stock.copy(old.upgraded_copy(major), major, parent.settings)
        branch = self._add(name, Branch(stock, endpoint, parent.settings, parent))
        branch.begin_upgraded(parent.state, recovered=True)
        return branch

    def upgrade(self, major: int, kept_name: str) -> Branch:
        """Upgrade the current branch itself."""
        former = self.current
        endpoint, inherited = former.endpoint, former.inherited
        self._keep("upgrade", kept_name, lambda: self.project.upgrade(endpoint, major, kept_name, finalize=True))
        stock = self._stock.copy(former.stock.upgraded_copy(major), major, former.settings)
        branch = self._add(self._name, Branch(stock, endpoint, inherited, former))
        branch.begin_upgraded(former.state, recovered=False)
        return branch

    def _keep(self, check: str, kept_name: str, request: Callable[[], Endpoint]) -> None:
        """Stop the current branch and rename it. On the product's side ``request`` does that."""
        former = self.current
        endpoint, former_settings = former.endpoint, former.settings

        def leave(server: Server) -> Next:
            with server.shutdown_checkpoint() as checkpoint:
                if server is endpoint:
                    former.endpoint = request()
                else:
                    server.stop()
            return Next.of(*checkpoint)

        self._stopped[kept_name] = former.servers.map(check, leave)
        former.inherited, self._kept_from[kept_name] = former_settings, self._name
        self._add(kept_name, former)

    def switch(self, name: str) -> Branch | None:
        """Go on with another branch. A kept one is started."""
        if name in self._branches:
            self._name = name
        if self._name not in self._stopped:
            return None
        branch = self.current

        def start_kept(server: Server) -> Next:
            if server is branch.endpoint:
                return start(server)
            branch.stock.start(WITHOUT_WORKERS)
            return _finish_start(branch.stock)

        branch.resume(branch.servers.map("start", start_kept), self._stopped.pop(name))
        return branch

    def delete(self, name: str) -> None:
        """Delete a branch, unless it is in use or has children of its own, which the API refuses."""
        if name not in self._branches or name in ("main", self._name):
            return
        branch = self._branches[name]
        if not all(self._moved_below(name, child) for child in on_endpoint("delete", branch.endpoint.children)):
            return
        on_endpoint("delete", branch.endpoint.delete)
        branch.stock.close()
        del self._branches[name]
        self._stopped.pop(name, None)
        self._marks = {mark_name: mark for mark_name, mark in self._marks.items() if mark.name != name}

    def _moved_below(self, name: str, child: str) -> bool:
        """Whether only a restore has made this a child of the branch that it kept."""
        if name not in self._kept_from:
            return False
        oldest_first = list(self._branches)
        return oldest_first.index(child) < oldest_first.index(name) or self._kept_from.get(child) == self._kept_from[name]

    def _take_mark(self, kind: str) -> _Mark:
        branch = self.current
        on_stock = branch.stock.restore_point()
        lsn = branch.servers.map("flush", Server.flush).endpoint
        in_api = {"head": {}, "lsn": {"lsn": lsn}, "time": {"timestamp": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}"}}[kind]
        return _Mark(self._name, branch, branch.point(exact=kind != "time"), on_stock, in_api)

    def _source(self, mark_name: str) -> tuple[_Mark, Branch] | None:
        """A mark, and the branch by which the API finds it; None when either is missing."""
        mark = self._take_mark("head") if mark_name == "head" else self._marks.get(mark_name)
        if mark is None:
            return None
        if mark.point.exact:
            return (mark, mark.history) if mark.history in self._branches.values() else None
        # a history is retained while a branch has it or begins in it
        histories: list[Branch | None] = list(self._branches.values())
        while histories and mark.history not in histories:
            histories = [branch.ancestor for branch in histories if branch is not None]
        return (mark, self._branches[mark.name]) if histories else None

    def _recover(self, name: str, endpoint: Endpoint, inherited: dict[str, str], mark: _Mark) -> Branch:
        stock = self._stock.copy(mark.history.stock.initial, mark.history.stock.major, inherited | endpoint.own_settings)
        branch = self._add(name, Branch(stock, endpoint, inherited, mark.history))
        branch.committed = mark.point.earliest

        def start_recovered(server: Server) -> Next:
            if server is endpoint:
                return start(server)
            branch.stock.recover(mark.on_stock)
            return _finish_start(branch.stock)

        branch.recover(branch.servers.map("start", start_recovered), mark.point)
        return branch

    def _add(self, name: str, branch: Branch) -> Branch:
        self._cleanup.callback(branch.endpoint.sessions.close)
        self._branches[name] = branch
        return branch


def _finish_start(stock: Stock) -> Next:
    """After a start without subscription workers: detach the subscriptions, and restart with workers."""
    started = Next.at_start(stock)
    detach_subscriptions(stock)
    stock.stop()
    stock.start()
    return started
