"""A green run means that every test ran, once, with known seeds."""

import ast
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import seeds
from tests.shards import REPOSITORY

_SOURCES = {
    "skip": "def test(): pytest.skip('no')",
    "skipif": "@pytest.mark.skipif(True, reason='no')\ndef test(): pass",
    "importorskip": "pytest.importorskip('no_such_module')",
    "xfail": "@pytest.mark.xfail\ndef test(): assert False",
    "xpass": "@pytest.mark.xfail\ndef test(): pass",
}
_SHOWS_SEEDS = """
from hypothesis import given, strategies
from tests import seeds

def test_seed():
    print("<seed", seeds.current(), os.environ["PGBENCH_RANDOM_SEED"], end=">")

@given(strategies.integers())
def test_examples(number):
    print("<example", number, end=">")
"""
_CLOCK = re.compile(r"time\.|urandom|getpid|secrets\.")


def run_pytest(place: Path, source: str, kept: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
    """Run one file of tests under a copy of our conftest.py."""
    (place / "tests").mkdir(exist_ok=True)
    for name in ("__init__.py", "conftest.py", "seeds.py"):
        shutil.copy(REPOSITORY / "tests" / name, place / "tests")
    (place / "tests/kept_seeds.toml").write_text(kept)
    (place / "tests/test_it.py").write_text(f"import os, pytest\n{source}\n")
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": os.environ.get("PYTHONPATH", ""), **variables}
    command = [sys.executable, "-m", "pytest", "-qs", "-p", "_hypothesis_pytestplugin", "tests"]
    return subprocess.run(command, cwd=place, env=environment, text=True, capture_output=True, timeout=120, check=False)


@pytest.mark.long
@pytest.mark.parametrize("kind", _SOURCES)
def test_a_test_that_is_skipped_or_expected_to_fail_fails_the_run(tmp_path: Path, kind: str) -> None:
    done = run_pytest(tmp_path, _SOURCES[kind])
    assert done.returncode in (1, 2) and "counts as a failure" in done.stdout, done.stdout


@pytest.mark.long
def test_seeds_are_fixed_unless_fresh_ones_are_requested(tmp_path: Path) -> None:
    def drawn(**variables: str) -> list[str]:
        return re.findall(r"<[^>]*>|NEON_SEED=\d+", run_pytest(tmp_path, _SHOWS_SEEDS, **variables).stdout)

    fixed, fresh = drawn(), drawn(NEON_SEED="fresh")
    assert fixed == drawn() and fixed[0] == "<seed 1 1>"
    assert fresh[0] != fixed[0] and fresh[1:-1] != fixed[1:]
    assert drawn(NEON_SEED=fresh[-1].removeprefix("NEON_SEED=")) == fresh
    assert not (tmp_path / ".hypothesis/examples").exists()


def test_a_kept_seed_runs_in_addition_to_the_usual_one(tmp_path: Path) -> None:
    done = run_pytest(tmp_path, _SHOWS_SEEDS, kept='["tests/test_it.py::test_seed"]\n77 = "a fault"')
    assert re.findall(r"<seed[^>]*>", done.stdout) == ["<seed 1 1>", "<seed 77 77>"]


def test_kept_seeds_belong_to_tests_that_exist() -> None:
    for test in seeds.kept():
        file, _, function = test.partition("::")
        assert f"def {function}(" in (REPOSITORY / file).read_text()


def test_no_test_draws_a_seed_from_the_clock_or_the_system() -> None:
    # Benchmarks are no tests, and the differential test draws a seed only when it is asked for a run of some duration.
    exempt = ("tests/benchmarks/", "tests/seeds.py", "tests/differential/__main__.py")
    found = []
    for path in (*REPOSITORY.glob("tests/**/*.py"), *REPOSITORY.glob("simulation/**/*.py")):
        if (name := str(path.relative_to(REPOSITORY))).startswith(exempt):
            continue
        source = path.read_text()
        found += [f"{name}: {line}" for line in re.findall(r"(?im)^\s*\w*seed = .*", source) if _CLOCK.search(line)]
        found += [f"{name}:{line}" for line in _unseeded_lines(source)]
    assert found == [], "take the seed from tests/seeds.py"


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("import random\nrandom.choice(x)\nrandom.Random()\nrandom.Random(1)", [2, 3]),
        ("from random import Random, choice\nRandom()", [1, 2]),
        ("from random import Random\ndef draw(random): random.choice(Random(1).random())", []),
        ("import numpy\nnumpy.random.default_rng()", [2]),
    ],
)
def test_unseeded_draws_are_recognized(source: str, lines: list[int]) -> None:
    assert _unseeded_lines(source) == lines


def _unseeded_lines(source: str) -> list[int]:
    """Where the source uses the global generator of the module ``random``, or makes a generator without a seed."""
    found = []
    for node in ast.walk(ast.parse(source)) if "random" in source else ():
        match node:
            case ast.Call(func=ast.Attribute(attr="Random" | "default_rng") | ast.Name(id="Random" | "default_rng")):
                unseeded = not node.args
            case ast.Call(func=ast.Attribute(value=ast.Name(id="random"))):
                unseeded = bool(re.search(r"(?m)^\s*import random$", source))
            case ast.ImportFrom(module="random"):
                unseeded = any(alias.name != "Random" for alias in node.names)
            case _:
                continue
        if unseeded:
            found.append(node.lineno)
    return sorted(found)


@pytest.mark.parametrize("statuses", [(0, 0, 0, 0), (3, 0, 0, 0), (0, 4, 0, 0), (0, 0, 0, 5)])
def test_commands_that_run_beside_each_other_must_all_pass(statuses: tuple[int, ...]) -> None:
    commands = [f"echo {number}; exit {status}" for number, status in enumerate(statuses)]
    done = subprocess.run([REPOSITORY / "tools/beside", *commands], text=True, capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (max(statuses), "0\n1\n2\n3\n")


def test_nothing_imports_from_a_file_of_tests() -> None:
    """What tests share belongs in tests/support, or in a support.py beside them."""
    imports = re.compile(r"(?m)^ *(from|import) tests\..*\btest_\w+")
    assert [path for path in REPOSITORY.glob("tests/**/*.py") if imports.search(path.read_text())] == []
