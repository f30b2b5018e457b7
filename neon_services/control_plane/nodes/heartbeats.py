"""Asks the nodes which tenants, endpoints and timelines they have.

A request may land long after its sender has given up or ended, and two control planes may be at the same work. So what was
done, and marked as done, may have been undone since: it is compared with the log again and again.
"""

import asyncio
import logging
import time
from collections.abc import Set
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

from neon_services.control_plane.nodes.attachments import pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError, safekeeper_url
from neon_services.control_plane.state.draining import nodes_of
from neon_services.control_plane.state.model import ComputeHost, Pageserver, Safekeeper, State
from neon_services.ground.auth import Scope
from neon_services.protocols.differences import Copy

log = logging.getLogger(__name__)

_LOOK_TIMEOUT_S = 3.0


@dataclass(frozen=True)
class Seen:
    """The tenants, endpoints and timelines of the nodes that have answered."""

    locations: dict[int, dict[str, dict[str, Any]]]  #: by pageserver, then by tenant
    endpoints: dict[str, dict[str, dict[str, Any]]]  #: by compute host, then by id
    timelines: dict[int, dict[str, str]]  #: by safekeeper, the commit LSN of each
    #: For each timeline, the number of WAL objects that have vanished from the bucket.
    lost_wal: dict[str, int] = field(default_factory=dict)
    #: The tenants and projects of which a node says something else than at the look before; None when that is not known.
    changed: set[str] | None = None

    @cached_property
    def of_project(self) -> dict[str, list[tuple[str, str, dict[str, Any]]]]:
        """Compute host, id and description of a project's endpoints."""
        found: dict[str, list[tuple[str, str, dict[str, Any]]]] = {}
        for host, endpoints in self.endpoints.items():
            for endpoint_id, endpoint in endpoints.items():
                found.setdefault(endpoint["project_id"], []).append((host, endpoint_id, endpoint))
        return found


NOTHING_SEEN = Seen({}, {}, {})


def _answering(seen: Seen) -> tuple[Set[int], Set[str], Set[int]]:
    return seen.locations.keys(), seen.endpoints.keys(), seen.timelines.keys()


class NodeWatch:
    """Asks nodes what they have, and finds pageservers that are gone."""

    def __init__(self, nodes: NodeClient, *, patience_s: float) -> None:
        self._nodes = nodes
        self._patience_s = patience_s
        self._heard_s: dict[int, float] = {}
        self._met: set[int] = set()  # those that have answered at least once
        self._copies: dict[tuple[str, str], Copy[dict[str, Any]]] = {}
        self.latest = (State(), NOTHING_SEEN)  #: what the last look began with, and what it found

    async def look(self, state: State) -> Seen:
        """Ask all."""
        seen, now, changed = Seen({}, {}, {}), time.monotonic(), set[str]()
        self._copies = {key: self._copies.get(key) or Copy() for key in nodes_of(state)}

        async def ask_pageserver(node_id: int, server: Pageserver) -> None:
            self._heard_s.setdefault(node_id, now)
            copy, url = self._copies["pageserver", str(node_id)], pageserver_url(server)
            answer = await self._ask(Scope.PAGESERVER_API, f"{url}/location_config", copy)
            if answer is not None:
                self._heard_s[node_id] = time.monotonic()
                self._met.add(node_id)
                rows = copy.update({tenant: found | {"tenant_id": tenant} for tenant, found in answer["tenant_shards"]}, answer)
                changed.update(found["tenant_id"] for found in rows)
                seen.locations[node_id] = copy.entries

        async def ask_compute_host(name: str, host: ComputeHost) -> None:
            copy = self._copies["compute_host", name]
            answer = await self._ask(Scope.COMPUTE_AGENT, f"{host.url}/v1/endpoint", copy, name)
            if answer is not None:
                rows = copy.update({found["endpoint_id"]: found for found in answer["endpoints"]}, answer)
                changed.update(found["project_id"] for found in rows)
                seen.endpoints[name] = copy.entries

        async def ask_safekeeper(node_id: int, node: Safekeeper) -> None:
            copy, url = self._copies["safekeeper", str(node_id)], safekeeper_url(node)
            answer = await self._ask(Scope.SAFEKEEPER_DATA, f"{url}/tenant/timeline", copy)
            if answer is not None:
                answer = {"timelines": answer} if isinstance(answer, list) else answer  # upstream's is a list
                rows = copy.update({found["timeline_id"]: found for found in answer["timelines"]}, answer)
                changed.update(found["tenant_id"] for found in rows)
                seen.timelines[node_id] = {i: found.get("commit_lsn", "0/0") for i, found in copy.entries.items()}
                for i, found in ((i, found) for i, found in copy.entries.items() if "lost_objects" in found):
                    seen.lost_wal[i] = max(found["lost_objects"], seen.lost_wal.get(i, 0))

        await asyncio.gather(
            *(ask_pageserver(node_id, server) for node_id, server in state.pageservers.items()),
            *(ask_safekeeper(node_id, node) for node_id, node in state.safekeepers.items()),
            *(ask_compute_host(name, host) for name, host in state.compute_hosts.items()),
        )
        if _answering(seen) == _answering(self.latest[1]):
            seen = replace(seen, changed=changed)
        self.latest = (state, seen)
        return seen

    async def _ask(self, scope: Scope, url: str, copy: Copy[Any], compute_host: str | None = None) -> Any:
        try:
            url = f"{url}?since={copy.cursor}"
            return await self._nodes.call(scope, "GET", url, timeout_s=_LOOK_TIMEOUT_S, compute_host=compute_host)
        except NodeError as error:
            log.debug("%s", error)
            return None

    def silent(self, state: State) -> frozenset[int]:
        """Pageservers that have not answered for longer than the patience. When none does, the fault is on our side: none.

        One that is registered and has not started yet is not gone.
        """
        now = time.monotonic()
        known = [i for i, node in state.pageservers.items() if node.started or i in self._met]
        silent = frozenset(i for i in known if now - self._heard_s.get(i, now) > self._patience_s)
        return silent if len(silent) < len(state.pageservers) else frozenset()
