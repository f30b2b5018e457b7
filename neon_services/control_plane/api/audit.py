"""``GET /audit``: which key did what."""

import re

import msgspec
from aiohttp import web

from neon_services.control_plane.api.middleware import API_KEY, format_time, query_number
from neon_services.control_plane.state.audit_log import AuditLog
from neon_services.control_plane.state.model import Refused
from neon_services.ground.errors import CorruptionError
from neon_services.ground.http import json_response

_PAGE, _PAGE_MAX, _ID_MAX = 50, 200, 2**63


class AuditHandlers:
    """The route."""

    def __init__(self, audit_log: AuditLog) -> None:
        self._log = audit_log

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/audit", self.list_events)]

    async def list_events(self, request: web.Request) -> web.Response:
        """Newest first. A project-scoped key sees the events of its project."""
        key = request[API_KEY]
        project_id = request.query.get("project_id") or key.project
        if key.project not in ("", project_id):
            raise Refused(403, f"the API key {key.name!r} is for project {key.project} only")
        if not re.fullmatch(r"[a-z0-9-]{0,60}", project_id):
            raise Refused(422, f"project_id: {project_id!r} is not the ID of a project")
        before, limit = query_number(request, "cursor", _ID_MAX, _ID_MAX), query_number(request, "limit", _PAGE, _PAGE_MAX)
        try:
            events = await self._log.read(project_id or None, before, limit)
        except CorruptionError as error:
            raise Refused(500, str(error)) from error
        listed = [msgspec.to_builtins(event) | {"id": str(event.id), "time": format_time(event.id / 1e9)} for event in events]
        more = {"pagination": {"cursor": listed[-1]["id"]}} if len(listed) == limit else {}
        return json_response({"events": listed, **more})
