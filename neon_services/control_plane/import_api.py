"""The control plane's part of ``neon-admin import-project``: a tenant is prepared, filled by the caller, and made a project.

Invariant: the log knows nothing of the tenant until one decision makes it either a complete project or one that is being
purged. So clients never see half an import, and discarding an import never deletes a project.
"""

import hashlib
import re
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from aiohttp import web

from neon_services.control_plane.api.catalog import add_database, add_role
from neon_services.control_plane.api.copies import Point
from neon_services.control_plane.api.follow.follow import CutoverBody, FollowBody, FollowWork, SourceChange
from neon_services.control_plane.api.follow.source_lag import catch_up, verified
from neon_services.control_plane.api.imports import (
    add_imported_project,
    check_computes,
    check_source,
    free_owner_name,
    libraries_to_preload,
)
from neon_services.control_plane.api.postgres_settings import configure
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.api.settings import apply_settings, defaults_of
from neon_services.control_plane.nodes.attachments import Attachments, pageserver_url
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.state.catalogs import SYSTEM_DATABASES, catalog_of
from neon_services.control_plane.state.configuration import settings_of
from neon_services.control_plane.state.drafts import make_draft
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.limits import is_harmless
from neon_services.control_plane.state.model import Branch, Endpoint, Missing, Project, Refused, State
from neon_services.control_plane.state.passwords import take_over
from neon_services.control_plane.state.placement import NoRoom, choose_pageserver
from neon_services.ground.auth import Scope
from neon_services.ground.errors import NeonError
from neon_services.ground.http import ApiError, json_response, read_json_object
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.protocols.catalogs import StoredCatalog
from neon_services.protocols.follow import Collation, Consent, Login, Logins, Order, Survey, Verify, changes_answers

_FILLING_GENERATION = 1


class Import(msgspec.Struct):
    """The body of each request. ``begin`` fills in the last four fields."""

    name: str
    pg_version: int
    database: str  # of the connection string
    locales: list[str] = []
    settings: dict[str, str] = {}
    libraries: list[str] = []  # begin takes out those that the project does not get
    logins: Logins | None = None
    collations: list[Collation] = []
    survey: Survey = Survey()  # begin adds the mismatches of the collations
    consent: Consent = Consent()
    warnings: list[str] = []
    pageserver: int = 0
    tenant_id: str = ""
    timeline_id: str = ""


class ImportApi:
    """The routes below ``/control/v1/import`` and ``/control/v1/follow``, and those for an export."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        follow = FollowWork(self._services)

        async def status(project_id: str, _: object) -> object:
            await self._services.computes.newest_state()
            return follow.status(project_id)

        return [
            web.post("/control/v1/import/begin", _handler(self.begin)),
            web.post("/control/v1/import/finish", _handler(self.finish)),
            web.post("/control/v1/import/discard", _handler(self.discard)),
            web.get("/control/v1/timeline/{timeline}/settings", _handler(self.settings, dict)),
            web.put("/control/v1/project/{project}/custom_settings", _handler(self.custom_settings, dict[str, str])),
            web.post("/control/v1/timeline/{timeline}/verify_end", _handler(self.verified_end, dict)),
            web.post("/control/v1/follow", _handler(follow.create, FollowBody)),
            web.get("/control/v1/follow/{project}", _handler(status, dict)),
            web.patch("/control/v1/follow/{project}", _handler(follow.update, SourceChange)),
            web.post("/control/v1/follow/{project}/verify", _handler(follow.verify, Verify)),
            web.post("/control/v1/follow/{project}/cutover", _handler(follow.cut_over, CutoverBody)),
        ]

    async def begin(self, wish: Import) -> Import:
        """Refuse now what would fail after the copy, and attach an empty tenant."""
        services, project_id = self._services, new_id()
        state = await services.log.read()
        await check_computes(services, state, wish.pg_version, wish.locales, wish.settings)
        wish.libraries = await libraries_to_preload(services, state, wish.pg_version, wish.libraries, wish.consent)
        if wish.collations:
            order = Order("collate", Login("none"), "", collations=wish.collations)
            found = (await services.followers.inspect(state, order, wish.pg_version)).survey or Survey()
            wish.survey, wish.collations = Survey(wish.survey.unlogged, found.mismatches), []
        wish.warnings = check_source(wish.logins, wish.survey, wish.consent)
        # By this prefix the next attempt finds the tenant of one that was killed.
        prefix = hashlib.sha256(f"import {wish.name}".encode()).hexdigest()[:16]
        wish.tenant_id, wish.timeline_id = prefix + secrets.token_hex(8), str(TimelineId.generate())
        wish.pageserver = choose_pageserver(state)
        _add_project(trial := make_draft(state), wish, project_id, new_id("ep-"))
        services.limits.check(state, trial, project_id)

        silent: set[int] = set()
        for node_id, node in state.pageservers.items():
            try:
                url = f"{pageserver_url(node)}/location_config"
                found = await services.nodes.call(Scope.PAGESERVER_API, "GET", url, timeout_s=10)
            except NodeError:
                silent.add(node_id)
                continue
            for tenant, _ in found["tenant_shards"]:
                if tenant.startswith(prefix):
                    await self.discard(msgspec.structs.replace(wish, tenant_id=tenant, pageserver=node_id))
        if silent >= state.pageservers.keys():
            raise Refused(503, "no pageserver answers: `neon-admin status` shows why")
        wish.pageserver = choose_pageserver(state, but=frozenset(silent))
        await Attachments(services.nodes).attach(state, _project(state, wish, _FILLING_GENERATION))
        return wish

    async def finish(self, wish: Import) -> dict[str, Any]:
        """Make the project and start its endpoint. If only the start fails, the copy is kept: it may have taken hours."""
        services, project_id, endpoint_id = self._services, new_id(), new_id("ep-")
        state = await services.log.read()
        tenant = services.timelines.tenant_url(state, _project(state, wish))
        # This also proves that the timeline exists. The reconciler would create an empty one in its place.
        url = f"{tenant}/timeline/{TimelineId.parse(wish.timeline_id)}/catalog"
        catalog = msgspec.convert(await services.nodes.call(Scope.PAGESERVER_API, "GET", url), StoredCatalog)
        owner = free_owner_name({role.name for role in catalog.roles})

        def create(draft: State) -> str:
            branch = _add_project(draft, wish, project_id, endpoint_id)
            holders = {*(wish.logins.admitted if wish.logins else ()), *wish.consent.allow_login}
            # The source may go on running its subscriptions and jobs.
            take_over(branch, catalog_of(branch, catalog.with_passwords_of(holders)).roles)
            password = add_role(branch, owner, services.seal)
            for database in catalog.databases:
                if database.name == wish.database and database.name not in SYSTEM_DATABASES:
                    add_database(branch, database.name, database.owner)  # it exists, so this only lets owners connect
            return password

        password, problems = await services.change(project_id, f"import project {wish.name}", create), []
        try:
            await services.reconciler.reconcile(project_id)
            await services.computes.wake(project_id, endpoint_id)
        except NeonError as error:
            problems.append(f"project {project_id} is imported, but its endpoint has not started: {error}")
        uri = services.front.uri(endpoint_id, owner, password, wish.database)
        return {"project_id": project_id, "uri": uri, "problems": problems}

    async def settings(self, timeline: str, _: object) -> dict[str, str]:
        """Return, for an export, those settings of the branch's primary that affect query results."""
        for _id, project in (await self._services.log.read()).peek():
            for branch_id in (i for i, branch in project.branches.items() if branch.timeline == timeline):
                apply_settings(new := Endpoint(branch_id, "", 0, 0), defaults_of(project))
                found = settings_of(project, project.endpoints.get(project.primary_of(branch_id) or "", new))
                return {name: value for name, value in found.items() if changes_answers(name)}
        return {}

    async def custom_settings(self, project_id: str, settings: dict[str, str]) -> dict[str, str]:
        """Give the default branch those of these settings that have a prefix and that the public API refuses.

        This is for the operator of ``neon-local``, who is the superuser anyway. Return the other settings.
        """

        def is_custom(name: str) -> bool:
            return bool(re.fullmatch(r"(?!neon\.)[a-z_]\w*(\.[a-z_]\w*)+", name, re.ASCII)) and not is_harmless(name)

        def change(state: State) -> None:
            project = state.project(project_id)
            branch = project.branch(project.default_branch())
            kept = {name: value for name, value in branch.inherited_settings.items() if not is_custom(name)}
            branch.inherited_settings = kept | {name: value for name, value in settings.items() if is_custom(name)}

        await configure(self._services, project_id, "set custom settings", change)
        return {name: value for name, value in settings.items() if not is_custom(name)}

    async def verified_end(self, timeline: str, _: object) -> dict[str, str]:
        """Return the last LSN at which a logical follower's data equal a state of its source, or "" for any other timeline.

        An export reads at that LSN, because later WAL may hold only a part of what the source has done since.
        """
        for project_id, project in (await self._services.log.read()).peek():
            if (follow := project.follow) and follow.is_logical and follow.timeline == timeline and not follow.ended_at:
                await catch_up(self._services, project_id, follow.branch, waits=True)
                return {"lsn": (await verified(self._services, project_id, Point(timeline, ""), is_exact=False)).lsn}
        return {"lsn": ""}

    async def discard(self, wish: Import) -> None:
        """Schedule the tenant's deletion in the background, unless the tenant has become a project."""
        project_id = new_id()

        def purge(state: State) -> None:
            if not _is_decided(state, wish):
                state.projects[project_id] = msgspec.structs.replace(_project(state, wish), deleting=True)

        await self._services.log.decide(f"discard the import into tenant {wish.tenant_id}", purge)
        self._services.reconciler.hurry()


def _handler(step: Callable[..., Awaitable[object]], kind: type = Import) -> Callable[[web.Request], Awaitable[web.Response]]:
    async def handle(request: web.Request) -> web.Response:
        try:
            wish: object = msgspec.convert(await read_json_object(request) if request.body_exists else {}, kind)
            return json_response(msgspec.to_builtins(await step(*request.match_info.values(), wish)))
        except msgspec.ValidationError as error:
            raise ApiError(400, str(error)) from None
        except Refused as error:
            raise ApiError(error.status, str(error)) from error
        except Missing as error:
            raise ApiError(404, str(error)) from error
        except (NoRoom, NodeError) as error:
            raise ApiError(503, str(error)) from error

    return handle


def _is_decided(state: State, wish: Import) -> bool:
    tenant = str(TenantId.parse(wish.tenant_id))
    return any(project.tenant == tenant for _, project in state.peek())


def _project(state: State, wish: Import, generation: int = _FILLING_GENERATION + 1) -> Project:
    if wish.pageserver not in state.pageservers:
        raise Refused(409, f"pageserver {wish.pageserver} is not registered")
    now = time.time()
    return Project(
        name=wish.name,
        tenant=str(TenantId.parse(wish.tenant_id)),
        pg_version=wish.pg_version,
        created_at=now,
        updated_at=now,
        pageserver=wish.pageserver,
        generation=generation,
    )


def _add_project(state: State, wish: Import, project_id: str, endpoint_id: str) -> Branch:
    """Add the project to a draft, and return its branch. Raises Refused, NoRoom."""
    if _is_decided(state, wish):
        raise Refused(409, f"a later import of {wish.name!r} has replaced this one")
    ids = project_id, new_id("br-"), endpoint_id
    return add_imported_project(state, _project(state, wish), ids, wish.timeline_id, wish.settings, wish.libraries)
