"""Decides which requests the audit log records, and what it says of them. It never records a secret or a setting's value."""

import time
from collections.abc import Iterator
from typing import Any

import msgspec
from aiohttp import web
from msgspec.structs import replace

from neon_services.control_plane.api.authentication import session_of
from neon_services.control_plane.api.authorization import STATE
from neon_services.control_plane.api.typos import fields_of
from neon_services.control_plane.state.audit_log import AuditLog, Event
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import State
from neon_services.control_plane.state.rights import caller_of

#: The decoded body, when a handler has read one.
BODY: web.RequestKey[Any] = web.RequestKey("body", msgspec.Struct)
_REVEALING = ("/reveal_password", "/connection_uri")
_OBJECTS = ("login", "project", "branch", "snapshot", "endpoint", "role", "database")
_TEXT_MAX, _SETTINGS_MAX = 300, 10


class Auditing:
    """Records changes, reads of passwords, and attempts at either."""

    def __init__(self, audit_log: AuditLog, control_log: ControlLog | None = None) -> None:
        self._log, self._control_log = audit_log, control_log
        self._running: dict[int, tuple[Event, list[str]]] = {}  # by ID: events that wait for their operations
        if control_log is not None:
            control_log.listeners.add(self._note_outcomes)
        self._minute = 0
        self._seen: set[tuple[object, ...]] = set()

    def event(self, request: web.Request, state: State, key_id: str) -> Event | None:
        """Return the event of a request that has just arrived, or None when it is not audited."""
        if only_looks(request):
            return None
        caller, project_id = caller_of(state, key_id, 0), request.match_info.get("project", "")
        assert caller is not None
        key = caller.key
        project = state.projects.get(project_id)
        branch_id = request.match_info.get("branch") or request.query.get("branch_id", "")
        branch = project.branches.get(branch_id) if project else None
        member = state.users.get(request.match_info.get("member", ""))
        names = (
            member.label if member else "",
            request.match_info.get("role") or request.query.get("role_name"),
            branch.name if branch else "",
        )
        return Event(
            id=self._log.new_id(),
            key_id=int(key_id) if key else 0,
            key_name=key.name if key else caller.name,
            user_id=caller.user_id,
            user_name=caller.name if caller.user else "",
            via="api" if session_of(request) is None else "console",
            method=request.method,
            path=_storable(request.path.removeprefix("/api/v2")),
            project_id=project_id if project else (key and key.project) or None,
            subject=_storable(" on ".join(filter(None, names))),
        )

    def begin(self, event: Event, request: web.Request) -> None:
        """Record a change before it is made, so that the log has it even if this process dies over it."""
        if not reveals(request):
            self._log.record(event)

    def end(self, event: Event, request: web.Request, response: web.StreamResponse, *, in_scope: bool) -> None:
        """Record the outcome."""
        if not in_scope or reveals(request):
            target = (event.path, event.subject) if response.status < 400 else request.match_info.route
            if self._is_repeated((event.key_id, event.key_name, event.user_id, event.project_id, target, response.status)):
                return
        text = response.text if isinstance(response, web.Response) else None
        answer = msgspec.json.decode(text or "{}")
        named = next((answer[kind] for kind in _OBJECTS if isinstance(answer.get(kind), dict)), answer)
        named = {} if event.path == "/session" or "member" in request.match_info else named
        subject = named.get("name") or named.get("id") or _granted(request) or event.subject
        fields = list(_fields(request[BODY])) if BODY in request else []
        fields += ["hard_delete=true"] if request.query.get("hard_delete", "").lower() == "true" else []
        event = replace(event, status=response.status, subject=str(subject), fields=fields, error_code=answer.get("code", ""))
        if "/api_keys" in event.path:
            event = replace(event, project_id=answer.get("project_id") or event.project_id)
        operations = answer.get("operations", [])
        if running := [one["id"] for one in operations if one["status"] == "running"]:
            event = replace(event, project_id=operations[0]["project_id"])
            self._log.record(event)
            if self._control_log is not None:
                self._running[event.id] = event, running
                self._note_outcomes()
        else:
            has_failed = any(one["status"] == "failed" for one in operations)
            self._log.record(replace(event, outcome="failed" if has_failed else outcome_of(response.status)))

    def _note_outcomes(self) -> None:
        for event, ids in list(self._running.values()):
            project = self._control_log and self._control_log.state.projects.get(event.project_id or "")
            known = [project.operations[i] for i in ids if project and i in project.operations]
            if all(one.finished_at for one in known):
                del self._running[event.id]
                if known:
                    self._log.record(replace(event, outcome="failed" if any(one.error for one in known) else "succeeded"))

    def _is_repeated(self, what: tuple[object, ...]) -> bool:
        """Return whether this request was already seen in this minute.

        Requests that change nothing count once a minute, so that a client's loop cannot fill the bucket.
        """
        if (minute := int(time.time() // 60)) != self._minute:
            self._minute, self._seen = minute, set()
        repeated = what in self._seen
        self._seen.add(what)
        return repeated


def outcome_of(status: int) -> str:
    return "succeeded" if status < 400 else "refused" if status < 500 else "failed"


def _granted(request: web.Request) -> str:
    """Describe the grant that a request makes, or return "". A granted role is no secret, and the log's readers need it."""
    body = request.get(BODY)
    if not request.path.endswith("/grants") or body is None:
        return ""
    user = request[STATE].users.get(body.user_id)
    return _storable(f"{user.label if user else body.user_id or f'group {body.group}'}: {body.role or 'no role'}")


def only_looks(request: web.Request) -> bool:
    """Return whether a request neither changes anything nor reveals a password."""
    return request.method in ("GET", "HEAD") and not reveals(request)


def reveals(request: web.Request) -> bool:
    """Return whether the answer to a request has a password."""
    resource = request.match_info.route.resource  # not the path, which may end with any role's name
    return resource is not None and resource.canonical.endswith(_REVEALING)


def _storable(text: str) -> str:
    return text[:_TEXT_MAX].encode(errors="replace").decode()


def _fields(body: Any) -> Iterator[str]:
    """Yield the names of the fields that a client has set, with the values of switches and roles."""
    for field in fields_of(type(body)):
        value = getattr(body, field.name)
        if isinstance(value, msgspec.Struct):
            yield from _fields(value)
        elif field.name == "settings" and isinstance(value, dict):
            yield from (f"settings.{_storable(name)}" for name in list(value)[:_SETTINGS_MAX])
        elif value not in (field.default, [], {}):
            is_shown = isinstance(value, bool) or field.name == "role"
            yield f"{field.name}={str(value).lower() if value is not None else 'null'}" if is_shown else field.name
