"""What nodes say that they have.

A request may land long after its sender has given up or ended, and two control planes may be at the same work. So what was
done, and marked as done, may have been undone since: it is compared with the log again and again.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from neon_services.control_plane.nodes.attachments import pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.timelines import safekeeper_url
from neon_services.control_plane.state.model import ComputeHost, Pageserver, Safekeeper, State
from neon_services.ground.auth import Scope

log = logging.getLogger(__name__)

_LOOK_TIMEOUT_S = 3.0


@dataclass(frozen=True)
class Seen:
    """What those nodes have that answered."""

    locations: dict[int, dict[str, dict[str, Any]]]  #: by pageserver, then by tenant
    endpoints: dict[str, dict[str, dict[str, Any]]]  #: by compute host, then by id
    timelines: dict[int, dict[str, str]]  #: by safekeeper, the commit LSN of each
    lost_wal: dict[str, int] = field(default_factory=dict)  #: by timeline, the objects that have vanished from the bucket

    @cached_property
    def of_project(self) -> dict[str, list[tuple[str, str, dict[str, Any]]]]:
        """Compute host, id and description of a project's endpoints."""
        found: dict[str, list[tuple[str, str, dict[str, Any]]]] = {}
        for host, endpoints in self.endpoints.items():
            for endpoint_id, endpoint in endpoints.items():
                found.setdefault(endpoint["project_id"], []).append((host, endpoint_id, endpoint))
        return found


NOTHING_SEEN = Seen({}, {}, {})


class NodeWatch:
    """Asks nodes what they have, and finds pageservers that are gone."""

    def __init__(self, nodes: NodeClient, *, patience_s: float) -> None:
        self._nodes = nodes
        self._patience_s = patience_s
        self._heard_s: dict[int, float] = {}
        self._met: set[int] = set()  # those that have answered at least once
        self.latest = (State(), NOTHING_SEEN)  #: what the last look began with, and what it found

    async def look(self, state: State) -> Seen:
        """Ask all."""
        seen, now = Seen({}, {}, {}), time.monotonic()

        async def ask_pageserver(node_id: int, server: Pageserver) -> None:
            self._heard_s.setdefault(node_id, now)
            answer = await self._hear(
                self._nodes.call(
                    Scope.PAGESERVER_API, "GET", f"{pageserver_url(server)}/location_config", timeout_s=_LOOK_TIMEOUT_S
                )
            )
            if answer is not None:
                self._heard_s[node_id] = time.monotonic()
                self._met.add(node_id)
                seen.locations[node_id] = dict(answer["tenant_shards"])

        async def ask_compute_host(name: str, host: ComputeHost) -> None:
            answer = await self._hear(self._nodes.call_agent(name, "GET", f"{host.url}/v1/endpoint", timeout_s=_LOOK_TIMEOUT_S))
            if answer is not None:
                seen.endpoints[name] = {found["endpoint_id"]: found for found in answer["endpoints"]}

        async def ask_safekeeper(node_id: int, node: Safekeeper) -> None:
            url = f"{safekeeper_url(node)}/tenant/timeline"
            answer = await self._hear(self._nodes.call(Scope.SAFEKEEPER_DATA, "GET", url, timeout_s=_LOOK_TIMEOUT_S))
            if answer is not None:
                seen.timelines[node_id] = {found["timeline_id"]: found.get("commit_lsn", "0/0") for found in answer}
                for found in (found for found in answer if "lost_objects" in found):
                    seen.lost_wal[found["timeline_id"]] = max(found["lost_objects"], seen.lost_wal.get(found["timeline_id"], 0))

        await asyncio.gather(
            *(ask_pageserver(node_id, server) for node_id, server in state.pageservers.items()),
            *(ask_safekeeper(node_id, node) for node_id, node in state.safekeepers.items()),
            *(ask_compute_host(name, host) for name, host in state.compute_hosts.items()),
        )
        self.latest = (state, seen)
        return seen

    async def _hear(self, answer: Awaitable[Any]) -> Any:
        try:
            return await answer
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
