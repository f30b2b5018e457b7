"""Tries a physical cutover on a temporary branch, because the source may have dropped or locked down anything."""

import asyncio
import contextlib
import time

from neon_services.control_plane.api.catalog_work import change_catalog
from neon_services.control_plane.api.copies import Point, branch_off
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.reconcile.removal import delete_branch
from neon_services.control_plane.state.catalog_changes import copy_catalog
from neon_services.control_plane.state.endpoints import ensure_endpoint
from neon_services.control_plane.state.ids import new_id
from neon_services.control_plane.state.model import Branch, CatalogChange, Role, State
from neon_services.control_plane.state.passwords import with_new_password
from neon_services.control_plane.state.sources import Follow
from neon_services.ground.errors import NeonError
from neon_services.protocols import pgclient
from neon_services.source.jobs import JOBS_OF_OTHER_SERVERS, refusal_of_jobs

_LIFE_S = 600.0  # the branch expires if this control plane dies
_QUERY_S = 30.0
_CRON_DATABASE = "SELECT datname FROM pg_database WHERE datname = current_setting('cron.database_name', true) AND datallowconn"


async def rehearse(services: Services, project_id: str, follow: Follow, settings: dict[str, str]) -> str:
    """Rehearse the cutover and return what failed, or "".

    A compute must start, the API must change roles, the owner must log in, and pg_cron's jobs must be able to run here.
    """
    branch_id = new_id("br-")

    def create(state: State) -> str:
        project, now = state.project(project_id), time.time()
        main = project.branch(follow.branch)
        timeline = branch_off(state, project, main, Point(follow.timeline, ""))
        branch = Branch(f"cutover-check-{branch_id}", timeline, now, now, parent=follow.branch, expires_at=now + _LIFE_S)
        branch.owners_only = True
        copy_catalog(main, branch, of_the_past=False)
        project.branches[branch_id] = branch
        endpoint_id = ensure_endpoint(state, project, branch_id, now, _LIFE_S)
        endpoint = project.endpoints[endpoint_id]
        endpoint.pg_settings, endpoint.disabled = settings, False  # a disabled one would stop after each change
        return endpoint_id

    def delete(state: State) -> None:
        if branch_id in (project := state.stored_project(project_id)).branches:
            delete_branch(project, branch_id)

    endpoint_id = await services.log.decide(f"rehearse the cutover of {project_id}", create)
    try:
        return await _use(services, project_id, branch_id, endpoint_id, follow)
    finally:
        await services.log.decide(f"end the rehearsal of {project_id}", delete)
        services.reconciler.hurry()


async def _use(services: Services, project_id: str, branch_id: str, endpoint_id: str, follow: Follow) -> str:
    timeline, now = services.log.state.project(project_id).branch(branch_id).timeline, time.time()
    owner, password = with_new_password(follow.owner, Role(now, now), services.seal)
    changes = (
        CatalogChange("role", follow.owner, role=owner, may_reach_host=True),
        CatalogChange("role", branch_id, creates=True, role=Role(now, now, no_login=True)),
        CatalogChange("delete_role", branch_id),
    )
    failure = "the endpoint did not start"
    try:
        await services.reconciler.reconcile(project_id, has_just_decided=True)
        compute = await services.computes.wake(project_id, endpoint_id)
        failure = "the API could not change roles"
        for change in changes:
            operation = await change_catalog(services, project_id, branch_id, timeline, change)
            if not services.log.state.project(project_id).operations[operation].finished_at:
                raise NeonError("Postgres does not apply the change; a prepared transaction may hold a lock")
        failure = f"{follow.owner} could not log in to the database {follow.database}"

        async def query(database: str, statement: str) -> list[str]:
            login = {"user": follow.owner, "database": database, "default_transaction_read_only": "off"}
            client = await pgclient.connect(compute["host"], compute["port"], parameters=login, password=password)
            with contextlib.closing(client):
                return [row[0] or "" for row in await asyncio.wait_for(client.query(statement), _QUERY_S)]

        databases = await query(follow.database, _CRON_DATABASE)
        failure = f"{follow.owner} could not read pg_cron's jobs"
        if databases and await query(databases[0], "SELECT extname FROM pg_extension WHERE extname = 'pg_cron'"):
            await query(databases[0], "ALTER ROLE CURRENT_USER BYPASSRLS")  # else cron.job shows only the role's own jobs
            return refusal_of_jobs(await query(databases[0], JOBS_OF_OTHER_SERVERS))
    except (NeonError, OSError) as error:
        return f"in a rehearsal on a temporary branch, {failure}: {str(error) or 'no answer'}"
    return ""
