"""Chooses another compute host for an endpoint, by what the hosts say now, and writes that to the log."""

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.metrics import FAILOVERS
from neon_services.control_plane.nodes.verdicts import Move
from neon_services.control_plane.state.endpoints import move_endpoint
from neon_services.control_plane.state.failovers import with_failover
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Endpoint, Project, State
from neon_services.control_plane.state.placement import NoRoom, choose_compute_host, usable_compute_hosts

log = logging.getLogger(__name__)

HOST_IS_FULL = 507  # the status that says that no more endpoints may run there
_LOOK_TIMEOUT_S = 2.0
_RETRY_START_S = 600.0


class Relocation:
    """Starts nothing: the caller does."""

    def __init__(self, control_log: ControlLog, nodes: NodeClient) -> None:
        self._log, self._nodes = control_log, nodes

    async def move_away(
        self, project_id: str, endpoint_id: str, left: str, error: NodeError, judge: Callable[[], object] | None = None
    ) -> None:
        """Move an endpoint from a host that is full or fails it. Raises ``error`` when it has nowhere to go.

        ``judge`` gives the present verdict; without it any host that answers will do. It is asked again at the moment of the
        decision, which may have waited for the bucket until the fault had ended.
        """
        known, is_full = self._log.state, error.status == HOST_IS_FULL
        project = known.project(project_id)
        endpoint = project.endpoint(endpoint_id)
        ask = judge or partial(Move, "does not answer", [frozenset(known.compute_hosts)])
        if endpoint.compute_host != left or not isinstance(verdict := ask(), Move):
            return
        targets = set[str]()
        for group in [frozenset().union(*verdict.targets)] if is_full else verdict.targets:
            if targets := await self.targets(known, project, endpoint, is_full=is_full, but=known.compute_hosts.keys() - group):
                break
        if targets == {left}:
            return
        why = "is full" if is_full else verdict.why
        is_due = None if is_full else lambda: isinstance(ask(), Move)
        try:
            if await self.move(project_id, endpoint_id, endpoint, targets, why, start=not is_full, failover_is_due=is_due):
                log.warning("endpoint %s leaves compute host %s, which %s", endpoint_id, left, why)
                FAILOVERS.labels("endpoint").inc(not is_full)
        except NoRoom:
            raise error from None

    async def targets(
        self, known: State, project: Project, endpoint: Endpoint, *, is_full: bool, but: Collection[str] = ()
    ) -> set[str]:
        """The host of its standby, or those with room for its minimum.

        If there are none it is to start without, which is better than not at all; then a full host may keep it.
        """
        left, major = endpoint.compute_host, project.major_of(endpoint.branch)
        usable = [name for name in usable_compute_hosts(known, major) if name != left and name not in but]
        may_stay = is_full and major in known.compute_hosts[left].pg_versions
        if endpoint.standby_host in usable and not is_full and await self._status_of(known, [endpoint.standby_host]):
            return {endpoint.standby_host}
        answers = await self._status_of(known, [*usable, left] if may_stay else usable)
        roomy = {name for name, found in answers.items() if found.get("running", 0) < found.get("max_running", 1)}
        fitting = {name for name in roomy - {left} if answers[name].get("free_units", 0) >= endpoint.reserved_units}
        if endpoint.reserved_units and not fitting and left in roomy:
            return {left}
        return fitting or roomy - {left}

    async def move(
        self,
        project_id: str,
        endpoint_id: str,
        seen: Endpoint,
        targets: set[str],
        why: str,
        *,
        start: bool,
        failover_is_due: Callable[[], bool] | None = None,
    ) -> bool:
        """Record in the log that an endpoint moves to one of the targets.

        Return False if it has moved since it was ``seen``. With ``start``, control planes start it there. Raises NoRoom.
        """

        def move(state: State) -> bool:
            project = state.project(project_id)
            if (now := project.endpoint(endpoint_id)).compute_host != seen.compute_host or now.moves != seen.moves:
                return False
            if failover_is_due is not None and not failover_is_due():
                return False
            others = frozenset(state.compute_hosts.keys() - targets)
            host = choose_compute_host(state, project.major_of(now.branch), but=others, units=now.compute_units)
            move_endpoint(project, endpoint_id, host, time.time())
            if failover_is_due is not None:
                now.failovers = with_failover(now.failovers, time.time())
            if start:
                now.start_until = time.time() + _RETRY_START_S
            return True

        return await self._log.decide(f"move endpoint {endpoint_id} away from {seen.compute_host}, which {why}", move)

    async def end_retries(self, endpoint_id: str, moves: int) -> None:
        """Control planes need not start the endpoint any more, unless it has moved again. Raises RemoteStorageError."""

        def end(state: State) -> None:
            endpoint = state.project_of_endpoint(endpoint_id)[1].endpoint(endpoint_id)
            if endpoint.moves == moves:
                endpoint.start_until = 0

        await self._log.decide(f"the failover of endpoint {endpoint_id} has ended", end)

    async def _status_of(self, state: State, names: Collection[str]) -> dict[str, dict[str, Any]]:
        """Return the status of each of these compute hosts that answers."""

        async def ask(name: str) -> dict[str, Any] | None:
            try:
                url = f"{state.compute_hosts[name].url}/v1/status"
                return dict(await self._nodes.call_agent(name, "GET", url, timeout_s=_LOOK_TIMEOUT_S))
            except NodeError:
                return None

        answers = await asyncio.gather(*map(ask, names))
        return {name: answer for name, answer in zip(names, answers, strict=True) if answer is not None}
