"""``GET /audit``: who did what."""

import re
from typing import Annotated, Any, NotRequired, TypedDict

import msgspec
from aiohttp import web
from msgspec.structs import replace

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.auditing import outcome_of
from neon_services.control_plane.api.authorization import CALLER, STATE
from neon_services.control_plane.api.middleware import format_time, page_query, query_number
from neon_services.control_plane.state.audit_log import AuditLog, Event
from neon_services.control_plane.state.model import Refused
from neon_services.ground.errors import CorruptionError
from neon_services.ground.openapi import route
from neon_services.ground.validation import about

_PAGE, _PAGE_MAX, _ID_MAX = 50, 200, 2**63


class AuditEvent(Event, frozen=True, kw_only=True):
    id: str  # type: ignore[assignment]  # JavaScript cannot hold the number
    time: resources.Time


def _listed(event: Event) -> AuditEvent:
    fields: dict[str, Any] = msgspec.structs.asdict(event) | {"id": str(event.id)}
    return AuditEvent(**fields, time=format_time(event.id / 1e9))


class AuditEvents(TypedDict):
    events: list[AuditEvent]
    pagination: NotRequired[resources.Cursor]


class AuditHandlers:
    def __init__(self, audit_log: AuditLog) -> None:
        self._log = audit_log

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/audit", self.list_events)]

    @route(
        role="member",
        query={"project_id": Annotated[str, about("Only the events of this project.")], **page_query(_PAGE, _PAGE_MAX)},
        errors=[422],
    )
    async def list_events(self, request: web.Request) -> AuditEvents:
        """List who did what, newest first. An owner sees the events of the project, an admin all."""
        caller = request[CALLER]
        project_id = request.query.get("project_id") or (caller.key.project if caller.key else "")
        caller.require("owner" if project_id else "admin", project_id, request[STATE].projects.get(project_id), "this log")
        if not re.fullmatch(r"[a-z0-9-]{0,60}", project_id):
            raise Refused(422, f"project_id: {project_id!r} is not the ID of a project")
        before, limit = query_number(request, "cursor", _ID_MAX, _ID_MAX), query_number(request, "limit", _PAGE, _PAGE_MAX)
        try:
            events = await self._log.read(project_id or None, before, limit)
        except CorruptionError as error:
            raise Refused(500, str(error)) from error
        # Earlier releases recorded only the status.
        events = [e if e.outcome or (e.status or 0) < 400 else replace(e, outcome=outcome_of(e.status or 0)) for e in events]
        listed = [_listed(e) for e in events]
        return {"events": listed, "pagination": {"cursor": listed[-1].id}} if len(listed) == limit else {"events": listed}
