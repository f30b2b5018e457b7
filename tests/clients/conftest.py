import socket

import pytest

from neon_services.local.control_plane import ZONE
from tests.clients import install_neonctl
from tests.harness.manual.shell import Shell
from tests.support.api_support import ApiProject
from tests.support.control_plane_support import LikeLocal, running_whole


@pytest.fixture(scope="session", autouse=True)
def only_loopback():
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        pytest.fail("third-party clients get no network: run python -m tests.clients pytest tests/clients", pytrace=False)


@pytest.fixture(scope="module")
def whole():
    """It ends with each file, because other files need its ports for neon-local."""
    with running_whole("clients", kind=LikeLocal, proxy_port=5432, https_port=443) as running:
        yield running


@pytest.fixture
def project(whole):
    made = ApiProject(whole, name="shop")
    yield made
    made.purge()


@pytest.fixture
def shell(whole, tmp_path):
    """A user's terminal, with the variables of the manual and no telemetry."""
    made = Shell(
        tmp_path,
        HOME=str(tmp_path),
        NEON_API_HOST=f"https://api.{ZONE}/api/v2",
        NEON_API_KEY=whole.control.key,
        NODE_EXTRA_CA_CERTS=str(whole.base / "tls/ca-local.pem"),
        CHECKPOINT_DISABLE="1",
        DO_NOT_TRACK="1",
    )
    install_neonctl(made)
    return made
