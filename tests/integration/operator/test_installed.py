"""``pip install`` and ``neon-local``, outside the clone, with the drivers that applications use."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.harness.manual import documented
from tests.harness.manual.shell import Shell
from tests.releases import REPOSITORY
from tests.support.https_support import PACKAGES
from tests.support.local_support import execute
from tests.support.local_support import local as local

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]

ASYNCPG = """
import asyncio, asyncpg, sys
async def ask():
    return await (await asyncpg.connect(sys.argv[1])).fetchval("select answer from t")
print(asyncio.run(ask()))
"""


def run(*argv, **options):
    return subprocess.run(argv, check=True, text=True, stdout=subprocess.PIPE, timeout=900, **options).stdout.strip()


@pytest.fixture(scope="module")
def place():
    """Has a git repository of the working tree, an sdist of it, a wheel made of the sdist, and a virtual environment."""
    with tempfile.TemporaryDirectory(prefix="neon-installed-") as text:
        place, source = Path(text), Path(text, "source")
        place.chmod(0o755)
        for name in run("git", "ls-files", "--cached", "--others", "--exclude-standard", cwd=REPOSITORY).splitlines():
            if (REPOSITORY / name).is_file():
                (source / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(REPOSITORY / name, source / name)
        run(
            "sh",
            "-ec",
            "git init -q; git add .; git -c user.name=test -c user.email=test@example.org commit -qm all",
            cwd=source,
        )
        run(sys.executable, "-c", "from setuptools.build_meta import build_sdist; build_sdist('..')", cwd=source)
        run(sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "--no-build-isolation", *place.glob("*.tar.gz"), cwd=place)
        run("/usr/bin/python3", "-m", "venv", place / "venv")
        # The locked versions, so that a new release of a dependency does not decide whether this test passes.
        pins = re.findall(r"(?m)^([\w.-]+==[^\\\n]+)", (REPOSITORY / "requirements.lock").read_text())
        (place / "pins.txt").write_text("\n".join(pins))
        yield place


@pytest.fixture
def install(place, local, monkeypatch):
    def install(*what):
        run(place / "venv/bin/pip", "uninstall", "-qy", "neon-services")
        run(place / "venv/bin/pip", "install", "-q", "--constraint", place / "pins.txt", *what)

    monkeypatch.delenv("NEON_LIB_DIR", raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(place / "cache"))
    monkeypatch.chdir("/")
    local.argv = [str(place / "venv/bin/neon-local"), "--data", str(local.data)]
    return install


def test_a_wheel_serves_every_driver(place, install, local, tmp_path):
    install(*place.glob("*.whl"), "asyncpg==0.32.0")
    bare = subprocess.run(local.argv, env=os.environ | {"PATH": "/nonexistent"}, text=True, capture_output=True, check=False)
    assert bare.returncode == 2 and bare.stderr.endswith("sudo apt-get install gcc make\n")

    for_psql = local.start(patience_s=600)
    assert "compiling the libraries" in local.text
    execute(for_psql, "create table t as select 42 as answer")
    uri = re.search(r"DATABASE_URL='(.*)'", local.text)[1]
    assert run("psql", uri, "-Atc", "table t") == run(place / "venv/bin/python", "-c", ASYNCPG, uri) == "42"
    run("npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", tmp_path, *PACKAGES, "pg@8.23.1", "postgres@4.4.0")
    variable, settings = re.search(r"(NODE_EXTRA_CA_CERTS=\S+) and:\n  (neonConfig.*)", local.text).groups()
    script = Path(__file__).with_name("drivers.mjs").read_text().replace("// PRINTED SETTINGS", settings)
    (tmp_path / "drivers.mjs").write_text(script)
    said = json.loads(run("env", variable, "node", "drivers.mjs", uri, cwd=tmp_path))
    assert said == dict.fromkeys(("node-postgres", "postgres.js", "http", "websocket"), 42)

    local.signal(signal.SIGTERM)
    assert local.wait() == 0
    assert local.start() == for_psql and "compiling" not in local.text


def test_an_sdist(place, install, local):
    install(next(place.glob("*.tar.gz")))
    assert execute(local.start(patience_s=600), "select 1") == [(1,)]


def test_a_git_url_with_the_commands_of_the_manual(place, install, local, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(local.data.parent))
    shell = Shell(local.data.parent, PIP_CONSTRAINT=str(place / "pins.txt"))
    shell.run(documented("/usr/bin/python3 -m venv neon", {"PATH_OR_GIT_URL": f"git+file://{place}/source"}), timeout=900)
    monkeypatch.chdir(shell.directory)
    local.argv, local.data = documented("neon/bin/neon-local").split(), shell.directory / "neon-local"
    assert execute(local.start(patience_s=600), "select 1") == [(1,)]
    assert shell.run(f". neon/bin/activate && {documented('neon-admin --local status')}").endswith(" Healthy.\n")
    local.signal(signal.SIGTERM)
    assert local.wait() == 0
    shell.run(f". neon/bin/activate && {documented('pip install ansible-core')}", timeout=900)
    assert "ansible-playbook [core" in shell.run("neon/bin/ansible-playbook --version")
