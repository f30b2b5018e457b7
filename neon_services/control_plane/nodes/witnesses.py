"""Asks safekeepers and compute agents which nodes they reach (``protocols/links.py``), and keeps their answers.

Safekeepers watch the compute hosts and the pageservers. Agents watch the safekeepers, the pageservers and the proxies.
Safekeepers also pass on how far other control planes have read the log, so that one without the bucket knows that it is behind.
"""

import asyncio
import logging
import time
from typing import Any

import msgspec

from neon_services.control_plane.nodes.client import NodeClient, NodeError, safekeeper_url
from neon_services.control_plane.nodes.observations import (
    FRESH_S,
    PERIOD_S,
    Observations,
    Probed,
    address_of,
    machine_of,
)
from neon_services.control_plane.state.draining import nodes_of
from neon_services.control_plane.state.model import ComputeHost, Safekeeper, State
from neon_services.ground.auth import Scope
from neon_services.ground.error_codes import ErrorCode
from neon_services.protocols import links

log = logging.getLogger(__name__)

_BEHIND_S = 1.5  # a control plane with the bucket reads a new entry in less
_EAGER_S = 20.0  # while a link has been silent for less, a failover may be waiting for the next answer
_STALL_S = 5.0


class Witnesses:
    def __init__(self, nodes: NodeClient) -> None:
        self._nodes = nodes
        self._rounds = 0
        self.safekeepers: dict[int, Probed] = {}
        self._proxies: dict[str, float] = {}  # by address, the time since its last question
        self._entry = self._newest_entry = self._awaited_entry = 0
        self._behind_s = 0.0
        self._awake_at = time.monotonic()

    def notice_stall(self) -> None:
        """Other control planes may have moved work while this process stood still, so its quorum has to settle again."""
        before, self._awake_at = self._awake_at, time.monotonic()
        for node in self.safekeepers.values() if self._awake_at > before + _STALL_S else ():
            node.up_s = 0

    def note_proxy(self, address: str, *, can_serve: bool) -> None:
        if can_serve:
            self._proxies[address] = 0
        else:
            self._proxies.pop(address, None)

    def proxies(self) -> list[str]:
        return list(self._proxies)

    def note_entry(self, number: int) -> bool:
        """This control plane has read the log so far. Whether another one has read further."""
        self._entry = number
        if number >= self._newest_entry or (number >= self._awaited_entry and not self.is_behind):
            self._awaited_entry, self._behind_s = self._newest_entry, 0
        return number < self._newest_entry

    @property
    def is_behind(self) -> bool:
        return self._behind_s > _BEHIND_S

    def count(self) -> None:
        """A period has passed."""
        self._rounds += 1
        self._behind_s += PERIOD_S if self._entry < self._awaited_entry else 0
        self._proxies = {address: age_s + PERIOD_S for address, age_s in self._proxies.items() if age_s < FRESH_S}
        for node in self.safekeepers.values():
            node.count()

    def send(self, seen: Observations, work: asyncio.TaskGroup) -> None:
        """Ask the safekeepers and the agents about their links. The caller does this every ``PERIOD_S``."""
        state = seen.state
        watched = state.safekeepers if seen.hosts or seen.pageservers or _spans_machines(state) else {}
        self.safekeepers = {i: self.safekeepers.get(i) or Probed(is_untried=True) for i in watched}
        is_eager = any(0 < link.silent_s < _EAGER_S for row in seen.rows.values() for link in row.values())
        if self._rounds % 2 and not is_eager:
            return
        pageservers = [address_of(node) for node in state.pageservers.values() if node.started]
        hosts = [address_of(node) for node in state.compute_hosts.values()]
        for i, node in self.safekeepers.items():
            work.create_task(self._ask_safekeeper(watched[i], node, [*hosts, *pageservers]))
        storage = [*map(address_of, watched.values()), *pageservers]
        proxies = self.proxies() if seen.has_any_quorum else []
        for name, host in seen.hosts.items():
            work.create_task(self._ask_agent(name, state.compute_hosts[name], host, storage, proxies))

    def _question(self, addresses: list[str]) -> Any:
        return msgspec.to_builtins(links.Question(addresses, self._entry))

    async def _ask_safekeeper(self, safekeeper: Safekeeper, node: Probed, addresses: list[str]) -> None:
        url = f"{safekeeper_url(safekeeper)}/links"
        try:
            found = await self._nodes.call(Scope.SAFEKEEPER_DATA, "POST", url, self._question(addresses), timeout_s=FRESH_S)
            answer = msgspec.convert(found, links.Answer)
        except (NodeError, msgspec.ValidationError) as error:
            if not _is_unknown_route(error):
                _note_failure(node, error)
                return
            answer = links.Answer({})  # upstream's safekeeper counts for the quorum, and has no opinion
        node.down_s, node.links, node.links_age_s, node.links_error = 0, answer.links, 0, ""
        node.entry, node.is_untried = answer.entry, False
        self._newest_entry = max((one.entry for one in self.safekeepers.values() if one.down_s <= FRESH_S), default=0)

    async def _ask_agent(self, name: str, host: ComputeHost, node: Probed, storage: list[str], proxies: list[str]) -> None:
        question = self._question([*storage, *proxies])
        try:
            found = await self._nodes.call_agent(name, "POST", f"{host.url}/v1/links", question, timeout_s=FRESH_S)
            node.links = msgspec.convert(found, links.Answer).links
        except NodeError as error:
            _note_failure(node, error)
        else:
            node.links_age_s, node.links_error = 0, ""


def _is_unknown_route(error: Exception) -> bool:
    return isinstance(error, NodeError) and error.status == 404


def _note_failure(node: Probed, error: Exception) -> None:
    """The status reports silence and a hung disk in other ways."""
    log.debug("%s", error)
    is_answer = not isinstance(error, NodeError) or isinstance(error.__cause__, ValueError)
    is_refusal = isinstance(error, NodeError) and error.status is not None and error.code != ErrorCode.DISK_HUNG
    node.links_error = str(error) if is_answer or is_refusal else ""


def _spans_machines(state: State) -> bool:
    return len({machine_of(address_of(node)) for node in nodes_of(state).values()}) > 1
