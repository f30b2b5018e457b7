"""Planned moves and restarts of endpoints.

A running endpoint stops cleanly before it moves, which keeps its unlogged tables, statistics and kept sessions. Meanwhile
``leaving_until`` holds back its clients, which would start it again, and tells other control planes to start it afterwards.
"""

import logging
import time
from collections.abc import Callable
from typing import Any

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.computes import Computes, check_can_start
from neon_services.control_plane.nodes.verdicts import targets_of
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Endpoint, Project, Refused, State
from neon_services.control_plane.state.placement import choose_compute_host, usable_compute_hosts
from neon_services.ground.error_codes import ErrorCode

log = logging.getLogger(__name__)

_CHECKPOINT_TIMEOUT_S = 30.0
_LEAVE_S = 30.0
_LOOK_TIMEOUT_S = 5.0


class Handover:
    def __init__(self, control_log: ControlLog, nodes: NodeClient, computes: Computes) -> None:
        self._log, self._nodes, self._computes = control_log, nodes, computes

    async def switch_over(self, endpoint_id: str, host: str | None) -> dict[str, str | bool]:
        """Move an endpoint to this host or to the best other one, or restart it in place if there is no other.

        Raises Missing, Refused, NodeError.
        """
        state = await self._log.read()
        project_id, project = state.project_of_endpoint(endpoint_id)
        endpoint = project.endpoint(endpoint_id)
        if host is not None and host not in state.compute_hosts:
            raise Refused(404, f"compute host {host} is not registered: choose one of {', '.join(state.compute_hosts)}")
        if project.upgrade is not None:
            raise Refused(423, f"project {project.name} is being upgraded: try again afterwards")
        check_can_start(project, endpoint_id)
        try:
            await self._ask(state, endpoint.compute_host, "GET", "status")  # without a clean stop it would be a failover
            runs = await self._runs(state, endpoint.compute_host, endpoint_id)
        except NodeError as error:
            advice = f"try again when the agent of compute host {endpoint.compute_host} answers"
            raise NodeError(f"endpoint {endpoint_id} is unchanged: {advice} ({error})", 503) from error
        candidates = usable_compute_hosts(state, project.major_of(endpoint.branch)) if host is None else [host]
        if targets := await self.targets(state, project, endpoint, host):
            await self.move(state, project_id, endpoint_id, targets, "it leaves on request", lambda _: True)
        elif others := " or ".join(name for name in candidates if name != endpoint.compute_host):
            raise Refused(
                422,
                f"endpoint {endpoint_id} cannot move to {others} (down, full, draining or without its major): "
                f"try again later, or name compute host {endpoint.compute_host} to restart it in place",
            )
        elif runs:
            await self._computes.suspend(state, endpoint_id, endpoint)
            await self._computes.wake(project_id, endpoint_id, overcommit=True)
        now = self._log.state.project(project_id).endpoint(endpoint_id)
        hosts = {"from": endpoint.compute_host, "to": now.compute_host}
        return {"endpoint_id": endpoint_id, **hosts, "was_running": runs, "keep_sessions": endpoint.keep_sessions}

    async def renew(self, host: str) -> list[str]:
        """Restart the endpoints of a host that run another release than its agent, if they keep their sessions; which ones."""
        state = await self._log.read()
        listed = (await self._ask(state, host, "GET", "endpoint"))["endpoints"]
        here = {i for _, p in state.peek() for i, e in p.endpoints.items() if e.keep_sessions and e.compute_host == host}
        due = sorted(here & {seen["endpoint_id"] for seen in listed if seen.get("outdated")})
        for endpoint_id in due:
            await self.switch_over(endpoint_id, host)
        return due

    async def targets(self, state: State, project: Project, endpoint: Endpoint, only: str | None = None) -> set[str]:
        """The other hosts that can take it now."""
        fit = frozenset(state.compute_hosts if only is None else [only])
        if (probes := self._computes.probes) is not None and endpoint.compute_host in probes.hosts:
            fit &= frozenset().union(*targets_of(probes.observe(state), project, endpoint))
        unfit = state.compute_hosts.keys() - fit
        return await self._computes.relocation.targets(state, project, endpoint, is_full=False, but=unfit)

    async def move(
        self, state: State, project_id: str, endpoint_id: str, targets: set[str], why: str, is_wanted: Callable[[State], bool]
    ) -> None:
        """Stop an endpoint cleanly and move it to one of the targets, unless it has moved since this state.

        Raises NodeError, NoRoom.
        """
        endpoint = state.project(project_id).endpoint(endpoint_id)

        def hold_clients(draft: State) -> bool:
            found = draft.project(project_id).endpoint(endpoint_id)
            if is_due := found.moves == endpoint.moves and is_wanted(draft):
                found.leaving_until = time.time() + _LEAVE_S
            elif found.moves == endpoint.moves and not found.standby:
                found.standby_host = ""
            return is_due

        # an endpoint that another control plane is stopping no longer runs, but only the log says why
        if runs := await self._runs(state, endpoint.compute_host, endpoint_id, may_be_lost=True):
            successor = endpoint.standby_host
            if endpoint.keep_sessions and not endpoint.read_only:
                successor = await self._start_successor(project_id, endpoint_id, endpoint.moves, targets)
            await self._checkpoint(state, endpoint.compute_host, endpoint_id)
            if successor in targets:
                await self._checkpoint(state, successor, endpoint_id)
                targets = {successor}
            if not await self._log.decide(f"endpoint {endpoint_id} stops for a move", hold_clients):
                return
        runs = runs or (await self._log.read()).project(project_id).endpoint(endpoint_id).leaving_until > time.time()
        if runs:
            await self._computes.suspend(state, endpoint_id, endpoint)
        await self._computes.relocation.move(project_id, endpoint_id, endpoint, targets, why, start=runs)
        if runs:  # its clients wait; ``failover.py`` retries a start that fails
            await self._computes.wake(project_id, endpoint_id, self._log.state, overcommit=True)

    async def _start_successor(self, project_id: str, endpoint_id: str, moves: int, targets: set[str]) -> str:
        """A standby, which an endpoint that has asked for none loses with the move; its host."""

        def place(draft: State) -> str:
            project = draft.project(project_id)
            if (found := project.endpoint(endpoint_id)).moves != moves:
                return ""
            if found.standby_host not in targets:
                others = frozenset(draft.compute_hosts.keys() - targets)
                major = project.major_of(found.branch)
                found.standby_host = choose_compute_host(draft, major, but=others, units=found.compute_units)
            if project.departed.get(endpoint_id) == found.standby_host:
                del project.departed[endpoint_id]
            return found.standby_host

        host = await self._log.decide(f"a successor for endpoint {endpoint_id}", place)
        try:
            if host and self._log.state.project(project_id).endpoint(endpoint_id).standby_host == host:
                await self._computes.keep_standby(self._log.state, project_id, endpoint_id)
        except NodeError as error:
            log.warning("endpoint %s moves without a warm successor: %s", endpoint_id, error)
        return host

    async def _runs(self, state: State, host: str, endpoint_id: str, *, may_be_lost: bool = False) -> bool:
        """``may_be_lost``: a lost host or a hung disk is no error, because such a host can be drained, too."""
        try:
            seen = await self._ask(state, host, "GET", f"endpoint/{endpoint_id}")
            # A start elsewhere would fence a compute that is still saving its unlogged tables.
            return bool(seen["state"] == "active" or seen.get("is_stopping"))
        except NodeError as error:
            probes = self._computes.probes
            is_lost = error.status is None and not (probes and probes.expects_agent(host))
            if error.status != 404 and not (may_be_lost and (is_lost or error.code == ErrorCode.DISK_HUNG)):
                raise
            return False

    async def _checkpoint(self, state: State, host: str, endpoint_id: str) -> None:
        """A stop and a promotion write all dirty buffers while clients wait. This writes most of them beforehand."""
        try:
            await self._ask(state, host, "POST", f"endpoint/{endpoint_id}/checkpoint", _CHECKPOINT_TIMEOUT_S)
        except NodeError as error:
            log.info("endpoint %s moves without a checkpoint on %s: %s", endpoint_id, host, error)

    async def _ask(self, state: State, host: str, method: str, path: str, timeout_s: float = _LOOK_TIMEOUT_S) -> Any:
        return await self._nodes.call_agent(host, method, f"{state.compute_hosts[host].url}/v1/{path}", timeout_s=timeout_s)
