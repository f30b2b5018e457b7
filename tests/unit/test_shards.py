"""Every test is in ``make test`` or in a shard, and a change brings the shards of its subject."""

import os
import re
import shlex
import subprocess
from collections import Counter
from pathlib import Path

import pytest

from tests.harness.shards import MAKE_TEST, PARTS, REPOSITORY, SHARDS, Part, Shard, choice, results
from tests.harness.shards import __main__ as command
from tests.stories import __main__ as stories
from tests.stories import deployed

TESTS = REPOSITORY / "tests"
COMMANDS = "\n".join(part.command for part in PARTS.values())
FILES = subprocess.check_output(["git", "ls-files"], cwd=REPOSITORY, text=True).splitlines()
PATTERNS = {pattern for shard in SHARDS.values() for pattern in shard.paths.split()}


@pytest.fixture(autouse=True)
def _nominal_times(monkeypatch: pytest.MonkeyPatch) -> None:
    """The recorded times are those of one machine, and must not decide whether these tests pass."""
    quick = {shard.quick.name: 8 if shard.kind else 3 for shard in SHARDS.values()}
    monkeypatch.setattr(results, "minutes", lambda name: quick.get(name, 12))


def example_of(pattern: str) -> str | None:
    return next(filter(Shard(pattern, []).covers, FILES), None)


def test_there_are_few_shards_and_names_are_unambiguous() -> None:
    assert len(SHARDS) <= 25
    assert len(PARTS) == sum(len(shard.parts) for shard in SHARDS.values()) and not SHARDS.keys() & PARTS.keys()


def test_every_test_that_make_check_leaves_out_is_in_a_shard() -> None:
    patterns = [word for part in PARTS.values() if "pytest" in part.command for word in shlex.split(part.command)]
    places = {path for word in patterns if word.startswith("tests/") for path in REPOSITORY.glob(word)}
    left_out = [
        path
        for path in TESTS.rglob("test_*.py")
        if path.relative_to(TESTS).parts[0] not in ("unit", "simulation") or re.search(r"\bmark\.long\b", path.read_text())
    ]
    assert len(left_out) > 100
    assert [path for path in left_out if not places & {path, *path.parents}] == []


def test_the_file_of_results_has_only_parts_that_exist() -> None:
    assert results.read(results.PATH).keys() - PARTS.keys() == {MAKE_TEST.name}


def test_every_scenario_is_in_one_shard() -> None:
    scenarios = sorted(path.parent.name for path in REPOSITORY.glob("molecule/*/molecule.yml"))
    assert sorted([*" ".join(re.findall(r"MOLECULE_SCENARIOS='(.*)'", COMMANDS)).split(), "cluster"]) == scenarios


def test_every_step_of_the_cluster_scenario_is_in_make_test_or_in_a_shard() -> None:
    def steps(text: str) -> set[str]:
        return {step for found in re.findall(r"CLUSTER_SEQUENCE\W+\[([^]]*)\]", text) for step in found.split(", ")}

    run = (REPOSITORY / "Makefile").read_text() + COMMANDS
    assert steps(run) == steps((REPOSITORY / "molecule/cluster/molecule.yml").read_text()) != set()


def test_every_part_of_every_story_is_in_one_shard() -> None:
    written = [path.stem for path in TESTS.glob("stories/[a-z]*.py") if re.search(r"(?m)^(NAME|PARTS) =", path.read_text())]
    assert sorted(written) == sorted(stories.STORIES)
    assert Counter(re.findall(r"tests\.stories (\S+)", COMMANDS)) == Counter(stories.PARTS.keys() - stories.BY_HAND)


def test_every_source_file_calls_for_a_shard() -> None:
    product = ("neon_services/", "neon_native/", "postgres_ext/", "roles/", "playbooks/", "library/", "module_utils/")
    assert [path for path in FILES if path.startswith(product) and not choice.called_for([path])] == []


def test_every_pattern_names_a_file() -> None:
    assert [pattern for pattern in PATTERNS if example_of(pattern) is None] == []


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("neon_services/pageserver/ingest/records.py", "suites|suites-evicting|history"),
        ("neon_services/wal/redo.py", "suites|suites-evicting|history"),
        ("postgres_ext/neon/cache/eviction/evict.c", "suites|suites-evicting|history"),
        ("neon_native/lane/loop.c", "suites|suites-evicting|history"),
        ("roles/mesh/tasks/main.yml", "story-.*"),
        ("neon_services/control_plane/console/static/app.js", "browser-quick"),
    ],
)
def test_a_change_brings_its_kind_of_test_however_much_else_changed(path: str, expected: str) -> None:
    assert path in FILES
    for paths in ([path], [path, *["neon_services/proxy/main.py", "README.md"] * 20], [path, *FILES[::25]]):
        parts = choice.for_ci(paths)
        assert any(re.fullmatch(expected, part.name) for part in parts)
        assert sum(part.cost for part in parts) <= choice.CI_COST_MAX


def test_ci_runs_nothing_that_the_change_does_not_call_for() -> None:
    assert choice.for_ci(["LICENSE"]) == []
    chosen = choice.for_ci(["neon_native/proxy/relay.c"])
    assert set(chosen) <= {part for name in ("pages", "connections", "sanitizers") for part in SHARDS[name].parts}
    assert set(chosen) - {shard.quick for shard in SHARDS.values()}, "other parts fill the time that the quick ones leave"


def test_a_change_of_any_one_file_runs_its_quick_parts_within_the_budget() -> None:
    too_long = {}
    for path in {tuple(choice.called_for([path])): path for path in FILES}.values():
        parts = choice.for_change([path], REPOSITORY)
        assert {SHARDS[name].quick for name in choice.called_for([path])} <= set(parts)
        if (cost := sum(part.cost for part in parts)) > 40:
            too_long[path] = cost
    assert too_long == {}


def test_a_large_change_loses_no_quick_part() -> None:
    assert {shard.quick for shard in SHARDS.values()} <= set(choice.for_change(list(map(example_of, PATTERNS)), REPOSITORY))


def test_a_changed_test_runs_unless_it_was_deleted() -> None:
    changed, deleted = "tests/integration/compute/test_slots.py", "tests/integration/compute/test_gone.py"
    commands = " ".join(part.command for part in choice.for_change([changed, deleted], REPOSITORY))
    assert changed in commands and deleted not in commands


def test_each_split_folder_has_quick_tests_and_no_other_folder_has_any() -> None:
    marked = {path.parent for path in TESTS.rglob("test_*.py") if re.search(r"(?m)^pytestmark = .*\.quick\b", path.read_text())}
    assert marked == {REPOSITORY / folder for folder in re.findall(r"-m 'quick and not smoke' (\S+)", COMMANDS)}


def test_no_part_deselects_a_file_that_it_names() -> None:
    named = [word for part in PARTS.values() if "not smoke" in part.command for word in part.command.split() if word in FILES]
    assert [path for path in named if re.search(r"pytestmark = .*smoke", (REPOSITORY / path).read_text())] == []


def test_parts_name_only_files_that_exist() -> None:
    assert [path for path in re.findall(r"tests/[\w/]+\.py", COMMANDS) if path not in FILES] == []


def test_a_copy_of_deployed_hosts_is_named_by_all_that_is_deployed(tmp_path: Path) -> None:
    def after_writing(path: str) -> str:
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        with (tmp_path / path).open("a") as file:
            file.write("x")
        return deployed.content(tmp_path)

    paths = ["site.yml", "roles/a/tasks/main.yml", "neon_services/a.py", "postgres_ext/a.c", "requirements.lock"] * 2
    names = list(map(after_writing, paths))
    assert len(set(names)) == len(paths)
    assert {*map(after_writing, ("docs/a.md", "README.md", "tests/a.py", "build/a", "roles/__pycache__/a"))} == {names[-1]}


def test_changes_are_read_from_the_history_and_the_working_tree(tmp_path: Path) -> None:
    def git(*arguments: str) -> None:
        author = ["-c", "user.name=a", "-c", "user.email=a@b"]
        subprocess.run(["git", *author, *arguments], cwd=tmp_path, env={"PATH": os.environ["PATH"]}, check=True)

    def changed(base: str = "") -> list[str]:
        return sorted(choice.changed_paths(tmp_path, base or choice.default_base(tmp_path)))

    git("init", "-q", "-b", "main")
    for name in ("old", "recent é", "newest"):
        (tmp_path / name).write_text(name)
        git("add", name)
        git("commit", "-qm", name)
    assert changed() == []
    git("mv", "old", "moved")
    (tmp_path / "untracked").touch()
    assert changed() == ["moved", "old", "untracked"]
    git("branch", "upstream", "HEAD~")
    git("branch", "--set-upstream-to=upstream")
    assert "newest" in changed()
    git("checkout", "-q", "--detach")
    assert changed() == ["moved", "old", "untracked"]
    assert "recent é" in changed("HEAD~2")
    git("commit", "-qm", "a move")
    assert changed() == ["moved", "old", "untracked"]


def test_a_failing_command_fails_the_run_and_ends_only_its_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "tools").mkdir()
    for tool in ("tools/part", "tools/beside"):
        (tmp_path / tool).symlink_to(REPOSITORY / tool)
    monkeypatch.setattr(command, "REPOSITORY", tmp_path)
    assert command.run([Part("broken", "echo ran >> log\nfalse\necho went on >> log"), Part("other", "touch other")])
    assert (tmp_path / "log").read_text() == "ran\n" and (tmp_path / "other").exists()
