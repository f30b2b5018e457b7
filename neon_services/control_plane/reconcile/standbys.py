"""Places the standbys of endpoints, and keeps them running while their primaries do.

Invariant: a standby changes its host only by the word of a control plane with a quorum of safekeepers, and leaves one only that
these have lost too. So the two ends of a broken link do not replace each other's choice.
"""

import math
import time
from functools import partial

from neon_services.control_plane.nodes.computes import STANDBY_LIFE_S, Computes
from neon_services.control_plane.nodes.metrics import MISSING_STANDBYS
from neon_services.control_plane.nodes.observations import Observations, Probed, witnesses_of
from neon_services.control_plane.nodes.verdicts import fit_hosts, has_ready_standby, is_gone
from neon_services.control_plane.reconcile.jobs import Jobs
from neon_services.control_plane.state.endpoints import choose_standby_host
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Endpoint, Project, State

_RENEW_S = STANDBY_LIFE_S / 6
_SHUTDOWN_S = 5.0


class Standbys:
    def __init__(self, control_log: ControlLog, computes: Computes) -> None:
        self._log, self._computes = control_log, computes
        self._wanted: dict[str, list[str]] = {}  # by project, the endpoints that want one
        self._renewed: dict[str, tuple[float, Project]] = {}  # by endpoint: when its standby was last told, and what
        self._seen_running_at: dict[str, float] = {}

    def note(self, project_id: str, project: Project | None) -> None:
        """Update the wanted standbys of a project that has changed or is gone."""
        is_live = project is not None and not (project.deleting or project.recoverable_until)
        wanted = [i for i, endpoint in project.endpoints.items() if endpoint.standby] if project and is_live else []
        for endpoint_id in set(self._wanted.pop(project_id, ())).difference(wanted):
            self._renewed.pop(endpoint_id, None)
            self._seen_running_at.pop(endpoint_id, None)
        if wanted:
            self._wanted[project_id] = wanted

    def ran_lately(self, endpoint_id: str, host: Probed) -> bool:
        """Return whether the endpoint may have run until shortly before its host fell silent.

        A host that shuts down stops its endpoints just before that. A standby survives a suspension, too.
        """
        silent_since = time.monotonic() - host.down_s
        return not host.has_answered or self._seen_running_at.get(endpoint_id, -math.inf) > silent_since - _SHUTDOWN_S

    def keep(self, seen: Observations, jobs: Jobs) -> None:
        """Check each wanted standby once, and start the jobs that are due for it."""
        missing, now, choices = 0, time.monotonic(), dict[tuple[int, ...], tuple[set[str], set[str]]]()
        for project_id, endpoint_id in ((project_id, i) for project_id, ids in self._wanted.items() for i in ids):
            project, what = seen.state.projects[project_id], f"standby of endpoint {endpoint_id}"
            endpoint = project.endpoints[endpoint_id]
            own, members = seen.hosts.get(endpoint.compute_host), tuple(witnesses_of(project, endpoint.branch))
            if members not in choices:
                choices[members] = fit_hosts(seen, members), {name for name in seen.hosts if is_gone(seen, name, members)}
            fit, gone = choices[members]
            is_needed = own is not None and own.answers and endpoint_id in own.ports
            is_there = has_ready_standby(seen, endpoint_id, endpoint)
            if is_needed:
                self._seen_running_at[endpoint_id] = now
            missing += not endpoint.standby_host or (is_needed and not is_there)
            renewed_at, told = self._renewed.get(endpoint_id, (0, None))
            if choose_standby_host(seen.state, project, endpoint_id, fit, gone) != endpoint.standby_host:
                if endpoint.compute_host in fit and seen.has_quorum(members):
                    change = partial(_place, project_id, endpoint_id, fit, gone)
                    jobs.begin(what, partial(self._log.decide, f"place the {what}", change))
            elif is_needed and endpoint.standby_host in fit:
                is_due = not is_there or told is not project or now >= renewed_at + _RENEW_S
                if is_due and jobs.begin(what, partial(self._renew, project_id, endpoint_id, endpoint)):
                    self._renewed[endpoint_id] = now, project
        MISSING_STANDBYS.set(missing)

    async def _renew(self, project_id: str, endpoint_id: str, planned: Endpoint) -> None:
        state = self._log.state  # the job may have waited for its turn
        endpoint = state.project(project_id).endpoint(endpoint_id)
        if (endpoint.moves, endpoint.standby_host) == (planned.moves, planned.standby_host) and planned.standby_host:
            await self._computes.keep_standby(state, project_id, endpoint_id)


def _place(project_id: str, endpoint_id: str, fit: set[str], gone: set[str], draft: State) -> None:
    project = draft.project(project_id)
    project.endpoint(endpoint_id).standby_host = choose_standby_host(draft, project, endpoint_id, fit, gone)
