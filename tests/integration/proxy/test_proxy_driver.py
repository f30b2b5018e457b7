"""Neon's own serverless driver, from its registry, over HTTP and WebSocket."""

import json
import os
import shutil
import subprocess
import urllib.parse
from pathlib import Path

import pytest

from tests.support.https_support import PACKAGES
from tests.support.proxy_support import DATABASE, ENDPOINT, PASSWORD, USER, ZONE, running_front

pytestmark = [
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.postgres,
    pytest.mark.skipif(shutil.which("npm") is None, reason="needs Node.js"),
]


def test_the_serverless_driver(tmp_path: Path) -> None:
    install = ["npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", str(tmp_path), *PACKAGES]
    subprocess.run(install, check=True, timeout=300)
    script = tmp_path / "driver.mjs"
    shutil.copy(Path(__file__).with_name("serverless_driver.mjs"), script)
    with running_front() as front:
        environment = os.environ | {
            "DATABASE_URL": f"postgresql://{USER}:{urllib.parse.quote(PASSWORD)}@{ENDPOINT}.{ZONE}/{DATABASE}?sslmode=require",
            "HTTPS_PORT": str(front.https_port),
            "NODE_EXTRA_CA_CERTS": str(front.authority.ca_file),
        }
        done = subprocess.run(["node", str(script)], env=environment, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
    said = json.loads(done.stdout)
    assert said["values"] == [{"n": 42, "t": "x", "a": [1, 2], "j": {"k": 1}, "z": None, "p": [1, 2]}]
    assert said["batch"] == [[{"id": 1}], [{"i": "serializable"}]]
    assert said["duplicate"]["name"] == "NeonDbError"
    assert (said["duplicate"]["code"], said["duplicate"]["table"]) == ("23505", "driver")
    assert said["password"]["code"] == said["websocket_password"]["code"] == "28P01"
    assert (said["pool"], said["rolled_back"], said["large"]) == ([{"n": 2}], [{"n": 1}], 3_000_000)
