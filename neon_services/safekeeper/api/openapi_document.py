"""The OpenAPI 3 document of the safekeeper's HTTP API, from the types of its handlers. ``GET /v1/openapi.json`` gives it out.

Invariant (kept by a test): it names every route of the application, and no other.
"""

from dataclasses import replace
from typing import Annotated, Literal

from aiohttp import web
from msgspec import Meta

from neon_services import __version__
from neon_services.ground.http import ErrorBody
from neon_services.ground.http_access import Needs, declared_needs
from neon_services.ground.openapi import Json, Operation, Schemas, operations_of
from neon_services.safekeeper.api.bodies import Failpoint, Flag, Id, Number
from neon_services.safekeeper.diagnostics.debug_http import MAX_FREQUENCY_HZ, MAX_SECONDS

_PATH_TYPES = {"tenant_id": Id, "timeline_id": Id, "source_timeline_id": Id, "destination_id": Number}
_BINARY, _PPROF = "application/octet-stream", {"format": Literal["pprof"]}
_SAMPLING = {
    "seconds": Annotated[int, Meta(ge=1, le=MAX_SECONDS)],
    "frequency": Annotated[int, Meta(ge=1, le=MAX_FREQUENCY_HZ)],
    "force": Flag,
}
#: Their handlers are outside this folder, and build their responses themselves.
_DIAGNOSTICS = {
    ("GET", "/metrics"): Operation("Metrics", str, query={"use_latest": Flag}, media_type="text/plain"),
    ("GET", "/profile/cpu"): Operation(
        "CPU profile, as gzipped pprof", str, None, _PPROF | _SAMPLING, [409], media_type=_BINARY
    ),
    ("GET", "/profile/heap"): Operation("Heap profile, as gzipped pprof", str, None, _PPROF, [412], media_type=_BINARY),
    ("PUT", "/v1/failpoints"): Operation("Set failpoints, in processes that were started for tests", body=list[Failpoint]),
}
_ERRORS = {
    400: "the request is invalid; msg names the field",
    401: "no token, or one that is not valid",
    403: "the token does not allow it; or this safekeeper is not a member, or still is one",
    404: "the timeline is not on this safekeeper",
    409: "a newer generation, or a deletion, forbids it",
    410: "the WAL is neither on this safekeeper nor in object storage",
    412: "the timelines here or at the other members are not ready for it",
    413: "the body is too long",
    500: "a failure of this safekeeper, or a broken timeline",
    503: "the timeline or the process is shutting down",
}


def _operation(schemas: Schemas, method: str, path: str, route: Operation, needed: Needs | None) -> Json:
    """Return a route's OpenAPI operation. Bad input (400) and unexpected failures (500, 503) are possible on every route."""
    errors = [400, 500, 503, *route.errors, *([] if route.body is None else [413])]
    if needed is Needs.NOTHING:
        return schemas.describe(method, path, replace(route, errors=errors), _PATH_TYPES) | {"security": []}
    own = "of the tenant, or " if needed is Needs.TENANT else ""
    return schemas.describe(method, path, replace(route, errors=[401, 403, *errors]), _PATH_TYPES) | {
        "security": [{"token": []}],
        "description": f"Needs a token {own}of scope safekeeperdata, if authentication is enabled.",
    }


def describe(router: web.UrlDispatcher) -> Json:
    """The whole document."""
    schemas, paths, scopes = Schemas(), Json(), declared_needs(router)
    for (method, path), route in (_DIAGNOSTICS | operations_of(router)).items():
        paths.setdefault(path, {})[method.lower()] = _operation(schemas, method, path, route, scopes.get((method, path)))
    errors = {str(status): {"description": text, **schemas.content(ErrorBody)} for status, text in _ERRORS.items()}
    return {
        "openapi": "3.1.0",
        "info": {"title": "Safekeeper", "version": __version__, "description": "HTTP API of a safekeeper"},
        "paths": paths,
        "components": {
            "schemas": schemas.named,
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "bearerFormat": "JWT",
                    "description": "EdDSA; claims scope (safekeeperdata or tenant), tenant_id, exp",
                }
            },
            "responses": errors,
        },
    }
