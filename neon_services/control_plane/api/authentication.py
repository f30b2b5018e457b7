"""Finds the API key of a request, from a bearer token or a console session, and checks its scope.

A session has two secrets, and every request needs both: an HttpOnly cookie, which scripts cannot read, and a CSRF token, which
other origins cannot read. Their hash is stored inside the key, so revoking the key ends its sessions on every control plane.
"""

import re
import time

from aiohttp import web

from neon_services.control_plane.state.model import ApiKey, Refused, State
from neon_services.control_plane.state.secrets import api_key_hash

SECURE_COOKIE = "__Host-neon_session"
_LOOPBACK = re.compile(r"(?:127\.0\.0\.1|localhost|\[::1\])(?::([0-9]{1,5}))?")


def cookie_name(request: web.Request) -> str:
    """On loopback there may be no TLS, and several clusters share the cookies of one host name."""
    loopback = _LOOPBACK.fullmatch(request.headers.get("Host", ""))
    return f"neon_session_{loopback[1] or ''}" if loopback else SECURE_COOKIE


def session_hash(cookie: str, csrf_token: str) -> str:
    """What the control log stores of a session."""
    return api_key_hash(ascii((cookie, csrf_token)))


def session_of(request: web.Request) -> str | None:
    """The hash of the session that a request claims; None when it does not use one."""
    if "Authorization" in request.headers or (cookie := request.cookies.get(cookie_name(request))) is None:
        return None
    return session_hash(cookie, request.headers.get("X-CSRF-Token", ""))


def authenticate(request: web.Request, state: State) -> str:
    """The ID of the request's key. Raises Refused."""
    if (session := session_of(request)) is not None:
        now = time.time()
        found = next((i for i, key in state.api_keys.items() if key.sessions.get(session, 0) > now), None)
        if found is None:
            raise Refused(401, "the session has ended, or the header X-CSRF-Token does not match it: log in again")
        return found
    kind, _, secret = request.headers.get("Authorization", "").partition(" ")
    digest = api_key_hash(secret.strip()) if secret.isascii() else ""
    found = next((i for i, key in state.api_keys.items() if key.sha256 == digest), None)
    if kind.lower() != "bearer" or found is None:
        raise Refused(
            401, "authentication failed, unknown API key: send `Authorization: Bearer KEY`, with a key from `neon-api-key`"
        )
    return found


def check_scope(request: web.Request, key: ApiKey) -> None:
    """Raises Refused when the key's scope does not cover the request."""
    if request.path == "/api/v2/session":
        return
    if key.read_only and request.method not in ("GET", "HEAD"):
        raise Refused(403, f"the API key {key.name!r} may only read")
    if key.project:
        project = request.match_info.get("project")  # as the handler will see it, however it was written
        harmless = request.method == "GET" and project is None and not request.path.endswith("/api_keys")
        if not harmless and project != key.project:
            raise Refused(403, f"the API key {key.name!r} is for project {key.project} only")
