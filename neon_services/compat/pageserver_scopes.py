"""``pageserver.api.http_access.NEEDS``: the scope of each route, without a running pageserver."""

from typing import Any

from neon_services.ground.http_access import declared_needs
from neon_services.pageserver.api.http_api import ManagementApi

_UNUSED: Any = None  # no handler is called
NEEDS = declared_needs(ManagementApi(_UNUSED, _UNUSED, 0, 0).application.router)
