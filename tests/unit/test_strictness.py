"""A green run means that every test ran, once, with known seeds."""

import ast
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.harness import seeds
from tests.harness.flaky import ROUNDS, plugin
from tests.harness.flaky.__main__ import repeated_files
from tests.harness.shards import REPOSITORY

_SOURCES = {
    "skip": "def test(): pytest.skip('no')",
    "skipif": "@pytest.mark.skipif(True, reason='no')\ndef test(): pass",
    "importorskip": "pytest.importorskip('no_such_module')",
    "xfail": "@pytest.mark.xfail\ndef test(): assert False",
    "xpass": "@pytest.mark.xfail\ndef test(): pass",
}
_SHOWS_SEEDS = """
from hypothesis import given, strategies
from tests.harness import seeds

def test_seed():
    print("<seed", seeds.current(), os.environ["PGBENCH_RANDOM_SEED"], end=">")

@given(strategies.integers())
def test_examples(number):
    print("<example", number, end=">")
"""
_IMPORTS_LATE = """
from hypothesis import given, settings, strategies

def test_imports(): import late

@settings(max_examples=300)
@given(strategies.integers())
def test_examples(number):
    print("<example", number, end=">")
"""
_DEPEND_ON_TIMING = """
import asyncio, gc, itertools, threading
runs = itertools.count(1)

@pytest.fixture(autouse=True)
def count(request): print(f"<{request.node.name[5:]}>")

def test_plain(): pass
def test_thread(): threading.Thread().start()
def test_luck(): assert gc.collect() >= 0 and next(runs) != 4
def test_collector(): gc.collect()
def test_deadline(): asyncio.run(asyncio.wait_for(asyncio.sleep(0), 60))
"""
_NOTES_STALLS = """
import asyncio, time

def test_stalls(monkeypatch):
    monkeypatch.setattr(time, "sleep", (stalls := []).append)
    asyncio.run(asyncio.wait_for(asyncio.sleep(0), 60))
    print(f"<{len(stalls)} stalls>")
"""
_CLOCK = re.compile(r"time\.|urandom|getpid|secrets\.")


def run_pytest(place: Path, source: str, kept: str = "", **variables: str) -> subprocess.CompletedProcess[str]:
    """Run one file of tests under a copy of our conftest.py."""
    (place / "tests/harness").mkdir(parents=True, exist_ok=True)
    for name in ("__init__.py", "conftest.py", "harness/__init__.py", "harness/seeds.py"):
        shutil.copy(REPOSITORY / "tests" / name, place / "tests" / name)
    (place / "tests/harness/kept_seeds.toml").write_text(kept)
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
    exempt = ("tests/benchmarks/", "tests/harness/seeds.py", "tests/oracles/differential/__main__.py")
    found = []
    for path in (*REPOSITORY.glob("tests/**/*.py"), *REPOSITORY.glob("simulation/**/*.py")):
        if (name := str(path.relative_to(REPOSITORY))).startswith(exempt):
            continue
        source = path.read_text()
        found += [f"{name}: {line}" for line in re.findall(r"(?im)^\s*\w*seed = .*", source) if _CLOCK.search(line)]
        found += [f"{name}:{line}" for line in _unseeded_lines(source)]
    assert found == [], "take the seed from tests/harness/seeds.py"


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


@pytest.mark.parametrize("statuses", [(0, 0, 0, 0), (3, 0, 0, 0), (0, 255, 0, 0), (0, 0, 0, 5)])
def test_commands_that_run_beside_each_other_must_all_pass(statuses: tuple[int, ...]) -> None:
    commands = [f"echo {number}; exit {status}" for number, status in enumerate(statuses)]
    done = subprocess.run([REPOSITORY / "tools/beside", *commands], text=True, capture_output=True, timeout=60, check=False)
    assert (bool(done.returncode), sorted(done.stdout.split())) == (any(statuses), ["0", "1", "2", "3"])


def test_the_libraries_are_built_for_a_major_that_the_same_make_has_installed(tmp_path: Path) -> None:
    major = tmp_path / "major"
    rules = f"""
include {REPOSITORY}/libraries.mk
packages: ; @mkdir -p {major}/server {major}/bin && touch {major}/bin/pg_config
"""
    argv = ["make", "-f", "-", "MAKE=echo", f"PG_MAJORS=../../..{major}", "packages", "ext"]
    assert f"{major}/bin/pg_config" in subprocess.run(argv, input=rules, text=True, capture_output=True, check=True).stdout


def test_a_run_prints_a_line_for_each_part_and_ends_with_the_failures(tmp_path: Path) -> None:
    shutil.copytree(REPOSITORY / "tools", tmp_path / "tools", ignore=shutil.ignore_patterns("javascript"))
    script = """
        tools/part "a/b: fails" sh -c 'seq 500; echo "fatal: [one]: the cause"; seq 1000 1500; exit 3'
        tools/part --run tools/part passes sh -c 'seq 2000; echo "7 passed, 1 deselected in 0.12s"'
    """
    command, environment = ["tools/part", "--run", "sh", "-c", script], {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, cwd=tmp_path, env=environment, text=True, capture_output=True, timeout=60, check=False)
    progress, _, failures = done.stdout.partition("parts: 1 passed, 1 failed\n")
    assert done.returncode == 1 and len(progress.splitlines()) == 7, done.stdout
    assert re.search(r"(?m)^passed   passes, in \d+ s: 7 passed, 1 deselected$", progress)
    assert "FAILED: a/b: fails" in failures and "the cause" in failures and failures.endswith("1500\n")
    assert len(failures.splitlines()) < 40 < 1000 < len((tmp_path / "build/logs/a-b-fails.log").read_text().splitlines())


def test_examples_do_not_depend_on_what_an_earlier_test_has_imported(tmp_path: Path) -> None:
    (tmp_path / "late.py").write_text(f"NUMBERS = {[*range(7001, 7050)]}")
    after, alone = (run_pytest(tmp_path, _IMPORTS_LATE, PYTEST_ADDOPTS=options).stdout for options in ("", "-k test_examples"))
    assert "2 passed" in after
    assert re.findall(r"<example \S+>", after) == re.findall(r"<example \S+>", alone) != []


def test_make_flaky_repeats_only_tests_that_depend_on_timing_and_fails_for_one_bad_run(tmp_path: Path) -> None:
    shutil.copytree(REPOSITORY / "tests/harness/flaky", tmp_path / "tests/harness/flaky")
    options = "-p tests.harness.flaky.plugin --repeat-timed=9"
    done = run_pytest(tmp_path, _DEPEND_ON_TIMING, PYTEST_ADDOPTS=options)
    assert Counter(re.findall(r"<(\w+)>", done.stdout)) == {"plain": 1, "thread": 9, "collector": 9, "deadline": 9, "luck": 4}
    assert done.returncode == 1 and "1 failed, 4 passed" in done.stdout


def test_the_plugin_of_make_flaky_can_repeat_every_test(tmp_path: Path) -> None:
    shutil.copytree(REPOSITORY / "tests/harness/flaky", tmp_path / "tests/harness/flaky")
    done = run_pytest(tmp_path, _DEPEND_ON_TIMING, PYTEST_ADDOPTS="-p tests.harness.flaky.plugin --repeat=3")
    assert Counter(re.findall(r"<(\w+)>", done.stdout)) == dict.fromkeys(
        ("plain", "thread", "collector", "deadline", "luck"), 3
    )


def test_make_flaky_stalls_the_event_loop_in_a_repetition(tmp_path: Path) -> None:
    shutil.copytree(REPOSITORY / "tests/harness/flaky", tmp_path / "tests/harness/flaky")
    done = run_pytest(tmp_path, _NOTES_STALLS, PYTEST_ADDOPTS="-p tests.harness.flaky.plugin --repeat-timed=3")
    assert re.findall(r"<(\d) stalls>", done.stdout) == ["0", "2", "2"]


def test_each_file_of_unit_tests_is_repeated_in_one_round_of_make_flaky() -> None:
    repeated = [REPOSITORY / file for number in ROUNDS for file in repeated_files(number)]
    assert sorted(repeated) == sorted((REPOSITORY / "tests/unit").rglob("test_*.py"))
    assert all(map(repeated_files, ROUNDS)), "pytest would run all tests for an empty list"


def test_make_flaky_shuffles_by_its_seed() -> None:
    def order(seed: int) -> list[int]:
        items = [SimpleNamespace(path=number // 10, nodeid="tests/unit/a", number=number) for number in range(40)]
        plugin.pytest_collection_modifyitems(SimpleNamespace(getoption=lambda _: seed), items)
        return [item.number for item in items]

    assert order(1) == order(1) != order(2) and sorted(order(1)) == [*range(40)]
    assert len([*groupby(order(1), lambda number: number // 10)]) == 4, "the tests of a file stay together"


def test_nothing_imports_from_a_file_of_tests() -> None:
    """What tests share belongs in tests/support, or in a support.py beside them."""
    imports = re.compile(r"(?m)^ *(from|import) tests\..*\btest_\w+")
    assert [path for path in REPOSITORY.glob("tests/**/*.py") if imports.search(path.read_text())] == []
