import socket

import pytest


@pytest.fixture(autouse=True, scope="session")
def _only_loopback():
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        pytest.fail("these tests run other people's code: start them with python -m tests.oracles.extensions")
