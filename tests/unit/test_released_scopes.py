"""No route of a storage service needs another scope than in a release whose table was reviewed as a whole."""

import runpy

import pytest

from tests.releases import RELEASES, released_tree
from tests.support.declared_scopes import PAGESERVER_NEEDS, SAFEKEEPER_NEEDS


@pytest.mark.parametrize(("service", "declared"), [("safekeeper", SAFEKEEPER_NEEDS), ("pageserver", PAGESERVER_NEEDS)])
def test_each_route_declares_the_scope_that_the_released_table_gave_it(service, declared):
    released = runpy.run_path(released_tree(RELEASES["0.4.0"]) / f"neon_services/{service}/api/http_access.py")["NEEDS"]
    assert len(released) > 25 and {route: declared.get(route) for route in released} == released
