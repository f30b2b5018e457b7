"""Fast failure detection: this control plane probes compute hosts and pageservers, and asks witnesses about their links.

Silence is counted in probes that were sent, not by the clock, so a control plane that was itself stalled accuses no node.
A kind of node is probed only if there are several: one alone has nowhere to fail over to. The only compute host
is just asked now and then where its endpoints listen, so that clients reach them while its agent hangs.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from urllib.parse import urlsplit

import aiohttp

from neon_services.compute_host.pgbouncer import POOLER_OFFSET
from neon_services.control_plane.nodes.attachments import pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.metrics import PROBE_ROUNDS
from neon_services.control_plane.nodes.observations import FRESH_S, PERIOD_S, Fault, Observations, Patience, Probed
from neon_services.control_plane.nodes.witnesses import Witnesses
from neon_services.control_plane.state.failovers import Ages
from neon_services.control_plane.state.model import ComputeHost, Pageserver, State
from neon_services.ground.auth import Scope
from neon_services.ground.error_codes import ErrorCode
from neon_services.protocols import pgwire
from neon_services.protocols.health import Cause
from neon_services.protocols.links import knock

log = logging.getLogger(__name__)

_ENDPOINTS_ASKED = 3  # of a host whose agent does not answer
_AGENT_AWAY_S = 60.0  # then a new client moves its endpoint: without an agent it takes no new configuration
_ALONE_EVERY = 4  # periods
_ALONE_AWAY_S = 1800.0  # well within the hour after which an agent gives a port to another endpoint
_GREETING = pgwire.GSSENC_REQUEST_PACKET  # after an SSLRequest, Postgres would log each probe as a failed handshake


@dataclass(frozen=True, slots=True)
class Survivor:
    """An endpoint that runs without its agent."""

    host: str
    port: int
    pooler_port: int | None


class Probes:
    """Probes the compute hosts and pageservers, and keeps the results."""

    def __init__(self, nodes: NodeClient, patience: Patience) -> None:
        """``nodes``: the client that is told not to wait for unreachable nodes. Probes have their own."""
        self._others, self._nodes = nodes, NodeClient(nodes.tokens)
        self.patience = patience
        self.hosts: dict[str, Probed] = {}
        self.pageservers: dict[int, Probed] = {}
        self._alone: dict[str, Probed] = {}  # the only compute host
        self._rounds = 0
        self.witnesses = Witnesses(self._nodes)
        self.ages = Ages()

    def observe(self, state: State) -> Observations:
        """The matrix of this moment, for the nodes of that state."""
        hosts = {name: host for name, host in self.hosts.items() if name in state.compute_hosts}
        pageservers = {i: node for i, node in self.pageservers.items() if i in state.pageservers}
        (witnesses := self.witnesses).notice_stall()
        return Observations(state, self.patience, hosts, pageservers, witnesses.safekeepers, witnesses.proxies(), self.ages.of)

    def send(self, state: State, work: asyncio.TaskGroup) -> None:
        """Begin one probe of each node. To be called every ``PERIOD_S``."""
        hosts = state.compute_hosts if len(state.compute_hosts) > 1 else {}
        pageservers = {i: node for i, node in state.pageservers.items() if node.started and len(state.pageservers) > 1}
        self.hosts = {name: self.hosts.get(name) or Probed() for name in hosts}
        self.pageservers = {i: self.pageservers.get(i) or Probed() for i in pageservers}
        silent = [hosts[name].url for name, host in self.hosts.items() if host.silent_s >= self.patience.long_s]
        silent += [pageserver_url(pageservers[i]) for i, node in self.pageservers.items() if self._is_silent(node)]
        self._others.give_up_on({urlsplit(url).netloc for url in silent})
        for name, host in self.hosts.items():
            work.create_task(self._probe_host(name, hosts[name], host))
        for node_id, node in self.pageservers.items():
            work.create_task(self._probe_pageserver(pageservers[node_id], node))
            if self._rounds % 2 == 0:
                work.create_task(self._ask_pageserver(pageservers[node_id], node))
        self.witnesses.send(self.observe(state), work)
        self._alone = {name: self._alone.get(name) or Probed() for name in state.compute_hosts if not hosts}
        for name, host in self._alone.items() if self._rounds % _ALONE_EVERY == 0 else ():
            work.create_task(self._ask_agent(name, state.compute_hosts[name], host, lambda _: None))

    def count(self) -> None:
        """A period has passed."""
        PROBE_ROUNDS.inc()
        self._rounds += 1
        self.witnesses.count()
        for node in (*self.hosts.values(), *self.pageservers.values(), *self._alone.values()):
            node.count()

    def recall(self, running: Mapping[str, Iterable[str]]) -> None:
        """Expect these endpoints on those hosts that have not answered yet."""
        for name, endpoint_ids in running.items():
            host = self.hosts.setdefault(name, Probed())
            if not host.has_answered:
                host.expected = dict.fromkeys(endpoint_ids, -math.inf) | host.expected

    @contextlib.contextmanager
    def starting(self, name: str, endpoint_id: str) -> Iterator[None]:
        """Around a start, so that the endpoint fails over even if its host is lost before the next probe."""
        host = self.hosts.get(name) or Probed()
        host.expected[endpoint_id] = math.inf
        try:
            yield
        finally:
            host.expected[endpoint_id] = time.monotonic()

    def stamp(self, name: str) -> dict[str, float]:
        """Return the agent's present time as a field of a start request, so that the agent can refuse a request that was
        delayed.
        """
        ahead_s = self.hosts[name].clock_ahead_s if name in self.hosts else None
        return {} if ahead_s is None else {"sent_at": time.monotonic() + ahead_s}

    async def is_in_doubt(self, state: State, node_id: int) -> bool:
        """Whether a pageserver may be about to lose its tenants, as of this moment."""
        if (node := self.pageservers.get(node_id)) is None:
            return False
        server = state.pageservers[node_id]
        return (
            node.agent_down_s > FRESH_S
            or node.fault is Fault.HUNG_DISK
            or not await knock(server.http_host, server.http_port, b"", PERIOD_S)
        )

    async def without_bucket(self, state: State, node_ids: Collection[int]) -> set[int]:
        """Return those of these pageservers that cannot read the bucket now."""

        async def fails(node_id: int) -> bool:
            url = f"{pageserver_url(state.pageservers[node_id])}/check_bucket"
            try:
                await self._nodes.call(Scope.PAGESERVER_API, "POST", url, timeout_s=FRESH_S)
            except NodeError:
                return True
            return False

        return {i for i, failed in zip(node_ids, await asyncio.gather(*map(fails, node_ids)), strict=True) if failed}

    def take_interrupted(self) -> Iterator[tuple[str, str]]:
        """Yield the host and the id of each endpoint that an agent has reported as interrupted since the last call."""
        for name, host in (self.hosts | self._alone).items():
            endpoint_ids, host.interrupted = host.interrupted, frozenset()
            yield from ((name, endpoint_id) for endpoint_id in sorted(endpoint_ids))

    def has_seen_running(self, name: str, endpoint_id: str) -> bool:
        """Whether the host's agent answers, and has last listed this endpoint."""
        host = self.hosts.get(name) or self._alone.get(name)
        return host is not None and endpoint_id in host.ports and host.agent_down_s <= _ALONE_EVERY * PERIOD_S + FRESH_S

    def expects_agent(self, name: str) -> bool:
        """Whether an agent that does not answer may only be slow or restarting, while its endpoints run."""
        host = self.hosts.get(name)
        return host is not None and host.down_s < self.patience.long_s and host.agent_down_s <= _AGENT_AWAY_S

    async def find_without_agent(self, state: State, name: str, endpoint_id: str) -> Survivor | None:
        """Return the address of an endpoint that still serves while its agent is silent, as during the agent's restart, or
        None.
        """
        if host := self._alone.get(name):
            is_too_long = host.agent_down_s > _ALONE_AWAY_S
        elif host := self.hosts.get(name):
            is_too_long = host.down_s >= self.patience.short_s or host.agent_down_s > _AGENT_AWAY_S
        if host is None or endpoint_id not in host.ports or is_too_long:
            return None
        address, port = urlsplit(state.compute_hosts[name].url).hostname or "", host.ports[endpoint_id]
        serves, pools = await asyncio.gather(*(self._knock(address, port + n, _GREETING) for n in (0, POOLER_OFFSET)))
        return Survivor(address, port, port + POOLER_OFFSET if pools else None) if serves else None

    async def close(self) -> None:
        """End open connections."""
        await self._nodes.close()

    def _is_silent(self, pageserver: Probed) -> bool:
        hangs = not pageserver.refuses and pageserver.agent_down_s >= self.patience.long_s
        return hangs or pageserver.silent_s >= self.patience.short_s

    async def _probe_pageserver(self, server: Pageserver, node: Probed) -> None:
        """Probe a pageserver with a bare TCP connection, so that a busy one does not count as lost."""
        outcome = await self._knock(server.http_host, server.http_port, b"")
        node.refuses = outcome is False
        _note(node, works=outcome is True, reacts=outcome is not None)

    async def _ask_pageserver(self, server: Pageserver, node: Probed) -> None:
        url = f"{pageserver_url(server)}/status"
        try:
            status = await self._nodes.call(None, "GET", url, timeout_s=self.patience.short_s)
        except NodeError as error:
            log.debug("%s", error)
            if error.status is not None:
                node.note_answer(_fault_in(error))
            return
        waits = any(problem["cause"] == Cause.BUCKET for problem in status.get("problems", ()))
        unavailable = Fault.FULL_DISK if status.get("is_full") else Fault.STARTING
        node.note_answer(unavailable if status.get("unavailable") else Fault.BUCKET if waits else None)

    async def _probe_host(self, name: str, host: ComputeHost, node: Probed) -> None:
        asked = list(node.ports.values())[:_ENDPOINTS_ASKED] if node.agent_down_s > PERIOD_S else []
        address = urlsplit(host.url).hostname or ""
        refusals: list[bool] = []

        async def ask_endpoint(port: int) -> bool:
            outcome = await self._knock(address, port, _GREETING)
            # endpoints outlive a restart of their agent; if its host is up, a silent port is a firewall's doing
            _note(node, works=outcome is True or (outcome is None and any(refusals)), reacts=outcome is not None)
            return outcome is False

        _, *refused = await asyncio.gather(self._ask_agent(name, host, node, refusals.append), *map(ask_endpoint, asked))
        node.refuses = any(refusals) and all(refused) and (bool(asked) or not node.ports)

    async def _ask_agent(self, name: str, host: ComputeHost, node: Probed, refused: Callable[[bool], None]) -> None:
        sent_at = time.monotonic()
        try:
            answer = await self._nodes.call_agent(name, "GET", f"{host.url}/v1/running", timeout_s=self.patience.short_s)
        except NodeError as error:
            log.debug("%s", error)
            cause = error.__cause__
            is_refused = isinstance(cause, aiohttp.ClientConnectorError) and isinstance(cause.os_error, ConnectionRefusedError)
            refused(is_refused)
            if fault := _fault_in(error):
                node.note_answer(fault)
            elif error.status is not None:
                node.expected.clear()
            _note(node, works=error.status is not None, reacts=is_refused)
        else:
            node.note_answer(Fault.FULL_DISK if answer.get("is_full") else None)
            node.ports, node.standbys = answer["ports"], frozenset(answer["standbys"])
            node.troubles, node.interrupted = answer.get("troubles", {}), frozenset(answer.get("interrupted", ()))
            node.expected = {i: since for i, since in node.expected.items() if since >= sent_at}
            node.clock_ahead_s = answer["clock"] - sent_at
            _note(node, works=True, reacts=True)

    async def _knock(self, host: str, port: int, question: bytes) -> bool | None:
        return await knock(host, port, question, self.patience.short_s)


def _fault_in(error: NodeError) -> Fault | None:
    return Fault.HUNG_DISK if error.code == ErrorCode.DISK_HUNG else None


def _note(node: Probed, *, works: bool, reacts: bool) -> None:
    if works:
        node.down_s = 0
    if works or reacts:
        node.silent_s = 0
