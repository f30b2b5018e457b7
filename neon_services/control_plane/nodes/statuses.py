"""Asks all nodes for their status, in parallel, so that lost ones cost one timeout together."""

import asyncio
from collections.abc import Iterable, Mapping, Set
from typing import Any
from urllib.parse import urlsplit

import msgspec

from neon_services.control_plane.nodes.attachments import pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError, safekeeper_url
from neon_services.control_plane.nodes.heartbeats import Seen
from neon_services.control_plane.state.draining import Node
from neon_services.control_plane.state.model import State
from neon_services.ground.auth import Scope
from neon_services.protocols.health import Problem
from neon_services.protocols.judgement import NodeReport
from neon_services.protocols.node_status import COMPUTE_HOST, PAGESERVER, SAFEKEEPER, Down, MirrorStatus, read_status

#: By kind and id of a node, its attached tenants or its timelines.
Inventory = Mapping[tuple[str, int | str], Set[str]]
_SCOPES = {PAGESERVER: Scope.PAGESERVER_API, SAFEKEEPER: Scope.SAFEKEEPER_DATA, COMPUTE_HOST: Scope.COMPUTE_AGENT}


def inventory_of(seen: Seen) -> Inventory:
    found: dict[tuple[str, int | str], Set[str]] = {(SAFEKEEPER, i): one.keys() for i, one in seen.timelines.items()}
    return found | {(PAGESERVER, i): _attached(locations.items()) for i, locations in seen.locations.items()}


def _attached(locations: Iterable[tuple[str, Mapping[str, Any]]]) -> set[str]:
    return {tenant for tenant, location in locations if location.get("mode", "").startswith("Attached")}


class StatusPoll:
    def __init__(self, client: NodeClient, timeout_s: float) -> None:
        self._client, self._timeout_s = client, timeout_s

    async def nodes(self, state: State, inventory: Inventory | None) -> list[NodeReport]:
        """Return a report of each node. Without an ``inventory``, the nodes are also asked for their tenants and timelines."""
        nodes: list[tuple[str, int | str, Node, str]] = [
            *((PAGESERVER, i, node, pageserver_url(node)) for i, node in sorted(state.pageservers.items())),
            *((SAFEKEEPER, i, node, safekeeper_url(node)) for i, node in sorted(state.safekeepers.items())),
            *((COMPUTE_HOST, i, node, f"{node.url}/v1") for i, node in sorted(state.compute_hosts.items())),
        ]
        return await asyncio.gather(*(self._report(*node, inventory) for node in nodes))

    async def endpoint_problems(self, state: State) -> dict[tuple[str, str], Problem]:
        """Return the problems that the agents report, by host and endpoint. An agent that does not answer is left out."""
        hosts = state.compute_hosts
        answers = await asyncio.gather(*(self._get(COMPUTE_HOST, i, f"{host.url}/v1/problems") for i, host in hosts.items()))
        return {
            (name, i): problem
            for name, answer in zip(hosts, answers, strict=True)
            if not isinstance(answer, Down)
            for i, problem in msgspec.convert(answer, dict[str, Problem]).items()
        }

    async def mirror(self, url: str) -> MirrorStatus | Down | None:
        if not url:
            return None
        answer = await self._get("mirror", "", f"{url}/status")
        return answer if isinstance(answer, Down) else msgspec.convert(answer, MirrorStatus)

    async def _report(self, kind: str, node_id: int | str, node: Node, url: str, inventory: Inventory | None) -> NodeReport:
        asking = self._get(kind, node_id, f"{url}/status")
        if inventory is None:
            answer, has = await asyncio.gather(asking, self._list(kind, node_id, url))
        else:
            answer, has = await asking, inventory.get((kind, node_id))
        status = answer if isinstance(answer, Down) else read_status(kind, node_id, url.removesuffix("/v1"), answer)
        return NodeReport(kind, node_id, urlsplit(url).netloc, node.zone, node.scheduling, status, has)

    async def _list(self, kind: str, node_id: int | str, url: str) -> Set[str] | None:
        if kind == PAGESERVER:
            answer = await self._get(kind, node_id, f"{url}/location_config")
            return _attached(answer["tenant_shards"]) if isinstance(answer, dict) and "tenant_shards" in answer else None
        answer = await self._get(kind, node_id, f"{url}/tenant/timeline") if kind == SAFEKEEPER else None
        return {one["timeline_id"] for one in answer} if isinstance(answer, list) else None

    async def _get(self, kind: str, node_id: int | str, url: str) -> Any:
        """The answer, or Down."""
        host = str(node_id) if kind == COMPUTE_HOST else None
        try:
            return await self._client.call(_SCOPES.get(kind), "GET", url, timeout_s=self._timeout_s, compute_host=host)
        except NodeError as error:
            return Down(str(error), error.code)
