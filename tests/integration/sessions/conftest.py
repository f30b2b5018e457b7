import pytest

from tests.support.failover_support import running_redundant
from tests.support.kept_sessions import Keeping
from tests.support.stock_server import StockServer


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
    server = StockServer(whole.base / "stock", whole.major)
    server.initialise(timezone="UTC")
    server.start()
    server.query("create role root superuser login")
    yield f"{server.uri} user=root"
    server.destroy()
