"""Takes a personal login back as soon as its holder may no longer use the branch. Computes enforce the expiry themselves."""

import asyncio
import time

from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Missing, Project, Refused, State
from neon_services.control_plane.state.people import PersonalLogin
from neon_services.control_plane.state.rights import caller_of

PERIOD_S = 1.0


def announce_logins(project: Project, branch_id: str) -> None:
    """Mark the branch's endpoints in a draft as changed, so that running computes get the current list of logins."""
    for endpoint in project.endpoints_of(branch_id).values():
        endpoint.version += 1


def is_valid(state: State, login: PersonalLogin, now: float) -> bool:
    holder = caller_of(state, login.holder, now)
    if holder is None or login.until <= now:
        return False
    try:
        project = state.project(login.project)
        project.branch(login.branch)
        holder.require_use(login.project, project, login.branch)
    except (Missing, Refused):
        return False
    return True


def remove_invalid_logins(state: State, now: float) -> None:
    """Remove from a draft the personal logins that have expired or are no longer allowed."""
    for key, login in list(dict.items(state.logins)):
        if not is_valid(state, login, now):
            del state.logins[key]
            if login.until > now and login.project in state.projects:
                project = state.projects[login.project]
                announce_logins(project, login.branch)
                if login.branch in project.branches:
                    project.branches[login.branch].revocations += 1


async def keep_logins_current(control_log: ControlLog, reconciler: Reconciler) -> None:
    """Remove invalid personal logins periodically, until cancelled."""
    while True:
        await asyncio.sleep(PERIOD_S)
        state, now = control_log.state, time.time()
        if not all(is_valid(state, login, now) for login in state.logins.values()):
            await control_log.decide("personal logins end", lambda draft: remove_invalid_logins(draft, time.time()))
            reconciler.hurry()
