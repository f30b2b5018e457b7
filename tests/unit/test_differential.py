"""The pure parts of the differential test: scripts, the generator and the shrinker."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.oracles.differential.__main__ import fixed_run
from tests.oracles.differential.counters import distance
from tests.oracles.differential.difference import Both, Difference
from tests.oracles.differential.generator import generate, with_upgrades
from tests.oracles.differential.runner import Runner
from tests.oracles.differential.script import ACTIONS, UPGRADES, Script, Start, Step
from tests.oracles.differential.shrink import Failure, Shrinker
from tests.oracles.differential.xids import ordinal

REPOSITORY = Path(__file__).resolve().parents[2]
Run = Callable[[Script], Failure | None]


@pytest.mark.parametrize("seed", range(20))
def test_a_script_survives_its_text_and_extends_a_shorter_one(seed: int) -> None:
    script = generate(seed, 400)
    assert len(script.steps) == 400
    assert Script.parse(f"# a comment\n\n{script}") == script
    assert generate(seed, 50) == Script(script.start, script.steps[:50])
    assert generate(seed + 2, 50).steps != script.steps[:50]


def test_a_seed_gives_the_same_script_in_every_process() -> None:
    program = "from tests.oracles.differential.generator import generate; print(generate(7, 2000), end='')"
    environment = os.environ | {"PYTHONHASHSEED": "12345"}  # the order of sets must not matter
    other = subprocess.run([sys.executable, "-c", program], cwd=REPOSITORY, env=environment, capture_output=True, check=True)
    assert other.stdout.decode() == str(generate(7, 2000))


@pytest.mark.parametrize("line", ["restart", "suspend", "mark m1 yesterday", "sql x app", "freeze now", "start xid=1"])
def test_what_is_no_step_is_refused(line: str) -> None:
    with pytest.raises(ValueError, match="not a step"):
        Script.parse(line)


def test_the_runner_has_every_action() -> None:
    assert not [action for action in ACTIONS if not callable(getattr(Runner, action, None))]


def test_marks_are_set_before_they_are_used() -> None:
    marks = {"head"}
    for step in generate(1, 3000).steps:
        if step.action == "mark":
            marks.add(step.arguments[0])
        elif step.action in ("branch", "restore"):
            assert step.arguments[step.action == "branch"] in marks


def test_the_fixed_run_does_everything() -> None:
    scripts = fixed_run().values()
    generated = ACTIONS - {"copy", "follow"}  # those are in regression scripts
    assert {step.action for script in scripts for step in script.steps} == generated - UPGRADES
    assert {step.action for script in scripts for step in with_upgrades(script, [17]).steps} == generated
    assert any(script.start is None for script in scripts)
    assert any(script.start and script.start.xid > 2**32 - 4000 for script in scripts)
    text = "".join(map(str, scripts))
    wanted = ("savepoint", "exception when", "temp table", "unlogged table", "for key share", "commit prepared", "nextval")
    wanted += ("drop database", "create role", "alter system", "origin_xact_setup", "create table long", "% 1024")
    assert not [words for words in wanted if words not in text]


def numbered(count: int, start: Start | None = None) -> Script:
    return Script(start, tuple(Step("publish", (str(number),)) for number in range(count)))


def numbers(script: Script) -> list[int]:
    return [int(step.arguments[0]) for step in script.steps]


def failing_with(*needed: int) -> Run:
    """Fails at the last of these steps, when all of them are there."""

    def run(script: Script) -> Failure | None:
        found = numbers(script)
        return Failure("tables", found.index(needed[-1]) + 1) if set(needed) <= set(found) else None

    return run


def shrunk(script: Script, run: Run, attempts: int = 1000) -> Script:
    failure = run(script)
    assert failure is not None
    shrinker = Shrinker(script, failure, run, attempts)
    shrinker.shrink()
    assert run(shrinker.script) == shrinker.failure
    return shrinker.script


@pytest.mark.parametrize("needed", [(0,), (299,), (3, 150, 151, 260), (200, 201, 202)])
def test_only_the_needed_steps_remain_within_the_default_budget(needed: tuple[int, ...]) -> None:
    assert numbers(shrunk(numbered(300), failing_with(*needed), attempts=100)) == list(needed)


def test_another_failure_is_not_followed() -> None:
    def run(script: Script) -> Failure | None:
        return failing_with(5, 30)(script) or Failure("statement", 1)

    assert numbers(shrunk(numbered(40), run)) == [5, 30]


def test_a_step_goes_once_the_step_that_needed_it_has_gone() -> None:
    def run(script: Script) -> Failure | None:
        found = numbers(script)
        return None if 1 in found and 2 not in found else failing_with(0, 3)(script)

    assert numbers(shrunk(numbered(4), run)) == [0, 3]


def test_the_start_stays_only_when_it_is_needed() -> None:
    script = numbered(20, Start(1, 2, 3, 4))
    assert shrunk(script, failing_with(7)).start is None
    assert shrunk(script, lambda candidate: candidate.start and failing_with(7)(candidate)).start == script.start


def test_shrinking_ends_with_its_attempts_and_repeats_no_run() -> None:
    runs: list[Script] = []

    def run(script: Script) -> Failure | None:
        runs.append(script)
        return failing_with(*range(0, 100, 3))(script)

    Shrinker(numbered(100), Failure("tables", 100), run, 25).shrink()
    assert len(runs) == len(set(runs)) == 25


def test_counters_count_across_the_wraparound() -> None:
    assert ordinal(2**32 + 3) == ordinal(2**32) == ordinal(2**32 - 1) + 1
    assert (distance(2**32 - 2, 5), distance(5, 2**32 - 2)) == (7, -7)


def test_only_the_endpoint_can_differ() -> None:
    def check(value: int) -> int:
        if value:
            raise Difference("rule", "broken")
        return value

    with pytest.raises(Difference, match="broken"):
        Both(0, 1).map("work", check)
    with pytest.raises(AssertionError, match="stock Postgres breaks a rule"):
        Both(1, 1).map("work", check)
    with pytest.raises(Difference, match=r"(?s)-1.*\+2"):
        Both(1, 2).same("values")
