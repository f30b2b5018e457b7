"""Why clients fail, if they do. ``neon-admin status``, ``GET /cluster`` and the alert ClientsFail all show this one list.

Invariant: a node is asked now, and one that does not answer is a problem. It blocks clients unless others do its work.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from neon_services.control_plane.nodes.attachments import pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.heartbeats import NodeWatch, Seen
from neon_services.control_plane.nodes.timelines import safekeeper_url
from neon_services.control_plane.reconcile.metrics import PROBLEMS
from neon_services.control_plane.reconcile.usage_ledger import UsageLedger
from neon_services.control_plane.state.key_repair import KeyRepair
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.log_repair import LogRepair
from neon_services.control_plane.state.model import State
from neon_services.ground.auth import Scope
from neon_services.protocols.health import MESSAGE_CHARACTERS, MIRROR_LAG_MAX_S, Cause, Problem

PERIOD_S = 2.0
_TIMEOUT_S = 3.0
_PROXY_SILENCE_S = 12.0  # a proxy asks for moves every 5 s at least
_NAMED = 3  # endpoints in one message
_ADVICE = "see docs/operate/corruption.md"


@dataclass(slots=True)
class Findings:
    of_nodes: list[Problem] = field(default_factory=list)  #: and waiting failovers; neon-admin has its own words for these
    others: list[Problem] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  #: facts that are no problems

    def all(self) -> list[Problem]:
        return self.of_nodes + self.others


@dataclass(slots=True)
class Diagnosis:
    """One for the control plane."""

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
    _strangers: tuple[Seen | None, Mapping[int, set[str]]] = (None, {})  # tenants that the log does not know, as of one look

    async def run(self) -> None:
        """Keep the metric up to date, until cancelled."""
        while True:
            counts = Counter((problem.cause, problem.blocks_clients) for problem in (await self.look()).all())
            for cause in Cause:
                for blocks in (True, False):
                    PROBLEMS.labels(cause, str(blocks).lower()).set(counts[cause, blocks])
            await asyncio.sleep(PERIOD_S)

    async def look(self) -> Findings:
        """Ask all nodes, in parallel."""
        state, found = self.log.state, Findings()
        asked = (ask(state, found) for ask in (self._safekeepers, self._pageservers, self._compute_hosts))
        await asyncio.gather(*asked, self._mirror(found))
        found.of_nodes += (
            Problem(Cause.FAILOVER, f"{subject} waits for its failover: {reason}")
            for subject, reason in self.failover_waits().items()
        )
        found.others += self._own_problems(state)
        found.notes += [self.key_repair.note] if self.key_repair else []
        problems, notes = self.of_sources()
        found.others += problems
        found.notes += notes
        return found

    async def _statuses(self, scope: Scope, urls: Mapping[Any, str]) -> dict[Any, dict[str, Any] | NodeError]:
        asked = (
            self.nodes.call(scope, "GET", f"{url}/status", timeout_s=_TIMEOUT_S, compute_host=i if isinstance(i, str) else None)
            for i, url in urls.items()
        )
        return dict(zip(urls, await asyncio.gather(*map(_or_error, asked)), strict=True))

    async def _safekeepers(self, state: State, found: Findings) -> None:
        urls, failed = {i: safekeeper_url(node) for i, node in state.safekeepers.items()}, dict[int, Problem]()
        for i, status in (await self._statuses(Scope.SAFEKEEPER_DATA, urls)).items():
            if isinstance(status, NodeError):
                failed[i] = Problem(Cause.SAFEKEEPERS, f"safekeeper {i} is down: {status}")
            elif status.get("wal_refused"):
                failed[i] = Problem(Cause.DISK, f"safekeeper {i} refuses WAL: {status['wal_refused']}")
            elif status.get("upload_overdue"):
                message = f"safekeeper {i} has commits of {status['upload_lag_s']:.0f} s ago that are not in the bucket"
                found.others.append(Problem(Cause.BUCKET, message, blocks_clients=False))
        memberships = {
            frozenset(members)
            for _, project in (state.peek() if failed else ())
            for timeline in project.timelines.values()
            for members in (timeline.safekeepers, timeline.new_safekeepers)
            if not timeline.deleted_at and not project.deleting
        }
        blocking = {i for members in memberships if 2 * len(members & failed.keys()) >= len(members) for i in members}
        found.of_nodes += (Problem(one.cause, one.message, i in blocking) for i, one in failed.items())

    async def _pageservers(self, state: State, found: Findings) -> None:
        urls = {i: pageserver_url(node) for i, node in state.pageservers.items()}
        for i, status in (await self._statuses(Scope.PAGESERVER_API, urls)).items():
            if isinstance(status, NodeError) or status.get("unavailable"):
                reason = str(status if isinstance(status, NodeError) else status["unavailable"])
                cause = Cause.DISK if not isinstance(status, NodeError) and status.get("is_full") else Cause.PAGESERVER
                has_tenants = any(project.pageserver == i and not project.deleting for _, project in state.peek())
                found.of_nodes.append(Problem(cause, f"pageserver {i} is down: {reason}", has_tenants))
            else:
                if days := status.get("scrub_days"):
                    found.notes.append(f"Pageserver {i} needs {days} days for one scrub, because of scrub_bytes_per_period.")
                stalls = msgspec.convert(status.get("problems", []), list[Problem])
                found.others += (Problem(one.cause, f"pageserver {i}: {one.message}", one.blocks_clients) for one in stalls)

    async def _compute_hosts(self, state: State, found: Findings) -> None:
        urls = {name: f"{host.url}/v1" for name, host in state.compute_hosts.items()}
        asked = (self.nodes.call_agent(name, "GET", f"{url}/problems", timeout_s=_TIMEOUT_S) for name, url in urls.items())
        statuses, answers = await asyncio.gather(
            self._statuses(Scope.COMPUTE_AGENT, urls), asyncio.gather(*map(_or_error, asked))
        )
        usable = {name for name, one in statuses.items() if not isinstance(one, NodeError) and one.get("max_running") != 0}
        for name, status in statuses.items():
            if isinstance(status, NodeError):
                found.of_nodes.append(Problem(Cause.COMPUTE_HOST, f"compute-host {name} is down: {status}", not usable))
            elif name not in usable:
                blocks = not usable or bool(status.get("running"))
                found.of_nodes.append(Problem(Cause.DISK, f"the disk of compute-host {name} is full", blocks))
        # An agent that gives no answer is down, which is reported above, or of a release that does not know the question.
        reported = {
            (name, i): problem
            for name, answer in zip(urls, answers, strict=True)
            if not isinstance(answer, NodeError)
            for i, problem in msgspec.convert(answer, dict[str, Problem]).items()
        }
        found.others += _of_endpoints(state, reported)

    async def _mirror(self, found: Findings) -> None:
        if not self.mirror_url:
            return
        status = await _or_error(self.nodes.call(None, "GET", f"{self.mirror_url}/status", timeout_s=_TIMEOUT_S))
        if isinstance(status, NodeError):
            problems = [f"the mirror is down: {status}"]
        else:
            lag = f"mirror is {status['lag_s']:.0f} s behind the bucket"
            problems = [f"mirror: {text}"[:MESSAGE_CHARACTERS] for text in status["problems"]]
            problems += [f"the {lag}"] if status["lag_s"] > MIRROR_LAG_MAX_S else []
            found.notes.append(f"The {lag}.")
        found.others += (Problem(Cause.MIRROR, text, blocks_clients=False) for text in problems)

    def _own_problems(self, state: State) -> Iterator[Problem]:
        if self.log.is_silent:
            yield Problem(Cause.BUCKET, f"the control plane cannot read the bucket: {self.log.read_error or 'no answer'}")
        if self.proxy_heard_at is not None and time.monotonic() > self.proxy_heard_at + _PROXY_SILENCE_S:
            yield Problem(Cause.PROXY, "no proxy is in contact with the control plane")
        if self.log_repair.problem:
            yield Problem(Cause.CONTROL_LOG, self.log_repair.problem, blocks_clients=False)
        if self.key_repair and self.key_repair.problem:
            yield Problem(Cause.LOST_OBJECTS, self.key_repair.problem, blocks_clients=False)
        for timeline_id, count in self.usage.losses(state).items():
            message = f"timeline {timeline_id} has lost objects in the bucket ({count}): {_ADVICE}"
            yield Problem(Cause.LOST_OBJECTS, message, blocks_clients=False)  # only those that read the lost data
        before, seen = self.watch.latest
        if self._strangers[0] is not seen:
            known = {project.tenant for one in (before, state) for _, project in one.peek()}
            self._strangers = seen, {node_id: found.keys() - known for node_id, found in seen.locations.items()}
        for node_id, tenants in self._strangers[1].items():
            for tenant in (i for i in tenants if seen.locations[node_id][i].get("mode") == "Secondary"):
                message = f"pageserver {node_id} has files of tenant {tenant}, which the control log does not know: {_ADVICE}"
                yield Problem(Cause.CONTROL_LOG, message, blocks_clients=False)


async def _or_error(answer: Awaitable[Any]) -> Any:
    try:
        return await answer
    except NodeError as error:
        return error


def _of_endpoints(state: State, reported: Mapping[tuple[str, str], Problem]) -> Iterator[Problem]:
    """``reported`` is by host and endpoint. One fault of the storage gives many endpoints the same problem."""
    endpoints: dict[tuple[str, Problem], list[str]] = defaultdict(list)
    for _, project in state.peek() if reported else ():
        for i, endpoint in project.endpoints.items():
            if not endpoint.disabled and (problem := reported.get((endpoint.compute_host, i))):
                endpoints[endpoint.compute_host, problem].append(i)
    for (host, problem), ids in endpoints.items():
        named = ", ".join(sorted(ids)[:_NAMED]) + (f" and {len(ids) - _NAMED} more" if len(ids) > _NAMED else "")
        message = "".join(c if c.isprintable() else " " for c in problem.message)  # a superuser can choose it
        yield Problem(problem.cause, f"endpoint {named} on {host}: {message}", problem.blocks_clients)
