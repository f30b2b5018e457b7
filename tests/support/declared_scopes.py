"""The scope that each route declares, and the safekeeper's OpenAPI document, without a running service."""

import tempfile
from pathlib import Path

from neon_services.ground.http_access import declared_needs
from neon_services.pageserver.api.http_api import ManagementApi
from neon_services.safekeeper.api.http_api import HttpApi
from neon_services.safekeeper.api.openapi_document import describe
from neon_services.safekeeper.config import SafekeeperConfig
from neon_services.safekeeper.timelines import Timelines


def _safekeeper_router():
    with tempfile.TemporaryDirectory() as directory:
        config = SafekeeperConfig(Path(directory), 1, ("127.0.0.1", 0), ("127.0.0.1", 0), "", "")
        return HttpApi(config, Timelines(Path(directory), 1, sync=False)).application().router


def document():
    """What a safekeeper returns for ``GET /v1/openapi.json``."""
    return describe(_safekeeper_router())


SAFEKEEPER_NEEDS = declared_needs(_safekeeper_router())
PAGESERVER_NEEDS = declared_needs(ManagementApi(None, None, 0, 0).application.router)
