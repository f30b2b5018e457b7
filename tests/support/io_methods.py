"""A test with the argument ``io_settings`` runs once for each ``io_method``, and once on a major that has none."""

import pytest

from tests.support.cluster import installed_major

#: The units of computes deny io_uring, and so may the machine of the tests.
_METHODS = ("sync", "worker") if installed_major() >= 18 else ()

each_io_method = pytest.mark.parametrize(
    "io_settings", [pytest.param({"io_method": name}, id=name) for name in _METHODS] or [pytest.param({}, id="sync")]
)
