"""``safekeeper.api.openapi``: the OpenAPI document without a running safekeeper, and its former building blocks."""

import tempfile
from pathlib import Path

from aiohttp import web

from neon_services.ground.http_access import declared_needs
from neon_services.ground.openapi import Json, Schemas
from neon_services.safekeeper.api import bodies
from neon_services.safekeeper.api.http_api import HttpApi
from neon_services.safekeeper.api.openapi_document import describe
from neon_services.safekeeper.config import SafekeeperConfig
from neon_services.safekeeper.timelines import Timelines

Schema = Json
U16, U32, U64 = ({"type": "integer", "minimum": 0, "maximum": (1 << bits) - 1} for bits in (16, 32, 64))
TEXT, BOOLEAN, NULL, ANYTHING, ID, LSN = map(Schemas().of, (str, bool, None, dict, bodies.Id, bodies.LsnString))


def _router() -> web.UrlDispatcher:
    with tempfile.TemporaryDirectory() as directory:
        config = SafekeeperConfig(Path(directory), 1, ("127.0.0.1", 0), ("127.0.0.1", 0), "", "")
        return HttpApi(config, Timelines(Path(directory), 1, sync=False)).application().router


def document() -> Json:
    """What ``GET /v1/openapi.json`` returns."""
    return describe(_router())


NEEDS = declared_needs(_router())
SCHEMAS = document()["components"]["schemas"]
