"""Records the commands of operators in the audit log. ``neon-admin`` reports them itself, since many go straight to nodes."""

import msgspec
from aiohttp import web

from neon_services.control_plane.state.audit_log import AuditLog, Event
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import State
from neon_services.ground.http import ApiError, json_response
from neon_services.protocols.admin_commands import Command

_STATUSES = {"succeeded": 200, "refused": 400, "failed": 500}


def event_of(command: Command, event_id: int, state: State) -> Event:
    """Build the audit event of a neon-admin command. A command that names one project is among that project's events."""
    name = command.project.partition("/")[0]
    found = [i for i, one in state.peek() if name in (i, one.name, one.tenant) or name in one.timelines] if name else []
    return Event(
        id=event_id,
        key_id=0,
        key_name=command.operator,
        via="neon-admin",
        method="RUN",
        path=command.name,
        project_id=found[0] if len(found) == 1 else None,
        subject=command.subject,
        fields=command.options,
        status=_STATUSES.get(command.outcome),
        user_name=command.operator,
        outcome=command.outcome,
    )


class AdminAudit:
    def __init__(self, audit_log: AuditLog, control_log: ControlLog) -> None:
        self._audit_log, self._control_log = audit_log, control_log

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/control/v1/audit", self.record)]

    async def record(self, request: web.Request) -> web.Response:
        """Record a command.

        The answer has what the report of the command's end must repeat, to replace the report of its beginning.
        """
        try:
            command = msgspec.json.decode(await request.read(), type=Command)
        except msgspec.DecodeError as error:
            raise ApiError(400, f"the body: {error}") from None
        event = event_of(command, command.event_id or self._audit_log.new_id(), self._control_log.state)
        if command.event_id:  # the project may be gone by now, or new
            event = msgspec.structs.replace(event, project_id=command.event_project)
        self._audit_log.record(event)
        return json_response({"event_id": event.id, "event_project": event.project_id})
