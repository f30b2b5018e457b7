"""Schemas of branches, now or at an earlier point, and how two of them differ."""

import asyncio
import re
import subprocess
import tempfile
import time
from typing import Annotated, Literal, Required, TypedDict

from aiohttp import web

from neon_services.control_plane.api.authorization import CALLER, is_read_only, require_use
from neon_services.control_plane.api.branches import BranchHandlers, BranchWish, NewBranchBody, PastLsn, PastTime
from neon_services.control_plane.api.endpoints import EndpointWish
from neon_services.control_plane.api.middleware import format_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.reconcile.removal import delete_branch
from neon_services.control_plane.state.model import Refused
from neon_services.ground.openapi import route
from neon_services.ground.validation import about

_SHORT_LIFE_S = 600  # of a branch that shows the past, should nobody delete it

_QUERY = {"db_name": Required[str], "lsn": PastLsn, "timestamp": PastTime}
_BASE_QUERY = {
    "base_branch_id": Annotated[str, about("Defaults to the parent.")],
    "base_lsn": PastLsn,
    "base_timestamp": PastTime,
}
_DIFF_TIMEOUT_S = 20
# A lookahead, so that matches may overlap: a stray quote in an earlier function body must not hide the real one.
_CREDENTIAL = re.compile(r"""(?: CONNECTION|\n    "?\w{0,63}(?:password|secret)\w{0,63}"?) E?(?='([^']*(?:''[^']*)*))""")


class Schema(TypedDict):
    sql: str


class SchemaDiff(TypedDict):
    diff: Annotated[str, about("Unified diff from the base branch to this one.")]


def without_credentials(dump: str) -> str:
    """Redact a dump's credentials.

    A superuser makes the dump, so it has the passwords of all subscriptions and user mappings.
    """
    kept, end = [], 0
    for match in _CREDENTIAL.finditer(dump):
        kept.append(dump[end : match.start(1)])
        end = max(end, match.end(1))
    return "[redacted]".join([*kept, dump[end:]])


def unified_diff(base: str, this: str, name: str) -> str:
    """Compare two texts with ``diff``, which can be stopped: difflib holds the interpreter for minutes with some texts.

    Raises Refused.
    """
    with tempfile.NamedTemporaryFile() as file:
        file.write(base.encode())
        file.flush()
        options = ["--unified", "--text", r"--show-function-line=^\(CREATE\|ALTER\) "]
        command = ["diff", *options, f"--label=a/{name}", f"--label=b/{name}", file.name, "-"]
        try:
            done = subprocess.run(command, input=this.encode(), capture_output=True, timeout=_DIFF_TIMEOUT_S, check=False)
        except subprocess.TimeoutExpired:
            raise Refused(422, "the schemas differ too much to be compared here: ask for each, and compare them") from None
    if done.returncode not in (0, 1):
        raise Refused(500, f"diff ended with {done.returncode}: {done.stderr.decode(errors='replace').strip()}")
    return done.stdout.decode()


class SchemaHandlers:
    def __init__(self, services: Services, branches: BranchHandlers) -> None:
        self._services = services
        self._comparing = asyncio.Lock()
        self._branches = branches

    def routes(self) -> list[web.RouteDef]:
        branch = "/projects/{project}/branches/{branch}"
        return [web.get(f"{branch}/schema", self.schema), web.get(f"{branch}/compare_schema", self.compare)]

    @route(role="developer", query={**_QUERY, "format": Literal["sql"]}, errors=[422, 423])
    async def schema(self, request: web.Request) -> Schema:
        """Dump the schema of a database."""
        query = request.query
        if query.get("format", "sql") != "sql":
            raise Refused(422, f"format: {query['format']!r} is not supported; use sql")
        project, branch = request.match_info["project"], request.match_info["branch"]
        return {"sql": await self._dump(request, project, branch, query.get("lsn"), query.get("timestamp"))}

    @route(role="developer", query=_QUERY | _BASE_QUERY, errors=[422, 423])
    async def compare(self, request: web.Request) -> SchemaDiff:
        """Compare the schemas of a database on two branches."""
        query, project = request.query, request.match_info["project"]
        branch_id = request.match_info["branch"]
        base_id = query.get("base_branch_id") or self._services.log.state.project(project).branch(branch_id).parent
        if not base_id:
            raise Refused(422, f"branch {branch_id} has no parent: name a base_branch_id")
        require_use(request, base_id, may_be_masked=True)
        base = await self._dump(request, project, base_id, query.get("base_lsn"), query.get("base_timestamp"))
        this = await self._dump(request, project, branch_id, query.get("lsn"), query.get("timestamp"))
        async with self._comparing:
            return {"diff": await asyncio.to_thread(unified_diff, base, this, query["db_name"])}

    async def _dump(self, request: web.Request, project_id: str, branch_id: str, lsn: str | None, moment: str | None) -> str:
        dump = await self._whole_dump(request, project_id, branch_id, lsn, moment)
        hides = not request[CALLER].is_admin or is_read_only(request)
        return await asyncio.to_thread(without_credentials, dump) if hides else dump

    async def _whole_dump(
        self, request: web.Request, project_id: str, branch_id: str, lsn: str | None, moment: str | None
    ) -> str:
        database = request.query.get("db_name")
        if not database:
            raise Refused(422, "query parameter 'db_name' is missing")
        project = self._services.log.state.project(project_id)
        project.branch(branch_id)
        endpoint_id = next(iter(project.public_endpoints(branch_id)), None)
        if endpoint_id is not None and not lsn and not moment and not project.takes_outside_wal(branch_id):
            return await self._services.computes.schema(project_id, endpoint_id, database)
        # the past, and a branch without an endpoint, are read on a branch of their own
        expires_at = format_time(time.time() + _SHORT_LIFE_S)
        wish = BranchWish(parent_id=branch_id, parent_lsn=lsn, parent_timestamp=moment, expires_at=expires_at)
        made, endpoints, _ = await self._branches.make(project_id, NewBranchBody(branch=wish, endpoints=[EndpointWish()]))
        try:
            return await self._services.computes.schema(project_id, endpoints[0], database)
        finally:
            what = f"delete branch {made}, which was made to read a schema"
            await self._services.change(project_id, what, lambda state: delete_branch(state.project(project_id), made))
