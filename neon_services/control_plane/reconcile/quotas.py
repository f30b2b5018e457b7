"""Suspends the endpoints of a project that has used up a monthly quota. Computes enforce the size of a branch themselves.

Invariant: only a changed quota or the end of the month lifts a suspension. So two control planes whose figures differ by a
poll do not undo each other's decisions.
"""

import asyncio
import logging
import time
from functools import partial

from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.reconcile.usage_ledger import POLL_S, UsageLedger
from neon_services.control_plane.state.consumption import MONTHLY
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Project, Quota, State
from neon_services.control_plane.state.usage import ProjectUsage

log = logging.getLogger(__name__)

_NO_QUOTA = Quota()


def exceeded(quota: Quota, usage: ProjectUsage, now: float) -> str:
    """Return the field of a monthly quota that is used up, or ""."""
    used = usage.history.this_month(now)
    amounts = {
        "active_time_seconds": used.active_s,
        "compute_time_seconds": used.unit_s,
        "written_data_bytes": used.written_bytes,
        "data_transfer_bytes": used.sent_bytes,
    }
    return next((name for name, amount in amounts.items() if 0 < getattr(quota, name) <= amount), "")


def after_quota_change(project: Project, before: Quota, usage: ProjectUsage, now: float) -> None:
    """Let the endpoints of a draft follow its new quota."""
    _apply(project, usage, now)
    if project.quota.logical_size_bytes != before.logical_size_bytes:
        for endpoint in project.endpoints.values():
            endpoint.version += 1


def _apply(project: Project, usage: ProjectUsage, now: float) -> None:
    project.exhausted = exceeded(project.quota, usage, now)
    project.exhausted_until = MONTHLY.end_of(now) if project.exhausted else 0
    for endpoint in project.endpoints.values() if project.exhausted else ():
        endpoint.must_stop = True


async def enforce_quotas(control_log: ControlLog, ledger: UsageLedger, now: float) -> bool:
    """Enforce the quotas once, and return whether a project has to stop now. Raises NeonError."""

    def is_due(project_id: str, project: Project) -> bool:
        is_limited = project.quota != _NO_QUOTA and not project.is_exhausted(now)
        return is_limited and bool(exceeded(project.quota, ledger.of(project_id), now))

    def suspend(project_id: str, state: State) -> None:
        if project_id in state.projects and is_due(project_id, state.projects[project_id]):
            _apply(state.projects[project_id], ledger.of(project_id), now)

    due = [project_id for project_id, project in control_log.state.peek() if is_due(project_id, project)]
    for project_id in due:
        log.warning("project %s has used up a quota: suspending its endpoints", project_id)
        await control_log.decide(f"{project_id} has used up a quota", partial(suspend, project_id))
    return bool(due)


async def keep_quotas(control_log: ControlLog, ledger: UsageLedger, reconciler: Reconciler) -> None:
    """Enforce the monthly quotas periodically, until cancelled."""
    while True:
        await asyncio.sleep(POLL_S)
        if await enforce_quotas(control_log, ledger, time.time()):
            reconciler.hurry()
