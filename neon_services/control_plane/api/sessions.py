"""Login and logout of the console. ``authentication.py`` checks the sessions that begin here."""

import secrets
import time
from typing import Annotated, TypedDict

from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authentication import (
    SECURE_COOKIE,
    authenticate,
    bearer_hash,
    cli_hash,
    cookie_name,
    session_hash,
    session_of,
)
from neon_services.control_plane.api.authorization import CALLER, STATE
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Refused, State
from neon_services.control_plane.state.people import ApiKey, User
from neon_services.control_plane.state.rights import table_of
from neon_services.control_plane.state.users import add_session
from neon_services.ground.http import json_response
from neon_services.ground.openapi import route
from neon_services.ground.validation import about

LIFETIME_S = 12 * 3600


class Session(TypedDict):
    name: Annotated[str, about("Of the user, or else of the key.")]
    user_id: str | None
    is_admin: bool
    may_delegate: Annotated[bool, about("Whether it may create keys, and grant roles where it is an owner.")]
    key_id: Annotated[int | None, about("Null after a sign-in.")]
    key_name: str | None
    project_id: str | None
    branch_id: str | None
    read_only: bool
    pg_versions: Annotated[list[int], about("The Postgres majors of the compute hosts.")]
    now_ms: Annotated[int, about("The control plane's clock, in milliseconds since 1970.")]


class NewSession(Session):
    csrf_token: Annotated[str, about("Send it in the header X-CSRF-Token with the cookie.")]


class SessionHandlers:
    """The routes of ``/session``, which keys of every scope may use."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        return [web.post("/session", self.log_in), web.get("/session", self.get), web.delete("/session", self.log_out)]

    @route(role="member", returns=NewSession)
    async def log_in(self, request: web.Request) -> web.Response:
        """Exchange an API key for a session cookie of the same scope."""
        caller = request[CALLER]
        if caller.key is None or session_of(request) is not None:
            raise Refused(403, "a session cannot be extended: sign in again, or log in with an API key")
        cookie, csrf_token = secrets.token_urlsafe(32), secrets.token_urlsafe(32)

        def begin(state: State) -> None:
            add_session(_holder(request, state), session_hash(cookie, csrf_token), caller.now, caller.now + LIFETIME_S)

        await self._services.log.decide(f"login with {caller}", begin)
        session: NewSession = {**_describe(request), "csrf_token": csrf_token}
        return with_cookie(request, session, cookie, LIFETIME_S)

    @route(role="member")
    async def get(self, request: web.Request) -> Session:
        """Get the caller's user, key and scope."""
        return _describe(request)

    @route(role="member", returns=resources.Empty)
    async def log_out(self, request: web.Request) -> web.Response:
        """Log out."""
        session = session_of(request) or cli_hash(bearer_hash(request))
        await self._services.log.decide(
            f"logout of {request[CALLER]}", lambda state: _holder(request, state).sessions.pop(session, None)
        )
        return with_cookie(request, {}, "", 0)


def _holder(request: web.Request, draft: State) -> ApiKey | User:
    found = authenticate(request, draft)
    return table_of(draft, found).get(found) or draft.users[found]


def _describe(request: web.Request) -> Session:
    caller, state = request[CALLER], request[STATE]
    key = caller.key
    return {
        "name": caller.name,
        "user_id": caller.user_id or None,
        "is_admin": caller.is_admin,
        "may_delegate": caller.may_delegate,
        "key_id": int(caller.id) if key else None,
        "key_name": key.name if key else None,
        "project_id": (key and key.project) or None,
        "branch_id": caller.branch or None,
        "read_only": bool(key and key.read_only),
        "pg_versions": sorted({major for host in state.compute_hosts.values() for major in host.pg_versions}),
        "now_ms": int(time.time() * 1000),
    }


def with_cookie(request: web.Request, body: object, value: str, lifetime_s: int) -> web.Response:
    response, name = json_response(body), cookie_name(request)
    response.set_cookie(name, value, max_age=lifetime_s, httponly=True, samesite="Strict", secure=name == SECURE_COOKIE)
    return response
