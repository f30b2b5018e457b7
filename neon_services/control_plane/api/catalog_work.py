"""Carries one change of a role or database from a request to Postgres, and Postgres's answer back.

Invariant: an error means that nothing has changed. So the compute is started before the change is in the log, and a change in
the log ends only with Postgres's answer. When that does not come in time, the change is accepted with a running operation,
and the reconciler finishes it.
"""

import asyncio
import logging
import time
from collections.abc import Callable

from msgspec.structs import replace

from neon_services.control_plane.api.services import SETTLE_S, Services, add_operation
from neon_services.control_plane.state.endpoints import ensure_endpoint, remove_endpoint
from neon_services.control_plane.state.model import CatalogChange, Endpoint, Refused, Role, State
from neon_services.control_plane.state.passwords import recorded_roles, with_new_password
from neon_services.ground.errors import NeonError
from neon_services.protocols.catalogs import UNASSIGNED

log = logging.getLogger(__name__)

_INTERNAL_LIFE_S = 150.0  # longer than a start may take
_RETRY_S = 0.5


class _Assigned(Refused):
    def __init__(self, role: Role) -> None:
        super().__init__(423, "another request has assigned the password")
        self.role = role


async def change_catalog(
    services: Services,
    project_id: str,
    branch_id: str,
    timeline: str,
    change: CatalogChange,
    also: Callable[[State], None] = lambda state: None,
) -> str:
    """Apply in Postgres a change that was checked against this timeline, and return its operation's ID. Raises Refused,
    NodeError.

    ``also`` alters the draft that gets the change.
    """
    what, change = f"{change.kind} {change.name} of {branch_id}", replace(change, tentative=True)
    if services.log.state.project(project_id).takes_outside_wal(branch_id):
        services.log.state.project(project_id).refuse_if_following(branch_id, "it has the source's roles and databases")
    by_others = services.log.state.project(project_id).is_run_by_others(branch_id)  # the change then waits for an endpoint

    def endpoint(state: State) -> str:
        if state.project(project_id).branch(branch_id).timeline != timeline:
            raise Refused(423, f"branch {branch_id} is being restored: try again")
        return "" if by_others else ensure_endpoint(state, state.project(project_id), branch_id, time.time(), _INTERNAL_LIFE_S)

    def note(state: State) -> tuple[str, str, int]:
        project, endpoint_id = state.project(project_id), endpoint(state)
        # Such a branch would get the change with the data, but not its record.
        unplaced = {i for i, other in project.timelines.items() if other.ancestor == timeline and not other.ready}
        for other in (*project.branches.values(), *project.snapshots.values()):
            if other.timeline in unplaced and not project.timelines[other.timeline].ancestor_lsn:
                raise Refused(423, f"{other.name} is being created from this branch: try again")
        operation = add_operation(project, "apply_config", branch=branch_id)
        branch = project.branch(branch_id)
        also(state)
        branch.note(replace(change, operation="" if by_others else operation))
        return endpoint_id, operation, max(map(int, branch.catalog_changes))

    if by_others:
        return (await services.change(project_id, what, note))[1]
    endpoint_id = await services.change(project_id, f"an endpoint for {what}", endpoint)
    try:
        await services.computes.wake(project_id, endpoint_id)
        endpoint_id, operation, number = await services.log.decide(what, note)
        work = asyncio.ensure_future(_outcome(services, project_id, endpoint_id, operation, number))
        if (await asyncio.wait({work}, timeout=SETTLE_S))[0] and (refusal := work.result()):
            raise refusal
        work.cancel()
        return operation
    finally:
        await _release(services, project_id, endpoint_id)


async def with_own_password(services: Services, project_id: str, branch_id: str, name: str, role: Role) -> Role:
    """Return the role, first giving it a password if a copy has left it unassigned. Raises Refused, NodeError.

    Concurrent requests all get the password that the log has first.
    """
    if role.verifier != UNASSIGNED or role.no_login or role.expired:
        return role
    chosen = with_new_password(name, role, services.seal)[0]

    def unless_assigned(state: State) -> None:
        known = recorded_roles(state.project(project_id).branch(branch_id)).get(name)
        if known is not None and known.password and known.verifier != chosen.verifier:
            raise _Assigned(known)

    timeline = services.log.state.project(project_id).branch(branch_id).timeline
    while True:
        try:
            change = CatalogChange("role", name, role=chosen, may_reach_host=True)  # the caller has checked the client's rights
            operation = await change_catalog(services, project_id, branch_id, timeline, change, unless_assigned)
        except _Assigned as assigned:
            chosen = assigned.role
            continue
        if not services.log.state.project(project_id).operations[operation].finished_at:
            raise Refused(423, f"role {name} is getting its password on this branch: try again")
        return chosen


async def _outcome(services: Services, project_id: str, endpoint_id: str, operation_id: str, number: int) -> Refused | None:
    """Wait until the change has ended, and return its refusal, if any."""
    while True:
        try:
            answer = await services.computes.wake(project_id, endpoint_id)
            outcome = (answer.get("catalog_changes") or {}).get(str(number))
            if outcome is not None:
                return Refused(outcome["status"], outcome["message"]) if outcome.get("message") else None
        except NeonError as error:
            log.warning("endpoint %s has not applied a change yet: %s", endpoint_id, error)
        project = services.log.state.projects.get(project_id)  # another wake may have ended it
        operation = None if project is None else project.operations.get(operation_id)
        if operation is not None and operation.finished_at:
            return Refused(operation.error_status, operation.error) if operation.error else None
        await asyncio.sleep(_RETRY_S)


async def _release(services: Services, project_id: str, endpoint_id: str) -> None:
    """Stop a compute that ran for this change alone. The reconciler removes an internal endpoint that is left."""

    def idle(state: State) -> Endpoint | None:
        project = state.stored_project(project_id)
        endpoint = project.endpoints.get(endpoint_id)
        return endpoint if endpoint and endpoint.disabled and not project.branches[endpoint.branch].awaited() else None

    def remove(state: State) -> None:
        if idle(state) is not None:
            remove_endpoint(state.stored_project(project_id), endpoint_id)

    try:
        if (endpoint := idle(services.log.state)) is not None:
            await services.computes.suspend(services.log.state, endpoint_id, endpoint)
            if endpoint.internal_until:
                await services.log.decide(f"internal endpoint {endpoint_id} has done its work", remove)
    except NeonError as error:  # the client's answer is about the change
        log.warning("endpoint %s: %s", endpoint_id, error)
    services.reconciler.hurry()
