"""Moves endpoints off the compute hosts that an operator drains.

A running endpoint stops cleanly before it moves, which keeps its unlogged tables and statistics. Meanwhile ``leaving_until``
holds back its clients, which would start it again, and tells other control planes that it is to run afterwards.
"""

import asyncio
import logging
import time
from functools import partial

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.observations import witnesses_of
from neon_services.control_plane.nodes.verdicts import is_gone, targets_of
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import State
from neon_services.control_plane.state.placement import NoRoom
from neon_services.ground.error_codes import ErrorCode

log = logging.getLogger(__name__)

_PERIOD_S = 1.0
_CHECKPOINT_TIMEOUT_S = 30.0
_LEAVE_S = 30.0
_LOOK_TIMEOUT_S = 5.0


class HostDrain:
    """One for the control plane."""

    def __init__(self, control_log: ControlLog, nodes: NodeClient, computes: Computes) -> None:
        self._log, self._nodes, self._computes = control_log, nodes, computes

    async def run(self) -> None:
        """Until cancelled."""
        async with asyncio.TaskGroup() as work:
            jobs = Jobs(work, at_once=2, retry_s=5)
            while True:
                draining = {name for name, host in self._log.state.compute_hosts.items() if host.scheduling == "draining"}
                for project_id, project in self._log.state.peek() if draining else ():
                    for endpoint_id in [i for i, endpoint in project.endpoints.items() if endpoint.compute_host in draining]:
                        jobs.begin(f"draining endpoint {endpoint_id}", partial(self._move, project_id, endpoint_id))
                await asyncio.sleep(_PERIOD_S)

    async def _runs(self, state: State, host: str, endpoint_id: str) -> bool:
        url = f"{state.compute_hosts[host].url}/v1/endpoint/{endpoint_id}"
        try:
            return bool((await self._nodes.call_agent(host, "GET", url, timeout_s=_LOOK_TIMEOUT_S))["state"] == "active")
        except NodeError as error:
            if error.status not in (None, 404) and error.code != ErrorCode.DISK_HUNG:  # a lost host can be drained, too
                raise
            return False

    async def _checkpoint(self, state: State, host: str, endpoint_id: str) -> None:
        """A stop and a promotion write all dirty buffers while clients wait. This writes most of them beforehand."""
        url = f"{state.compute_hosts[host].url}/v1/endpoint/{endpoint_id}/checkpoint"
        try:
            await self._nodes.call_agent(host, "POST", url, timeout_s=_CHECKPOINT_TIMEOUT_S)
        except NodeError as error:
            log.info("endpoint %s is drained without a checkpoint on %s: %s", endpoint_id, host, error)

    async def _move(self, project_id: str, endpoint_id: str) -> None:
        state, relocation = await self._log.read(), self._computes.relocation
        project = state.project(project_id)
        endpoint = project.endpoint(endpoint_id)
        if state.compute_hosts[endpoint.compute_host].scheduling != "draining" or project.upgrade is not None:
            return
        fit = frozenset(state.compute_hosts)
        if (probes := self._computes.probes) is not None and endpoint.compute_host in probes.hosts:
            seen = probes.observe(state)
            host = seen.hosts[endpoint.compute_host]
            if not host.answers and not is_gone(seen, endpoint.compute_host, witnesses_of(project, endpoint.branch)):
                return  # it may run, and a control plane that reaches it stops it cleanly
            fit = frozenset().union(*targets_of(seen, project, endpoint))
        targets = await relocation.targets(state, project, endpoint, is_full=False, but=state.compute_hosts.keys() - fit)
        if not targets:
            raise NoRoom("no other compute host answers and has room for it: add one, or activate one")

        def hold_clients(draft: State) -> bool:
            found = draft.project(project_id).endpoint(endpoint_id)
            is_due = found.moves == endpoint.moves and draft.compute_hosts[found.compute_host].scheduling == "draining"
            if is_due:
                found.leaving_until = time.time() + _LEAVE_S
            return is_due

        # an endpoint that another control plane is stopping no longer runs, but only the log says why
        runs = await self._runs(state, endpoint.compute_host, endpoint_id)
        if runs:
            await self._checkpoint(state, endpoint.compute_host, endpoint_id)
            if endpoint.standby_host in fit:
                await self._checkpoint(state, endpoint.standby_host, endpoint_id)
        if runs and not await self._log.decide(f"endpoint {endpoint_id} stops for a drain", hold_clients):
            return
        runs |= (await self._log.read()).project(project_id).endpoint(endpoint_id).leaving_until > time.time()
        if runs:
            await self._computes.suspend(state, endpoint_id, endpoint)
        await relocation.move(project_id, endpoint_id, endpoint, targets, "is drained", start=runs)
        if runs:  # its clients wait; ``failover.py`` retries a start that fails
            await self._computes.wake(project_id, endpoint_id, self._log.state, overcommit=True)
