import pytest

from tests.support.failover_support import running_redundant
from tests.support.kept_sessions import Keeping
from tests.support.stock_server import stock_with_root


@pytest.fixture(scope="module")
def whole():
    with running_redundant("sessions", offline_s=7) as running:
        yield running


@pytest.fixture(scope="module")
def project(whole):
    return Keeping(whole, "sessions")


@pytest.fixture(scope="module")
def stock(whole):
    """The connection string of its role ``root``."""
    yield from stock_with_root(whole)
