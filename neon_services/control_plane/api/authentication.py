"""Finds the key or user of a request, from a bearer token or a console session, and checks a key's scope.

A session has two secrets, and every request needs both: an HttpOnly cookie, which scripts cannot read, and a CSRF token, which
other origins cannot read. Their hash is stored inside the key or user, so removing that ends its sessions at once.
"""

import re
import time
from datetime import UTC, datetime

from aiohttp import web

from neon_services.control_plane.state.model import Refused, State
from neon_services.control_plane.state.people import ApiKey, User
from neon_services.control_plane.state.rights import Caller, all_keys, caller_of
from neon_services.control_plane.state.secrets import api_key_hash
from neon_services.protocols.development import CLEARTEXT_HEADER

SECURE_COOKIE = "__Host-neon_session"
_LOOPBACK = re.compile(r"(?:127\.0\.0\.1|localhost|\[::1\])(?::[0-9]{1,5})?")
_PORT = re.compile(r":([0-9]{1,5})$")


def cookie_name(request: web.Request) -> str:
    """Return the name of the session cookie.

    A development cluster has no TLS, and several of them share the cookies of one host name.
    """
    host = request.headers.get("Host", "")
    if not _LOOPBACK.fullmatch(host) and CLEARTEXT_HEADER not in request.headers:
        return SECURE_COOKIE
    port = _PORT.search(host)
    return f"neon_session_{port[1] if port else ''}"


def session_hash(cookie: str, csrf_token: str) -> str:
    """Return the hash under which the control log stores a console session."""
    return api_key_hash(ascii((cookie, csrf_token)))


def session_of(request: web.Request) -> str | None:
    """Return the hash of the session that a request claims, or None when it does not use one."""
    if "Authorization" in request.headers or (cookie := request.cookies.get(cookie_name(request))) is None:
        return None
    return session_hash(cookie, request.headers.get("X-CSRF-Token", ""))


def bearer_hash(request: web.Request) -> str:
    """Return the hash of the request's API key or CLI token, or "" without one."""
    kind, _, secret = request.headers.get("Authorization", "").partition(" ")
    return api_key_hash(secret.strip()) if kind.lower() == "bearer" and secret.isascii() else ""


def authenticate(request: web.Request, state: State) -> str:
    """Return the ID of the request's key or user. Raises Refused."""
    keys, users, now = all_keys(state), dict.items(state.users), time.time()
    if (session := session_of(request)) is not None:
        holders: list[tuple[str, ApiKey | User]] = [*keys.items(), *users]
        found = next((i for i, holder in holders if holder.sessions.get(session, 0) > now), None)
        if found is None:
            raise Refused(401, "the session has ended, or the header X-CSRF-Token does not match it: log in again")
    else:
        digest = bearer_hash(request)
        found = next((i for i, key in keys.items() if key.sha256 == digest), None) if digest else None
        found = found or next((i for i, user in users if user.sessions.get(cli_hash(digest), 0) > now), None)
        if found is None:
            raise Refused(
                401,
                "authentication failed, unknown API key: send `Authorization: Bearer KEY` with a key from `neon-admin api-key`",
            )
    if (key := keys.get(found)) and 0 < key.expires_at <= now:
        when = datetime.fromtimestamp(key.expires_at, UTC)
        raise Refused(401, f"the API key {key.name!r} expired at {when:%Y-%m-%d %H:%M} UTC: create another one")
    return found


def cli_hash(digest: str) -> str:
    """Return the key under which the control log stores a CLI session. The prefix keeps it apart from console secrets."""
    return f"cli:{digest}"


def identify(request: web.Request, state: State) -> Caller:
    """Authenticate the request and return its caller. Raises Refused."""
    caller = caller_of(state, authenticate(request, state), time.time())
    if caller is None:
        raise Refused(401, "the API key has expired, or its user was removed: create another one")
    return caller


def check_scope(request: web.Request, key: ApiKey) -> None:
    """Raise Refused if the key's scope does not cover the request."""
    if request.path == "/api/v2/session":
        return
    if key.read_only and request.method not in ("GET", "HEAD"):
        raise Refused(403, f"the API key {key.name!r} may only read")
    if key.project:
        project = request.match_info.get("project")  # as the handler will see it, however it was written
        harmless = request.method == "GET" and project is None and not request.path.endswith("/api_keys")
        if not harmless and project != key.project:
            raise Refused(403, f"the API key {key.name!r} is for project {key.project} only")
