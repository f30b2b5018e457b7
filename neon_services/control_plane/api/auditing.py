"""Decides which requests the audit log records, and what it says of them. It never records a secret or a setting's value."""

import time
from collections.abc import Iterator
from typing import Any

import msgspec
from aiohttp import web

from neon_services.control_plane.api.authentication import session_of
from neon_services.control_plane.api.typos import fields_of
from neon_services.control_plane.state.audit_log import AuditLog, Event
from neon_services.control_plane.state.model import State

#: The decoded body, when a handler has read one.
BODY: web.RequestKey[Any] = web.RequestKey("body", msgspec.Struct)
_REVEALING = ("/reveal_password", "/connection_uri")
_OBJECTS = ("project", "branch", "snapshot", "endpoint", "role", "database")
_TEXT_MAX = 300


class Auditing:
    """Records changes, reads of passwords, and attempts at either."""

    def __init__(self, audit_log: AuditLog) -> None:
        self._log = audit_log
        self._last_id = self._minute = 0
        self._seen: set[tuple[object, ...]] = set()

    def event(self, request: web.Request, state: State, key_id: str) -> Event | None:
        """The event of a request that has just arrived; None when it is not audited."""
        if request.method in ("GET", "HEAD") and not _reveals(request):
            return None
        self._last_id = max(self._last_id + 1, time.time_ns())
        key, project_id = state.api_keys[key_id], request.match_info.get("project", "")
        project = state.projects.get(project_id)
        branch_id = request.match_info.get("branch") or request.query.get("branch_id", "")
        branch = project.branches.get(branch_id) if project else None
        names = (request.match_info.get("role") or request.query.get("role_name"), branch.name if branch else "")
        return Event(
            id=self._last_id,
            key_id=int(key_id),
            key_name=key.name,
            via="api" if session_of(request) is None else "console",
            method=request.method,
            path=_storable(request.path.removeprefix("/api/v2")),
            project_id=project_id if project else key.project or None,
            subject=_storable(" on ".join(filter(None, names))),
        )

    def begin(self, event: Event, request: web.Request) -> None:
        """Record a change before it is made, so that the log has it even if this process dies over it."""
        if not _reveals(request):
            self._log.record(event)

    def end(self, event: Event, request: web.Request, response: web.StreamResponse, *, in_scope: bool) -> None:
        """Record the outcome."""
        if not in_scope or _reveals(request):
            target = (event.path, event.subject) if response.status < 400 else request.match_info.route
            if self._is_repeated((event.key_id, event.key_name, event.project_id, target, response.status)):
                return
        text = response.text if isinstance(response, web.Response) and response.status < 300 else None
        answer = msgspec.json.decode(text or "{}")
        named = next((answer[kind] for kind in _OBJECTS if kind in answer), answer)
        subject = named.get("name") or named.get("id") or event.subject
        fields = list(_fields(request[BODY])) if BODY in request else []
        self._log.record(msgspec.structs.replace(event, status=response.status, subject=str(subject), fields=fields))

    def _is_repeated(self, what: tuple[object, ...]) -> bool:
        """Requests that change nothing count once a minute, so that a client's loop cannot fill the bucket."""
        if (minute := int(time.time() // 60)) != self._minute:
            self._minute, self._seen = minute, set()
        repeated = what in self._seen
        self._seen.add(what)
        return repeated


def _reveals(request: web.Request) -> bool:
    resource = request.match_info.route.resource  # not the path, which may end with any role's name
    return resource is not None and resource.canonical.endswith(_REVEALING)


def _storable(text: str) -> str:
    return text[:_TEXT_MAX].encode(errors="replace").decode()


def _fields(body: Any) -> Iterator[str]:
    """The names of the fields that a client has set, with the values of switches."""
    for field in fields_of(type(body)):
        value = getattr(body, field.name)
        if isinstance(value, msgspec.Struct):
            yield from _fields(value)
        elif value not in (field.default, [], {}):
            yield f"{field.name}={str(value).lower()}" if isinstance(value, bool) else field.name
