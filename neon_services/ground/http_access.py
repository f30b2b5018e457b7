"""Tokens at an HTTP API: each route declares what it needs (``scoped``), or a table lists it.

Invariant: a route without a scope is refused as soon as tokens are asked for at all. A token of a tenant opens the endpoints
of its own tenant only, whichever way a request names it; that of a compute, which names a timeline, too, changes nothing.
"""

import functools
from collections.abc import Awaitable, Callable, Mapping
from enum import Enum, auto
from typing import Any

from aiohttp import web

from neon_services.ground.auth import InvalidToken, KeyRing, PermissionDenied, Scope, bearer_token
from neon_services.ground.http import json_response
from neon_services.ground.ids import TenantId

Endpoint = Callable[[web.Request], Awaitable[web.StreamResponse]]


class Needs(Enum):
    """The authentication that an endpoint requires of its caller."""

    NOTHING = auto()
    TENANT = auto()  #: a token of the tenant, or the service's own
    SERVICE = auto()  #: a token of the service's own scope


#: What each route needs, by its method and its path as the router has it.
Table = Mapping[tuple[str, str], Needs]


def needs(table: Table, method: str, path: str) -> Needs | None:
    """Return the authentication that a route needs, or None for an unlisted route, which nobody may call.

    HEAD counts as GET.
    """
    return table.get(("GET" if method == "HEAD" else method, path))


def scoped(needed: Needs, handler: Endpoint) -> Endpoint:
    """The handler to add to a router, marked with the token that its route needs."""

    @functools.wraps(handler)
    async def marked(request: web.Request) -> web.StreamResponse:
        return await handler(request)

    vars(marked)["needs"] = needed
    return marked


def _declared(route: web.AbstractRoute) -> Needs | None:
    if route.resource is not None and route.resource.canonical == "/metrics" and route.method in ("GET", "HEAD"):
        return Needs.NOTHING  # make_application adds this route to every service
    return getattr(route.handler, "needs", None)


def declared_needs(router: web.UrlDispatcher) -> Table:
    """The scopes that the routes declare."""
    return {
        (route.method, route.resource.canonical): needed
        for route in router.routes()
        if route.resource is not None and route.method != "HEAD" and (needed := _declared(route))
    }


class HttpAccess:
    """Checks the tokens of requests."""

    def __init__(
        self,
        keys: KeyRing,
        table: Table | None,
        scope: Scope,
        tenant_of: Callable[[web.Request], Awaitable[TenantId]] | None = None,
    ) -> None:
        """Create the check.

        A token of ``scope`` opens everything. ``tenant_of`` returns a request's tenant, or raises ApiError.

        Without a ``table``, the routes' own declarations apply.
        """
        self._keys = keys
        self._table = table
        self._scope = scope
        self._tenant_of = tenant_of

    def middleware(self) -> Any:
        """The aiohttp middleware; it belongs inside the one that turns errors into answers."""

        @web.middleware
        async def check(request: web.Request, handler: Endpoint) -> web.StreamResponse:
            try:
                await self._check(request)
            except InvalidToken as error:
                refusal = json_response({"msg": str(error)}, 401)
                refusal.headers["WWW-Authenticate"] = "Bearer"
                return refusal
            except PermissionDenied as error:
                return json_response({"msg": str(error)}, 403)
            return await handler(request)

        return check

    async def _check(self, request: web.Request) -> None:
        """Authorize a request. Raises InvalidToken, PermissionDenied, or ApiError for a request that names no tenant."""
        if request.match_info.http_exception is not None:
            return  # no such path or method: the answer says just that
        if not self._keys.asks:
            return
        route = request.match_info.route
        if self._table is None:
            needed = _declared(route)
        else:
            needed = None if route.resource is None else needs(self._table, request.method, route.resource.canonical)
        if needed is Needs.NOTHING:
            return
        claims = self._keys.check(bearer_token(request.headers.get("Authorization")))
        if needed is None:
            raise PermissionDenied("this endpoint is closed: no access rule is defined for it")
        if claims.scope is self._scope:
            return
        if claims.scope is not Scope.TENANT:
            raise PermissionDenied(f"a token of scope {claims.scope} is not for this service")
        if needed is not Needs.TENANT or self._tenant_of is None:
            raise PermissionDenied(f"this endpoint needs a token of scope {self._scope}")
        if claims.timeline_id is not None and request.method not in ("GET", "HEAD"):
            raise PermissionDenied("the token is a compute's, which has read-only access here")
        if claims.tenant_id != await self._tenant_of(request):
            raise PermissionDenied("the token is for another tenant")
