"""Moves endpoints off the compute hosts that an operator drains."""

import asyncio
import logging
from functools import partial

from neon_services.control_plane.nodes.client import NodeClient
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.handover import Handover
from neon_services.control_plane.nodes.observations import witnesses_of
from neon_services.control_plane.nodes.verdicts import is_gone
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import State
from neon_services.control_plane.state.placement import NoRoom

log = logging.getLogger(__name__)

_PERIOD_S = 1.0


class HostDrain:
    def __init__(self, control_log: ControlLog, nodes: NodeClient, computes: Computes) -> None:
        self._log, self._computes, self._handover = control_log, computes, Handover(control_log, nodes, computes)

    async def run(self) -> None:
        """Move endpoints off draining compute hosts, until cancelled."""
        async with asyncio.TaskGroup() as work:
            jobs = Jobs(work, at_once=2, retry_s=5)
            while True:
                draining = {name for name, host in self._log.state.compute_hosts.items() if host.scheduling == "draining"}
                for project_id, project in self._log.state.peek() if draining else ():
                    for endpoint_id in [i for i, endpoint in project.endpoints.items() if endpoint.compute_host in draining]:
                        jobs.begin(f"draining endpoint {endpoint_id}", partial(self._move, project_id, endpoint_id))
                await asyncio.sleep(_PERIOD_S)

    async def _move(self, project_id: str, endpoint_id: str) -> None:
        state = await self._log.read()
        project = state.project(project_id)
        endpoint = project.endpoint(endpoint_id)
        if state.compute_hosts[endpoint.compute_host].scheduling != "draining" or project.upgrade is not None:
            return
        if (probes := self._computes.probes) is not None and endpoint.compute_host in probes.hosts:
            seen = probes.observe(state)
            host = seen.hosts[endpoint.compute_host]
            if not host.answers and not is_gone(seen, endpoint.compute_host, witnesses_of(project, endpoint.branch)):
                return  # it may run, and a control plane that reaches it stops it cleanly
        if not (targets := await self._handover.targets(state, project, endpoint)):
            raise NoRoom("no other compute host answers and has room for it: add one, or activate one")

        def is_drained(draft: State) -> bool:
            return draft.compute_hosts[endpoint.compute_host].scheduling == "draining"

        await self._handover.move(state, project_id, endpoint_id, targets, "is drained", is_drained)
