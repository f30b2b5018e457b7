"""The operator's API and the calls of pageservers: which nodes there are, and who has which tenants.

Paths and bodies are Neon's (``/control/v1``, ``/upcall/v1``); compute hosts are ours.
"""

import logging
from dataclasses import asdict
from typing import Any
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from neon_services.control_plane.nodes.attachments import move_project, pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError, safekeeper_url
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.handover import Handover
from neon_services.control_plane.reconcile.adoption import Adoption, adopt
from neon_services.control_plane.reconcile.recovery import Recovery
from neon_services.control_plane.reconcile.removal import (
    forget_compute_host,
    forget_pageserver,
    forget_safekeeper,
    purge_project,
)
from neon_services.control_plane.state.draining import set_draining
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import ComputeHost, Missing, Pageserver, Project, Refused, Safekeeper, State
from neon_services.control_plane.state.placement import NoRoom
from neon_services.ground.auth import Scope
from neon_services.ground.cores import CORES_MAX
from neon_services.ground.http import ApiError, json_response, optional_field, read_json_object, require_field

log = logging.getLogger(__name__)

_NEEDS_TOKEN = {Scope.PAGESERVER_API: "location_config", Scope.SAFEKEEPER_DATA: "utilization", Scope.COMPUTE_AGENT: "endpoint"}


class NodeApi:
    """The routes for nodes and their tenants. A node registers itself, or an operator registers it.

    A node has one address. While it answers there, nobody else gets its identity: a second cluster made of a copied inventory
    would take the first one's data away.
    """

    def __init__(self, control_log: ControlLog, nodes: NodeClient, computes: Computes, recovery: Recovery) -> None:
        self._log = control_log
        self._nodes = nodes
        self._computes = computes
        self._recovery = recovery
        self._handover = Handover(control_log, nodes, computes)

    async def _refuse_twin(self, scope: Scope, known: str | None, wished: str, node_id: int | str) -> None:
        """Raise ApiError if a node registers a new address while it still answers at its known address."""
        if known is None or known == wished:
            return
        try:
            host = node_id if isinstance(node_id, str) else None
            answer = await self._nodes.call(scope, "GET", f"{known}/status", timeout_s=3, compute_host=host)
        except NodeError:
            return
        if isinstance(answer, dict) and answer.get("id") == node_id and not await self._is_local_stranger(scope, known, host):
            raise ApiError(
                409, f"{known} still answers as node {node_id}: stop it first, or give the new one at {wished} another identity"
            )

    async def _is_local_stranger(self, scope: Scope, url: str, compute_host: str | None) -> bool:
        """Return whether another neon-local has taken the port.

        On other hosts, a node with other keys may still use our bucket.
        """
        if urlsplit(url).hostname != "127.0.0.1":
            return False
        try:
            await self._nodes.call(scope, "GET", f"{url}/{_NEEDS_TOKEN[scope]}", timeout_s=3, compute_host=compute_host)
        except NodeError as error:
            return error.status == 401
        return False

    def routes(self) -> list[web.RouteDef]:
        return [
            web.post("/upcall/v1/re-attach", self.re_attach),
            web.post("/upcall/v1/validate", self.validate),
            web.get("/control/v1/node", self.list_pageservers),
            web.post("/control/v1/node", self.register_pageserver),
            web.get("/control/v1/safekeeper", self.list_safekeepers),
            web.post("/control/v1/safekeeper/{id}", self.register_safekeeper),
            web.post("/control/v1/safekeeper/{id}/scheduling_policy", self.schedule_safekeeper),
            web.put("/control/v1/node/{id}/config", self.schedule_pageserver),
            web.post("/v1/tenant/{tenant}/timeline/{timeline}/safekeeper_migrate", self.migrate_safekeepers),
            web.put("/control/v1/tenant/{tenant}/migrate", self.migrate_tenant),
            web.get("/control/v1/compute_host", self.list_compute_hosts),
            web.post("/control/v1/compute_host/{id}", self.register_compute_host),
            web.post("/control/v1/compute_host/{id}/configure", self.configure_endpoints),
            web.post("/control/v1/compute_host/{id}/renew", self.renew_endpoints),
            web.post("/control/v1/endpoint/{id}/switchover", self.switch_over),
            web.put("/control/v1/compute_host/{id}/config", self.schedule_compute_host),
            web.delete("/control/v1/{kind:node|safekeeper|compute_host}/{id}", self.forget),
            web.get("/control/v1/project", self.list_projects),
            web.post("/control/v1/project", self.adopt),
            web.delete("/control/v1/project/{id}", self.purge),
            web.post("/control/v1/recover", self.recover),
        ]

    async def re_attach(self, request: web.Request) -> web.Response:
        """Answer a starting pageserver with its tenants, each with a new generation for this start."""
        body = await read_json_object(request)
        node_id: int = require_field(body, "node_id", int)
        register, cores = optional_field(body, "register", dict), optional_field(body, "cores", int) or 0
        _check_cores(cores)
        if register is not None:
            await self._check_pageserver(register)

        def attach(state: State) -> list[dict[str, Any]]:
            if register is not None:
                _register_pageserver(state, register)
            if node_id in state.pageservers:
                node = state.pageservers[node_id]
                node.started, node.cores = True, cores
                if node.until_restart:
                    node.scheduling, node.until_restart = "active", False
            tenants = []
            for project_id in [i for i, project in state.peek() if project.pageserver == node_id]:
                # those of which it has nothing on its disk wait for the reconciler, which sends all of them their location
                project = state.projects[project_id]
                project.generation += 1
                tenants.append({"id": project.tenant, "gen": project.generation, "mode": "AttachedSingle"})
            return tenants + [{"id": p.tenant, "mode": "Secondary"} for _, p in state.peek() if p.secondary == node_id]

        return json_response({"tenants": await self._log.decide(f"pageserver {node_id} starts", attach)})

    async def validate(self, request: web.Request) -> web.Response:
        """Tell a pageserver which of its tenants' generations are still the newest."""
        state = await self._log.read()
        newest = {project.tenant: project.generation for project in state.projects.values()}
        asked = require_field(await read_json_object(request), "tenants", list)
        known = [(entry["id"], entry["gen"]) for entry in asked if isinstance(entry, dict) and entry.get("id") in newest]
        return json_response({"tenants": [{"id": tenant, "valid": newest[tenant] == gen} for tenant, gen in known]})

    async def list_pageservers(self, _: web.Request) -> web.Response:
        return json_response(
            [{"id": i} | msgspec.to_builtins(node) for i, node in (await self._log.read()).pageservers.items()]
        )

    async def register_pageserver(self, request: web.Request) -> web.Response:
        """Register a new pageserver, or new addresses of a known one."""
        body = await read_json_object(request)
        await self._check_pageserver(body)
        await self._log.decide(f"register pageserver {body.get('node_id')}", lambda state: _register_pageserver(state, body))
        return json_response(None)

    async def _check_pageserver(self, body: dict[str, Any]) -> None:
        node_id, wished = _pageserver(body)
        known = (await self._log.read()).pageservers.get(node_id)
        url = None if known is None else pageserver_url(known)
        await self._refuse_twin(Scope.PAGESERVER_API, url, pageserver_url(wished), node_id)

    async def list_safekeepers(self, _: web.Request) -> web.Response:
        return json_response(
            [{"id": i} | msgspec.to_builtins(node) for i, node in (await self._log.read()).safekeepers.items()]
        )

    async def register_safekeeper(self, request: web.Request) -> web.Response:
        """Register a new safekeeper, or new addresses of a known one."""
        body, node_id = await read_json_object(request), request.match_info["id"]
        if not node_id.isdecimal() or not int(node_id):
            raise ApiError(400, f"{node_id!r} is not a safekeeper id")
        node = _convert(body | {"zone": body.get("availability_zone_id") or ""}, Safekeeper)

        before = (await self._log.read()).safekeepers.get(int(node_id))
        url = None if before is None else safekeeper_url(before)
        await self._refuse_twin(Scope.SAFEKEEPER_DATA, url, safekeeper_url(node), int(node_id))

        def register(state: State) -> None:
            known = state.safekeepers.get(int(node_id))
            node.scheduling = known.scheduling if known else "active"
            state.safekeepers[int(node_id)] = node

        await self._log.decide(f"register safekeeper {node_id}", register)
        return json_response(None)

    async def schedule_safekeeper(self, request: web.Request) -> web.Response:
        """Set a safekeeper's ``{"scheduling_policy": "active" | "pause" | "decomissioned"}``.

        Timelines move off a decommissioned safekeeper.
        """
        policy = require_field(await read_json_object(request), "scheduling_policy", str)
        node_id, policies = request.match_info["id"], {"active": "active", "pause": "pause", "decomissioned": "draining"}
        if policy not in policies:
            raise ApiError(400, f"scheduling_policy must be one of {', '.join(policies)}, not {policy!r}")

        def schedule(state: State) -> None:
            _find(state.safekeepers, node_id, "safekeeper").scheduling = policies[policy]

        await self._log.decide(f"safekeeper {node_id}: {policy}", schedule)
        return json_response(None)

    async def schedule_pageserver(self, request: web.Request) -> web.Response:
        """Set a pageserver's ``{"scheduling": "Active" | "Pause" | "Draining" | "PauseForRestart"}``.

        Tenants move off a pageserver that drains or is to be restarted. The latter gets tenants again once it has restarted.
        """
        scheduling = require_field(await read_json_object(request), "scheduling", str)
        node_id = request.match_info["id"]
        if scheduling not in ("Active", "Pause", "Draining", "PauseForRestart"):
            raise ApiError(400, f"scheduling must be Active, Pause, Draining or PauseForRestart, not {scheduling!r}")

        def schedule(state: State) -> None:
            node = _find(state.pageservers, node_id, "pageserver")
            node.until_restart = scheduling == "PauseForRestart"
            node.scheduling = "draining" if node.until_restart else scheduling.lower()

        await self._log.decide(f"pageserver {node_id}: {scheduling}", schedule)
        return json_response(None)

    async def migrate_tenant(self, request: web.Request) -> web.Response:
        """Move a tenant to the pageserver ``{"node_id": 2}``. Its computes keep running."""
        tenant, node_id = request.match_info["tenant"], require_field(await read_json_object(request), "node_id", int)

        def move(state: State) -> None:
            _find(state.pageservers, str(node_id), "pageserver")
            project = _project(state, tenant)
            move_project(project, node_id)
            project.placed = True

        await self._log.decide(f"tenant {tenant} moves to pageserver {node_id}", move)
        return json_response(None, 202)

    async def migrate_safekeepers(self, request: web.Request) -> web.Response:
        """Move a timeline to the safekeepers ``{"new_sk_set": [2, 3, 4]}``. Its computes keep running."""
        tenant, timeline_id = request.match_info["tenant"], request.match_info["timeline"]
        wanted = require_field(await read_json_object(request), "new_sk_set", list)

        def move(state: State) -> None:
            timeline = _project(state, tenant).timelines.get(timeline_id)
            if timeline is None:
                raise ApiError(404, f"timeline {timeline_id} does not exist")
            for node_id in wanted:
                _find(state.safekeepers, str(node_id), "safekeeper")
            if not wanted or len(set(wanted)) != len(wanted):
                raise ApiError(400, f"new_sk_set: {wanted} is not a set of safekeepers")
            if timeline.new_safekeepers:
                raise ApiError(
                    409, f"the members of timeline {timeline_id} are changing already: wait for that change to finish"
                )
            timeline.wanted_safekeepers = sorted(wanted) if set(wanted) != set(timeline.safekeepers) else []

        await self._log.decide(f"timeline {timeline_id} moves to safekeepers {wanted}", move)
        return json_response(None, 202)

    async def list_compute_hosts(self, _: web.Request) -> web.Response:
        return json_response([{"id": i} | msgspec.to_builtins(n) for i, n in (await self._log.read()).compute_hosts.items()])

    async def register_compute_host(self, request: web.Request) -> web.Response:
        """Register a compute host, given as ``{"url": "http://HOST:3079", "pg_versions": [15], "cores": 8}``."""
        node_id, node = request.match_info["id"], _convert(await read_json_object(request), ComputeHost)
        _check_cores(node.cores)

        before = (await self._log.read()).compute_hosts.get(node_id)
        url = None if before is None else f"{before.url}/v1"
        await self._refuse_twin(Scope.COMPUTE_AGENT, url, f"{node.url}/v1", node_id)

        def register(state: State) -> None:
            known = state.compute_hosts.get(node_id)
            node.scheduling, node.until_restart = (known.scheduling, known.until_restart) if known else ("active", False)
            node.cores = node.cores or (known.cores if known else 0)
            state.compute_hosts[node_id] = node

        await self._log.decide(f"register compute host {node_id}", register)
        return json_response(None)

    async def schedule_compute_host(self, request: web.Request) -> web.Response:
        """Set a compute host's ``{"scheduling": "Active" | "Draining" | "PauseForRestart"}``.

        Endpoints move off a host that drains or is to be restarted. The next run of a playbook activates the latter.
        """
        host, scheduling = request.match_info["id"], require_field(await read_json_object(request), "scheduling", str)
        if scheduling not in ("Active", "Draining", "PauseForRestart"):
            raise ApiError(400, f"scheduling must be Active, Draining or PauseForRestart, not {scheduling!r}")

        def schedule(state: State) -> None:
            set_draining(
                state, "compute_host", host, draining=scheduling != "Active", until_restart=scheduling == "PauseForRestart"
            )

        try:
            await self._log.decide(f"compute host {host}: {scheduling}", schedule)
        except Missing as error:
            raise ApiError(404, str(error)) from error
        except Refused as error:
            raise ApiError(error.status, str(error)) from error
        return json_response(None)

    async def configure_endpoints(self, request: web.Request) -> web.Response:
        """Give a compute host's running endpoints their current configuration, with new tokens. No endpoint restarts."""
        state, host = await self._log.read(), request.match_info["id"]
        if host not in state.compute_hosts:
            raise ApiError(404, f"compute host {host} is not registered")
        try:
            return json_response({"endpoints": await self._computes.configure_host(state, host)})
        except NodeError as error:
            raise ApiError(503, str(error)) from error

    async def renew_endpoints(self, request: web.Request) -> web.Response:
        """Restart a host's endpoints with keep_sessions if they run another release than its agent."""
        if (host := request.match_info["id"]) not in (await self._log.read()).compute_hosts:
            raise ApiError(404, f"compute host {host} is not registered")
        try:
            return json_response({"endpoints": await self._handover.renew(host)})
        except (NodeError, Refused) as error:
            raise ApiError(422 if error.status == 422 else 503, str(error)) from error

    async def switch_over(self, request: web.Request) -> web.Response:
        """Hand an endpoint over to a new compute."""
        host = optional_field(await read_json_object(request), "compute_host", str)
        try:
            return json_response(await self._handover.switch_over(request.match_info["id"], host))
        except Missing as error:
            raise ApiError(404, str(error)) from error
        except (NodeError, Refused) as error:
            raise ApiError(error.status or 503, str(error)) from error

    async def list_projects(self, _: web.Request) -> web.Response:
        """List each project with its tenant, pageservers and timelines."""
        projects = (await self._log.read()).projects
        return json_response(
            [
                {"project_id": project_id, "tenant_id": project.tenant, "pageserver": project.pageserver}
                | {
                    "fixed": project.fixed,
                    "recoverable_until": project.recoverable_until or None,
                    "timelines": list(project.timelines),
                    "former_pageservers": project.former_pageservers,
                    "secondary": project.secondary,
                    "name": project.name,
                    "attached": project.attached_generation == project.generation,
                    "purging": project.deleting,
                    "placement": _placement(project),
                    "pg_versions": _majors(project),
                    "compute_hosts": sorted({endpoint.compute_host for endpoint in project.endpoints.values()}),
                }
                for project_id, project in projects.items()
            ]
        )

    async def forget(self, request: web.Request) -> web.Response:
        """Deregister a node that is permanently lost. Its ID must not be given to another node."""
        kind, node_id = request.match_info["kind"], request.match_info["id"]

        def forget(state: State) -> None:
            if kind == "compute_host":
                if node_id not in state.compute_hosts:
                    raise ApiError(404, f"compute host {node_id} is not registered")
                forget_compute_host(state, node_id)
            elif kind == "node":
                _find(state.pageservers, node_id, "pageserver")
                forget_pageserver(state, int(node_id))
            else:
                _find(state.safekeepers, node_id, "safekeeper")
                forget_safekeeper(state, int(node_id))

        try:
            await self._log.decide(f"{kind} {node_id} is gone for good", forget)
        except (Refused, NoRoom) as error:
            raise ApiError(409, str(error)) from error
        return json_response(None)

    async def adopt(self, request: web.Request) -> web.Response:
        """Make a project of a tenant that was created without a control plane. Nothing restarts."""
        body, project_id = await read_json_object(request), new_id()
        wish: Adoption = _convert(body, Adoption)
        found = await self._log.decide(f"adopt tenant {wish.tenant_id}", lambda state: adopt(state, wish, project_id))
        return json_response({"project_id": found})

    async def purge(self, request: web.Request) -> web.Response:
        """Remove the data of a deleted project now, instead of when it can no longer be recovered."""
        project_id = request.match_info["id"]

        def purge(state: State) -> None:
            if project_id not in state.projects:
                raise ApiError(404, f"project {project_id} does not exist")
            project = state.projects[project_id]
            if not project.recoverable_until and not project.deleting:
                raise ApiError(409, f"project {project_id} is in use: delete it first, by DELETE /api/v2/projects/{project_id}")
            purge_project(project)

        await self._log.decide(f"purge project {project_id}", purge)
        return json_response(None)

    async def recover(self, _: web.Request) -> web.Response:
        """Run disaster recovery from the bucket, and answer with what was kept of each branch."""
        try:
            kept = await self._recovery.recover(await self._log.read())
        except Refused as error:
            raise ApiError(error.status, str(error)) from error
        return json_response({"branches": [asdict(branch) for branch in kept]})


def _majors(project: Project) -> dict[str, list[str]]:
    """Return the majors of the project's timelines, each with the compute hosts of its endpoints and their standbys."""
    living = [timeline_id for timeline_id, timeline in project.timelines.items() if not timeline.deleted_at]
    hosts: dict[int, set[str]] = {project.timeline_major(timeline_id): set() for timeline_id in living}
    for endpoint in project.endpoints.values():
        hosts.setdefault(project.major_of(endpoint.branch), set()).update((endpoint.compute_host, endpoint.standby_host))
    return {str(major): sorted(names - {""}) for major, names in hosts.items()}


def _placement(project: Project) -> list[dict[str, Any]]:
    """Return the branch and the safekeepers of each timeline that is not being deleted."""
    names = {branch.timeline: branch.name for branch in project.holders_of_timelines()}
    names |= {one.branch.timeline: f"{one.branch.name} (deleted)" for one in project.deleted_branches.values()}
    ids = {branch.timeline: branch_id for branch_id, branch in project.branches.items()}
    defaults = {branch.timeline for branch in project.branches.values() if branch.default}
    unwanted = set(project.unwanted_timelines())
    return [
        {
            "timeline_id": timeline_id,
            "branch": names.get(timeline_id, ""),
            "branch_id": ids.get(timeline_id, ""),
            "default": timeline_id in defaults,
            "safekeepers": timeline.safekeepers,
            "changing": bool(not timeline.ready or timeline.wanted_safekeepers or timeline.new_safekeepers),
        }
        for timeline_id, timeline in project.timelines.items()
        if timeline_id not in unwanted
    ]


def _find(nodes: dict[int, Any], node_id: str, kind: str) -> Any:
    if not node_id.isdecimal() or int(node_id) not in nodes:
        raise ApiError(404, f"{kind} {node_id} is not registered")
    return nodes[int(node_id)]


def _project(state: State, tenant: str) -> Project:
    found = next((i for i, project in state.peek() if project.tenant == tenant and not project.deleting), None)
    if found is None:
        raise ApiError(404, f"tenant {tenant} does not exist")
    return state.projects[found]


def _convert(body: dict[str, Any], kind: Any) -> Any:
    try:
        return msgspec.convert({name: value for name, value in body.items() if value is not None}, kind)
    except msgspec.ValidationError as error:
        raise ApiError(400, str(error)) from None


def _check_cores(cores: int) -> None:
    if not 0 <= cores <= CORES_MAX:
        raise ApiError(400, f"cores must be from 1 to {CORES_MAX}: leave it out if it is not known")


def _pageserver(body: dict[str, Any]) -> tuple[int, Pageserver]:
    node_id: int = require_field(body, "node_id", int)
    wish = {
        "host": body.get("listen_pg_addr"),
        "port": body.get("listen_pg_port"),
        "http_host": body.get("listen_http_addr"),
        "http_port": body.get("listen_http_port"),
        "zone": body.get("availability_zone_id"),
    }
    return node_id, _convert(wish, Pageserver)


def _register_pageserver(state: State, body: dict[str, Any]) -> None:
    node_id, node = _pageserver(body)
    known = state.pageservers.get(node_id)
    if known is not None:
        node.scheduling, node.until_restart = known.scheduling, known.until_restart
        node.started, node.left_at, node.cores = known.started, known.left_at, known.cores
    state.pageservers[node_id] = node
