"""Scripts that once showed a difference. To keep another, copy its file from build/differential into ``regressions``."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.oracles.differential.bench import Bench, running_bench
from tests.oracles.differential.script import Script

pytestmark = [pytest.mark.long, pytest.mark.cluster, pytest.mark.postgres]


@pytest.fixture(scope="module")
def bench() -> Iterator[Bench]:
    with running_bench() as running:
        yield running


@pytest.mark.parametrize("path", sorted(Path(__file__).with_name("regressions").glob("*.txt")), ids=lambda path: path.stem)
def test_script_shows_no_difference(bench: Bench, path: Path) -> None:
    failure = bench.run(Script.parse(path.read_text()))
    assert failure is None, f"after {failure.steps} steps: {failure.detail}"
