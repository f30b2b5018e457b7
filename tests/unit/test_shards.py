"""No test is outside of what CI runs."""

import re
from collections import Counter
from pathlib import Path

import pytest

from tests import shards
from tests.shards import REPOSITORY, SHARDS
from tests.stories.__main__ import PARTS, STORIES

TESTS = REPOSITORY / "tests"
#: Where the Makefile looks for tests without the mark ``long``.
_ALWAYS_RUN = {"unit", "simulation", "integration", "fuzz"}


def test_every_long_test_is_in_one_shard() -> None:
    homes = Counter(path for shard in SHARDS.values() for path in shard.files())
    folders = [found for shard in SHARDS.values() for found in re.findall(r"(?m)pytest -q tests/(\w+)$", shard.command)]
    homes.update(path for folder in folders for path in (TESTS / folder).glob("test_*.py"))
    marked = [path for path in TESTS.rglob("*.py") if re.search(r"\bmark\.long\b", path.read_text())]
    assert len(marked) > 30
    assert {path: homes[path] for path in marked if homes[path] != 1} == {}, "list each once in tests/shards.py"


def test_tests_that_make_test_does_not_find_are_long() -> None:
    elsewhere = [path for path in TESTS.rglob("test_*.py") if path.relative_to(TESTS).parts[0] not in _ALWAYS_RUN]
    assert [path for path in elsewhere if not re.search(r"(?m)^pytestmark = .*\.long\b", path.read_text())] == []


def test_every_scenario_is_in_one_shard() -> None:
    scenarios = sorted(path.parent.name for path in REPOSITORY.glob("molecule/*/molecule.yml"))
    listed = [name for shard in SHARDS.values() for name in shard.scenarios.split()]
    assert sorted([*listed, "cluster"]) == scenarios


def test_every_step_of_the_cluster_scenario_is_in_make_test_or_in_a_shard() -> None:
    def steps(text: str) -> set[str]:
        return {step for found in re.findall(r"CLUSTER_SEQUENCE\W+\[([^]]*)\]", text) for step in found.split(", ")}

    run = (REPOSITORY / "Makefile").read_text() + " ".join(shard.command for shard in SHARDS.values())
    assert steps(run) == steps((REPOSITORY / "molecule/cluster/molecule.yml").read_text()) != set()


def test_every_part_of_every_story_is_in_one_shard() -> None:
    written = [path.stem for path in TESTS.glob("stories/*.py") if re.search(r"(?m)^(NAME =|PARTS = \{$)", path.read_text())]
    assert sorted(written) == sorted(STORIES)
    assert sorted(name for shard in SHARDS.values() for name in shard.stories.split()) == sorted(PARTS)


def test_consecutive_commits_go_through_all_shards() -> None:
    assert sorted(shards.shard_of_commit(number) for number in range(700, 700 + len(SHARDS))) == sorted(SHARDS)


def test_a_failing_command_fails_its_shard_and_nothing_follows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools/part").symlink_to(REPOSITORY / "tools/part")
    monkeypatch.setattr(shards, "REPOSITORY", tmp_path)
    monkeypatch.setenv("CI", "true")
    monkeypatch.setitem(SHARDS, "broken", shards.Shard(command="echo ran >> log\nfalse\necho went on >> log"))
    assert not shards.run("broken")
    assert (tmp_path / "log").read_text() == "ran\n"
