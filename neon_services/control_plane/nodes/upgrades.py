"""The work of a major upgrade on the nodes, under a lease in the log.

Invariants: no branch changes before the caller's last decision. Until then, whatever happens ends with ``end_upgrade``, here
or by any control plane when the lease expires: the old timeline takes writes again, and the reconciler deletes the new one.
While writes are paused, neither a control plane nor the endpoint's agent starts a primary on the old timeline.
"""

import time

from neon_services.control_plane.nodes.client import NodeClient
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.leases import keep_lease
from neon_services.control_plane.nodes.specs import make_upgrade_request
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Project, Refused, State, Timeline, Upgrade
from neon_services.control_plane.state.placement import choose_safekeepers, upgrade_hosts
from neon_services.ground.auth import Scope
from neon_services.ground.ids import TimelineId
from neon_services.protocols.major_upgrade import TIMEOUT_S

LEASE_S = 20.0
_STOP_TIMEOUT_S = 120.0


class UpgradeWork:
    """Carries out the major upgrade that one operation of a project has begun."""

    def __init__(
        self, control_log: ControlLog, nodes: NodeClient, timelines: TimelineKeeper, computes: Computes, ids: tuple[str, str]
    ) -> None:
        """``ids``: of the project and the operation."""
        self._log, self._nodes, self._timelines, self._computes = control_log, nodes, timelines, computes
        self._project_id, self._operation = ids

    def find(self, state: State) -> tuple[Project, Upgrade]:
        """Return the project and its upgrade.

        Raises Refused or Missing if the upgrade was interrupted or the branch was restored.
        """
        project = state.project(self._project_id)
        upgrade = project.upgrade
        if upgrade is None or upgrade.operation != self._operation:
            raise Refused(503, "the upgrade was interrupted")
        if project.branch(upgrade.branch).timeline != upgrade.source:
            raise Refused(409, "the branch was restored during its upgrade")
        return project, upgrade

    async def keep_lease(self) -> None:
        """Renew the upgrade's lease in the log until cancelled."""
        await keep_lease(self._log, f"the upgrade in {self._project_id}", lambda state: self.find(state)[1], LEASE_S)

    async def pause_writes(self) -> str:
        """Stop the branch's primary for the rest of the upgrade; the LSN at which the branch ends."""

        def pause(state: State) -> str | None:
            project, upgrade = self.find(state)
            upgrade.paused = True
            if (endpoint_id := project.primary_of(upgrade.branch)) is not None:
                endpoint = project.endpoints[endpoint_id]
                endpoint.told_version = endpoint.version = endpoint.version + 1
            return endpoint_id

        # Its election ends every other writer, and it applies what is due on the branch.
        await self._computes.run_primary(self._project_id, self.find(self._log.state)[1].branch)
        endpoint_id = await self._log.decide(f"pause writes for the upgrade in {self._project_id}", pause)
        if endpoint_id is not None:
            endpoint = self._log.state.project(self._project_id).endpoint(endpoint_id)
            body = {"configuration_version": endpoint.version}
            await self._agent(endpoint.compute_host, f"{endpoint_id}/fence", body, _STOP_TIMEOUT_S)
        return await self.last_lsn()

    async def last_lsn(self) -> str:
        """Return the old timeline's commit LSN, which covers all acknowledged commits."""
        project, upgrade = self.find(self._log.state)
        return await self._timelines.last_commit(self._log.state, project, upgrade.source, may_wake=not upgrade.paused)

    async def make_timeline(self, lsn: str) -> None:
        """Run pg_upgrade at an LSN. The result is ready, and replaces that of an earlier run."""
        timeline_id = str(TimelineId.generate())

        def add(state: State) -> None:
            project, upgrade = self.find(state)
            upgrade.timeline = timeline_id
            project.timelines[timeline_id] = Timeline(
                choose_safekeepers(state),
                ancestor=upgrade.source,
                ancestor_lsn=lsn,
                created_at=time.time(),
                pg_version=upgrade.pg_version,
            )

        await self._log.decide(f"upgrade to timeline {timeline_id}", add)
        state = self._log.state
        project, upgrade = self.find(state)
        url = f"{self._timelines.tenant_url(state, project)}/timeline"
        await self._nodes.call(Scope.PAGESERVER_API, "POST", f"{url}/{upgrade.source}/lsn_lease", {"lsn": lsn})
        token = self._nodes.tokens.for_branch(project, upgrade.source, timeline_id)
        body = make_upgrade_request(state, self._project_id, token, self._computes.cluster_settings)
        # The new timeline waits for the old one's upload, which can run beside pg_upgrade.
        await self._nodes.call(Scope.PAGESERVER_API, "PUT", f"{url}/{upgrade.source}/checkpoint?wait_until_flushed=false")
        await self._agent(upgrade_hosts(state, project, upgrade)[0], f"{upgrade.job_id}/upgrade", body, TIMEOUT_S + 60)
        start = (await self._nodes.call(Scope.PAGESERVER_API, "GET", f"{url}/{timeline_id}"))["last_record_lsn"]
        missing = await self._timelines.register(state, project, timeline_id, start)

        def mark(state: State) -> None:
            made = self.find(state)[0].timelines[timeline_id]
            made.ready, made.safekeepers_missing, made.first_lsn = True, missing, start

        await self._log.decide(f"timeline {timeline_id} is upgraded", mark)

    async def _agent(self, host: str, path: str, body: object, timeout_s: float) -> None:
        url = f"{self._log.state.compute_hosts[host].url}/v1/endpoint/{path}"
        await self._nodes.call_agent(host, "POST", url, body, timeout_s=timeout_s)
