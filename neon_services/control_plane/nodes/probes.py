"""Fast failure detection for compute hosts and pageservers.

Silence is counted in probes that were sent, not by the clock, so a control plane that was itself stalled accuses no node.
A kind of node is probed only if there are several: one alone has nowhere to fail over to. The only compute host
is just asked now and then where its endpoints listen, so that clients reach them while its agent hangs.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from urllib.parse import urlsplit

import aiohttp

from neon_services.compute_host.pgbouncer import POOLER_OFFSET
from neon_services.control_plane.nodes.attachments import pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.metrics import PROBE_ROUNDS
from neon_services.control_plane.state.model import ComputeHost, Pageserver, State
from neon_services.protocols import pgwire

log = logging.getLogger(__name__)

PERIOD_S = 0.5
_ENDPOINTS_ASKED = 3  # of a host whose agent does not answer
_AGENT_AWAY_S = 60.0  # then a new client moves its endpoint: without an agent it takes no new configuration
_ALONE_EVERY = 4  # periods
_ALONE_AWAY_S = 1800.0  # well within the hour after which an agent gives a port to another endpoint


@dataclass(frozen=True, slots=True)
class Patience:
    """How long a node may be unreachable."""

    short_s: float = 2.5  #: a pageserver, or the host of an endpoint that has a standby
    long_s: float = 7.5  #: the host of other endpoints, for which a false alarm costs the cache


@dataclass(slots=True)
class Probed:
    """One node."""

    down_s: float = 0  #: since it last showed that it works
    silent_s: float = 0  #: since its machine last reacted, if only by refusing a connection
    agent_down_s: float = 0
    ports: dict[str, int] = field(default_factory=dict)  #: of the endpoints that ran at the last answer
    standbys: frozenset[str] = frozenset()
    troubles: Mapping[str, str] = field(default_factory=dict)  #: by endpoint, why it does not serve although it runs
    #: Endpoints that should run although no answer has listed them yet; a probe that is sent after the time decides.
    expected: dict[str, float] = field(default_factory=dict)
    clock_ahead_s: float | None = None  #: the agent's monotonic clock is at most so far ahead of ours

    @property
    def answers(self) -> bool:
        """Whether work may go there."""
        return self.down_s <= 2 * PERIOD_S

    @property
    def has_answered(self) -> bool:
        """Whether its agent has ever said what it runs."""
        return self.clock_ahead_s is not None

    def may_run(self, endpoint_id: str) -> bool:
        """As far as this control plane knows."""
        return endpoint_id in self.ports or endpoint_id in self.expected


@dataclass(frozen=True, slots=True)
class Survivor:
    """An endpoint that runs without its agent."""

    host: str
    port: int
    pooler_port: int | None


class Probes:
    """What this control plane has heard."""

    def __init__(self, nodes: NodeClient, patience: Patience) -> None:
        """``nodes``: the client that is told not to wait for unreachable nodes. Probes have their own."""
        self._others, self._nodes = nodes, NodeClient(nodes.tokens)
        self.patience = patience
        self.hosts: dict[str, Probed] = {}
        self.pageservers: dict[int, Probed] = {}
        self._alone: dict[str, Probed] = {}  # the only compute host
        self._rounds = 0

    def send(self, state: State, work: asyncio.TaskGroup) -> None:
        """Begin one probe of each node. To be called every ``PERIOD_S``."""
        hosts = state.compute_hosts if len(state.compute_hosts) > 1 else {}
        pageservers = {i: node for i, node in state.pageservers.items() if node.started and len(state.pageservers) > 1}
        self.hosts = {name: self.hosts.get(name) or Probed() for name in hosts}
        self.pageservers = {i: self.pageservers.get(i) or Probed() for i in pageservers}
        silent = [hosts[name].url for name, host in self.hosts.items() if host.silent_s >= self.patience.long_s]
        silent += [
            pageserver_url(pageservers[i]) for i, node in self.pageservers.items() if node.silent_s >= self.patience.short_s
        ]
        self._others.give_up_on({urlsplit(url).netloc for url in silent})
        for name, host in self.hosts.items():
            work.create_task(self._probe_host(name, hosts[name], host))
        for node_id, node in self.pageservers.items():
            work.create_task(self._probe_pageserver(pageservers[node_id], node))
        self._alone = {name: self._alone.get(name) or Probed() for name in state.compute_hosts if not hosts}
        for name, host in self._alone.items() if self._rounds % _ALONE_EVERY == 0 else ():
            work.create_task(self._ask_agent(name, state.compute_hosts[name], host, lambda _: None))

    def count(self) -> None:
        """A period has passed."""
        PROBE_ROUNDS.inc()
        self._rounds += 1
        for node in (*self.hosts.values(), *self.pageservers.values(), *self._alone.values()):
            node.down_s += PERIOD_S
            node.silent_s += PERIOD_S
            node.agent_down_s += PERIOD_S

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
        """For a request to start an endpoint, so that the agent can tell when a partition has delayed it."""
        ahead_s = self.hosts[name].clock_ahead_s if name in self.hosts else None
        return {} if ahead_s is None else {"sent_at": time.monotonic() + ahead_s}

    async def is_in_doubt(self, state: State, node_id: int) -> bool:
        """Whether a pageserver may be about to lose its tenants, as of this moment."""
        if node_id not in self.pageservers:
            return False
        server = state.pageservers[node_id]
        return not await self._knock(server.http_host, server.http_port, b"", PERIOD_S)

    async def find_without_agent(self, state: State, name: str, endpoint_id: str) -> Survivor | None:
        """Where an endpoint serves although its agent has not answered, as during a restart of that."""
        if host := self._alone.get(name):
            is_too_long = host.agent_down_s > _ALONE_AWAY_S
        elif host := self.hosts.get(name):
            is_too_long = host.down_s >= self.patience.short_s or host.agent_down_s > _AGENT_AWAY_S
        if host is None or endpoint_id not in host.ports or is_too_long:
            return None
        address, port = urlsplit(state.compute_hosts[name].url).hostname or "", host.ports[endpoint_id]
        serves, pools = await asyncio.gather(
            *(self._knock(address, port + n, pgwire.SSL_REQUEST_PACKET) for n in (0, POOLER_OFFSET))
        )
        return Survivor(address, port, port + POOLER_OFFSET if pools else None) if serves else None

    async def close(self) -> None:
        """End open connections."""
        await self._nodes.close()

    async def _probe_pageserver(self, server: Pageserver, node: Probed) -> None:
        """Only the kernel has to answer: a busy pageserver is no lost one. ``NodeWatch`` finds those that hang."""
        outcome = await self._knock(server.http_host, server.http_port, b"")
        _note(node, works=outcome is True, reacts=outcome is not None)

    async def _probe_host(self, name: str, host: ComputeHost, node: Probed) -> None:
        asked = list(node.ports.values())[:_ENDPOINTS_ASKED] if node.agent_down_s > PERIOD_S else []
        address = urlsplit(host.url).hostname or ""
        refusals: list[bool] = []

        async def ask_endpoint(port: int) -> None:
            outcome = await self._knock(address, port, pgwire.SSL_REQUEST_PACKET)
            # endpoints outlive a restart of their agent; if its host is up, a silent port is a firewall's doing
            _note(node, works=outcome is True or (outcome is None and any(refusals)), reacts=outcome is not None)

        await asyncio.gather(self._ask_agent(name, host, node, refusals.append), *map(ask_endpoint, asked))

    async def _ask_agent(self, name: str, host: ComputeHost, node: Probed, refused: Callable[[bool], None]) -> None:
        sent_at = time.monotonic()
        try:
            answer = await self._nodes.call_agent(name, "GET", f"{host.url}/v1/running", timeout_s=self.patience.short_s)
        except NodeError as error:
            log.debug("%s", error)
            cause = error.__cause__
            is_refused = isinstance(cause, aiohttp.ClientConnectorError) and isinstance(cause.os_error, ConnectionRefusedError)
            refused(is_refused)
            if error.status is not None:
                node.expected.clear()
            _note(node, works=error.status is not None, reacts=is_refused)  # an agent of an earlier release says 404
        else:
            node.ports, node.standbys, node.agent_down_s = answer["ports"], frozenset(answer["standbys"]), 0
            node.troubles = answer.get("troubles", {})
            node.expected = {i: since for i, since in node.expected.items() if since >= sent_at}
            node.clock_ahead_s = answer["clock"] - sent_at
            _note(node, works=True, reacts=True)

    async def _knock(self, host: str, port: int, question: bytes, timeout_s: float = 0) -> bool | None:
        """True when it connects and answers the question, if any; False when it refuses; None when nothing comes."""
        try:
            async with asyncio.timeout(timeout_s or self.patience.short_s):
                reader, writer = await asyncio.open_connection(host, port)
                try:
                    writer.write(question)
                    return not question or bool(await reader.read(1))
                finally:
                    writer.close()
        except OSError as error:
            return False if isinstance(error, ConnectionError) else None


def _note(node: Probed, *, works: bool, reacts: bool) -> None:
    if works:
        node.down_s = 0
    if works or reacts:
        node.silent_s = 0
