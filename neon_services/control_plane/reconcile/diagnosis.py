"""Why clients fail, if they do. ``neon-admin status``, ``GET /cluster`` and the alert ClientsFail all show this one list.

It has the judgement of the nodes' statuses (``protocols/judgement.py``), and what only a control plane knows.
Invariant: it never waits for the bucket.
"""

import asyncio
import socket
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from neon_services.control_plane.nodes.client import NodeClient
from neon_services.control_plane.nodes.heartbeats import NodeWatch, Seen
from neon_services.control_plane.nodes.statuses import Inventory, StatusPoll, inventory_of
from neon_services.control_plane.reconcile.metrics import PROBLEMS
from neon_services.control_plane.reconcile.usage_ledger import UsageLedger
from neon_services.control_plane.state.key_repair import KeyRepair
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.log_repair import LogRepair
from neon_services.control_plane.state.model import Project, State
from neon_services.ground.disk_watch import DiskWatch
from neon_services.protocols.health import MESSAGE_CHARACTERS, Cause, Problem
from neon_services.protocols.judgement import CORRUPTION_ADVICE, Findings, Placement, judge

PERIOD_S = 2.0
_TIMEOUT_S = 3.0  # a node that takes longer is down
_PROMPT_S = 1.0
_PROXY_SILENCE_S = 12.0  # a proxy asks for moves every 5 s at least
_PROXY_FRESH_S = 3.0  # one with a floating address asks twice a second
_RETURN_S = 20.0  # in which a host that was cut off learns that the others work
_NAMED = 3  # endpoints in one message


class AddressNews(NamedTuple):
    """A proxy's report on the floating address (``proxy/floating_address.py``)."""

    at: float
    problem: str
    is_held_elsewhere: bool  #: the proxy is cut off, and hears the announcements of a holder, which needs a majority


@dataclass(slots=True)
class Diagnosis:
    """Finds the cluster's problems that make clients fail."""

    log: ControlLog
    nodes: NodeClient
    watch: NodeWatch
    usage: UsageLedger
    log_repair: LogRepair
    failover_waits: Callable[[], Mapping[str, str]]
    #: When a proxy last asked for moves. None before the first time: a cluster need not have any.
    proxy_heard_at: float | None = None
    key_repair: KeyRepair | None = None
    mirror_url: str = ""
    of_sources: Callable[[], tuple[list[Problem], list[str]]] = lambda: ([], [])  #: problems and notes
    of_failover: Callable[[], list[Problem]] = list  #: broken links, and work that keeps moving
    of_backups: Callable[[], list[Problem]] = list
    disk: DiskWatch | None = None  #: watches the disk of the state directory
    behind_broken_links: Callable[[], set[tuple[str, str]]] = set
    _of_proxies: dict[str, AddressNews] = field(default_factory=dict)
    _quiet_until: float = 0
    _placed: tuple[State | None, State | None, Sequence[Placement]] = (None, None, ())  # as of two states
    _seen: tuple[Seen | None, Inventory | None] = (None, None)
    _strangers: tuple[Seen | None, Mapping[int, set[str]]] = (None, {})  # tenants that the log does not know, as of one look

    def note_proxy(self, name: str, problem: str, *, is_held_elsewhere: bool) -> None:
        self.proxy_heard_at = time.monotonic()
        self._of_proxies[name] = AddressNews(self.proxy_heard_at, problem[:MESSAGE_CHARACTERS], is_held_elsewhere)

    async def run(self) -> None:
        """Keep the metric up to date, until cancelled."""
        while True:
            counts = Counter((problem.cause, problem.blocks_clients) for problem in (await self.look()).all())
            for cause in Cause:
                for blocks in (True, False):
                    PROBLEMS.labels(cause, str(blocks).lower()).set(counts[cause, blocks])
            await asyncio.sleep(PERIOD_S)

    async def look(self) -> Findings:
        """Ask all nodes for their status. What they have is taken from the reconciler's last poll, which costs them nothing."""
        before, seen = self.watch.latest
        if self._seen[0] is not seen:
            self._seen = seen, inventory_of(seen)
        return await self._look(StatusPoll(self.nodes, _TIMEOUT_S), before, self._seen[1])

    async def look_now(self) -> Findings:
        """Diagnose the cluster at once for a waiting operator. The nodes also list what they hold."""
        return await self._look(StatusPoll(self.nodes, self.patience_s), self.log.state, None)

    @property
    def patience_s(self) -> float:
        """Return the timeout for a node while an operator waits.

        The answer is due within 2 s when the bucket is unreachable, perhaps with its host.
        """
        return _PROMPT_S if self.log.is_behind or self.log.is_silent else _TIMEOUT_S

    async def _look(self, poll: StatusPoll, before: State, inventory: Inventory | None) -> Findings:
        """Poll the nodes and return the findings. ``before`` is the state from before the nodes listed what they hold."""
        state = self.log.state
        reports, of_endpoints, mirror = await asyncio.gather(
            poll.nodes(state, inventory), poll.endpoint_problems(state), poll.mirror(self.mirror_url)
        )
        state = self.log.state
        found = judge(reports, self._placements(before, state), self.usage.losses(state), mirror, self.behind_broken_links())
        found.of_nodes += (
            Problem(Cause.FAILOVER, f"{subject} waits for its failover: {reason}")
            for subject, reason in self.failover_waits().items()
        )
        problems, notes = self.of_sources()
        found.others += [*_of_endpoints(state, of_endpoints), *self.of_failover(), *self._own_problems(state), *problems]
        found.others += self.of_backups()
        found.notes += [self.key_repair.note, *notes] if self.key_repair else notes
        if self.log.is_behind and not self.log.is_silent:
            found.notes.append("The bucket has not answered the control plane's last read.")
        self._add_news_of_proxies(found)
        return found

    def _add_news_of_proxies(self, found: Findings) -> None:
        news = [one for one in self._of_proxies.values() if time.monotonic() < one.at + _PROXY_FRESH_S]
        if news and all(one.is_held_elsewhere for one in news):
            message = f"{socket.gethostname()} is cut off from most hosts, and one of those serves the floating address"
            found.others.append(Problem(Cause.LINK, message))
            self._quiet_until = time.monotonic() + _RETURN_S
        if time.monotonic() < self._quiet_until:  # the other control planes report what clients suffer from
            for problems in (found.of_nodes, found.others):
                problems[:] = (replace(problem, blocks_clients=False) for problem in problems)
        found.others += (Problem(Cause.ADDRESS, text) for text in sorted({one.problem for one in news} - {""}))

    def _placements(self, before: State, state: State) -> Sequence[Placement]:
        if self._placed[0] is not before or self._placed[1] is not state:
            earlier = dict(before.peek())
            placed = [_placement(project, earlier.get(i)) for i, project in state.peek() if not project.deleting]
            self._placed = before, state, placed
        return self._placed[2]

    def _own_problems(self, state: State) -> Iterator[Problem]:
        if self.log.is_silent:
            error = self.log.read_error or "no answer"
            yield Problem(Cause.BUCKET, f"the control plane on {socket.gethostname()} cannot read the bucket: {error}")
        if self.log.store_problem:
            yield Problem(Cause.BUCKET, f"the control plane decides nothing: {self.log.store_problem}")
        if self.proxy_heard_at is not None and time.monotonic() > self.proxy_heard_at + _PROXY_SILENCE_S:
            yield Problem(Cause.PROXY, "no proxy is in contact with the control plane")
        if self.log_repair.problem:
            yield Problem(Cause.CONTROL_LOG, self.log_repair.problem, blocks_clients=False)
        if self.key_repair and self.key_repair.problem:
            yield Problem(Cause.LOST_OBJECTS, self.key_repair.problem, blocks_clients=False)
        if self.disk and (hang := self.disk.problem()):
            yield Problem(Cause.DISK, f"the control plane keeps no copy of its log: {hang}", blocks_clients=False)
        before, seen = self.watch.latest
        if self._strangers[0] is not seen:
            known = {project.tenant for one in (before, state) for _, project in one.peek()}
            self._strangers = seen, {node_id: found.keys() - known for node_id, found in seen.locations.items()}
        for node_id, tenants in self._strangers[1].items():
            for tenant in (i for i in tenants if seen.locations[node_id][i].get("mode") == "Secondary"):
                message = f"pageserver {node_id} has files of tenant {tenant}, which the control log does not know"
                yield Problem(Cause.CONTROL_LOG, f"{message}: {CORRUPTION_ADVICE}", blocks_clients=False)


def _placement(project: Project, earlier: Project | None) -> Placement:
    """Return where a project's data must be.

    A node must have only what was assigned to it both before and after it listed what it holds.
    """
    unwanted = set(project.unwanted_timelines())
    wanted = {i: timeline for i, timeline in project.timelines.items() if i not in unwanted}
    now, before = _settled(project), _settled(earlier) if earlier else {}
    is_attached = earlier is not None and earlier.attached_generation == earlier.generation == project.generation
    memberships = {frozenset(members) for one in wanted.values() for members in (one.safekeepers, one.new_safekeepers)}
    timelines = {i: now[i] if i in now and now[i] == before.get(i) else () for i in wanted}
    return Placement(project.tenant, project.name or project.tenant, project.pageserver, is_attached, timelines, memberships)


def _settled(project: Project) -> dict[str, Sequence[int]]:
    """Return the safekeepers of the timelines that are neither being created nor moved."""
    return {
        i: one.safekeepers
        for i, one in project.timelines.items()
        if one.ready and not one.wanted_safekeepers and not one.new_safekeepers
    }


def _of_endpoints(state: State, reported: Mapping[tuple[str, str], Problem]) -> Iterator[Problem]:
    """Yield the endpoints' problems, grouped, because one fault of the storage gives many endpoints the same problem.

    ``reported`` is keyed by host and endpoint.
    """
    endpoints: dict[tuple[str, Problem], list[str]] = defaultdict(list)
    for _, project in state.peek() if reported else ():
        for i, endpoint in project.endpoints.items():
            if not endpoint.disabled and (problem := reported.get((endpoint.compute_host, i))):
                endpoints[endpoint.compute_host, problem].append(i)
    for (host, problem), ids in endpoints.items():
        named = ", ".join(sorted(ids)[:_NAMED]) + (f" and {len(ids) - _NAMED} more" if len(ids) > _NAMED else "")
        message = "".join(c if c.isprintable() else " " for c in problem.message)  # a superuser can choose it
        yield Problem(problem.cause, f"endpoint {named} on {host}: {message}", problem.blocks_clients)
