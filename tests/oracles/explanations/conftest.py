import pytest

from tests.support.control_plane_support import running_whole


@pytest.fixture(scope="package")
def whole():
    with running_whole("explanations") as running:
        yield running
