"""Login and logout of the console. ``authentication.py`` checks the sessions that begin here."""

import secrets
import time
from typing import Annotated, TypedDict

from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authentication import SECURE_COOKIE, authenticate, cookie_name, session_hash, session_of
from neon_services.control_plane.api.middleware import API_KEY, STATE
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Refused, State
from neon_services.ground.http import json_response
from neon_services.ground.openapi import route
from neon_services.ground.validation import about

LIFETIME_S = 12 * 3600
SESSIONS_MAX = 50  #: of one key


class Session(TypedDict):
    key_id: int
    key_name: str
    project_id: str | None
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

    @route(returns=NewSession)
    async def log_in(self, request: web.Request) -> web.Response:
        """Exchange an API key for a session cookie of the same scope."""
        if session_of(request) is not None:
            raise Refused(403, "a session cannot be extended: log in with the API key")
        cookie, csrf_token = secrets.token_urlsafe(32), secrets.token_urlsafe(32)

        def begin(state: State) -> None:
            key, now = state.api_keys[authenticate(request, state)], time.time()
            live = sorted((item for item in key.sessions.items() if item[1] > now), key=lambda item: -item[1])
            key.sessions = dict(live[: SESSIONS_MAX - 1]) | {session_hash(cookie, csrf_token): now + LIFETIME_S}

        await self._services.log.decide(f"login with API key {request[API_KEY].name}", begin)
        session: NewSession = {**_describe(request), "csrf_token": csrf_token}
        return _with_cookie(request, session, cookie, LIFETIME_S)

    @route()
    async def get(self, request: web.Request) -> Session:
        """Get the caller's key and scope."""
        return _describe(request)

    @route(returns=resources.Empty)
    async def log_out(self, request: web.Request) -> web.Response:
        """Log out."""
        await self._services.log.decide(
            f"logout of API key {request[API_KEY].name}",
            lambda state: state.api_keys[authenticate(request, state)].sessions.pop(session_of(request) or "", None),
        )
        return _with_cookie(request, {}, "", 0)


def _describe(request: web.Request) -> Session:
    key, state = request[API_KEY], request[STATE]
    return {
        "key_id": int(authenticate(request, state)),
        "key_name": key.name,
        "project_id": key.project or None,
        "read_only": key.read_only,
        "pg_versions": sorted({major for host in state.compute_hosts.values() for major in host.pg_versions}),
        "now_ms": int(time.time() * 1000),
    }


def _with_cookie(request: web.Request, body: object, value: str, lifetime_s: int) -> web.Response:
    response, name = json_response(body), cookie_name(request)
    response.set_cookie(name, value, max_age=lifetime_s, httponly=True, samesite="Strict", secure=name == SECURE_COOKIE)
    return response
