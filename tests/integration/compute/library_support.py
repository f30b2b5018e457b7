"""A compute with the library, on a test pageserver."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.compute_fixture import Database, SourceServer, build_compute, running_source

Ground = tuple[Path, Database, SourceServer]


@pytest.fixture(scope="module")
def ground(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ground]:
    base = Path(f"/tmp/neon-library-{os.getpid()}")
    with running_source(base) as made:
        yield made
    subprocess.run(["rm", "-rf", str(base)], check=True)


@pytest.fixture
def compute(ground: Ground, request: pytest.FixtureRequest) -> Iterator[Database]:
    base, source, server = ground
    if not server.process.running:
        server.start()
    made = build_compute(base, request.node.name.split("[")[0], source, server)
    yield made
    made.kill()
    subprocess.run(["rm", "-rf", str(made.pgdata)], check=True)
