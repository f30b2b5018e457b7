"""The release gate, on a small repository whose parts note each of their runs."""

import os
import shutil
import subprocess

import pytest

from tests.harness.shards import MAKE_TEST, REPOSITORY, Part, Shard, gate, results
from tests.harness.shards.gate import Gate, Refusal, next_to_start
from tests.harness.shards.results import Result

RESULTS = results.PATH.relative_to(REPOSITORY)


class Clone:
    def __init__(self, path):
        self.path, self.fixed, self.rotating = path, [part("a"), part("b")], []
        self.unchanged = []
        (path / RESULTS).parent.mkdir(parents=True)
        (path / RESULTS).touch()
        (path / "tools").mkdir()
        shutil.copy(REPOSITORY / "tools/part", path / "tools")
        (path / ".gitignore").write_text("build/\n")
        self.git("init", "-q")
        self.before_release, self.release = self.change(), self.change()

    def git(self, *arguments):
        command = ["git", "-c", "user.name=a", "-c", "user.email=a@b", *arguments]
        return subprocess.check_output(command, cwd=self.path, env={"PATH": os.environ["PATH"]}, text=True).strip()

    def commit(self):
        self.git("add", "--all")
        self.git("commit", "-qm", "a change")
        return self.git("rev-parse", "HEAD")[:12]

    def change(self):
        with (self.path / "source").open("a") as source:
            source.write("x")
        return self.commit()

    def run(self, *words):
        """Return whether the command succeeds, and the parts that it ran."""
        (ran := self.path / "build/ran").unlink(missing_ok=True)
        succeeded = gate.carry_out(self.gate(), words)
        return succeeded, sorted(ran.read_text().split()) if ran.exists() else []

    def gate(self):
        return Gate(self.path, self.fixed, [Shard("source", self.rotating), Shard("elsewhere", self.unchanged)], self.release)

    def record(self, **known):
        results.write(self.path / RESULTS, known)


def part(name, then="true"):
    return Part(name, f"echo {name} >> build/ran; {then}")


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path / "clone")


def test_a_part_runs_once_on_a_commit_also_when_the_results_go_to_another_clone(clone, tmp_path):
    assert clone.run() == (True, ["a", "b"])
    assert clone.run() == (True, [])
    clone.commit()
    clone.git("clone", "-q", ".", str(tmp_path / "other"))
    clone.path = tmp_path / "other"
    assert clone.run() == (True, [])
    commit = clone.change()
    assert clone.run() == (True, ["a", "b"])
    recorded = results.read(clone.path / RESULTS)
    assert {name: (one.commit, one.is_measured) for name, one in recorded.items()} == dict.fromkeys("ab", (commit, True))


def test_a_failure_is_not_repeated_and_keeps_the_time_of_the_last_pass(clone):
    clone.fixed = [part("a", "test -e build/lucky"), part("b")]
    clone.record(a=Result(seconds=700, is_measured=True))
    assert clone.run() == (False, ["a", "b"])
    (clone.path / "build/lucky").touch()
    assert clone.run() == clone.run("a") == (False, [])
    assert results.read(clone.path / RESULTS)["a"].seconds == 700
    clone.change()
    assert clone.run() == (True, ["a", "b"])


def test_an_interrupted_run_goes_on_with_the_parts_that_had_not_ended(clone, monkeypatch):
    def interrupt_after_one(processes):
        if (clone.path / RESULTS).read_text():
            raise KeyboardInterrupt
        return wait(processes)

    wait, clone.fixed = gate._wait_for_one, [part("a"), part("b", "test -e build/go || exec tail -f /dev/null")]
    with monkeypatch.context() as patch:
        patch.setattr(gate, "_wait_for_one", interrupt_after_one)
        patch.setattr(gate, "_GRACE_S", 0.05)
        with pytest.raises(KeyboardInterrupt):
            clone.run()
    (clone.path / "build/go").touch()
    assert clone.run() == (True, ["b"])


@pytest.mark.parametrize("name", ["source", "untracked"])
def test_a_tree_that_differs_from_its_commit_is_refused(clone, name, capsys):
    assert clone.run("--list") == (True, []) and "differs" not in capsys.readouterr().out
    (clone.path / name).write_text("changed")
    with pytest.raises(Refusal, match=name):
        clone.run()
    assert clone.run("--list") == (True, []) and "The working tree differs" in capsys.readouterr().out


def test_a_missing_program_stops_the_gate_before_a_part_can_fail_for_it(monkeypatch, tmp_path):
    for name in ("go", "java", "mvn", "cargo"):
        (tmp_path / name).symlink_to("/bin/true")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(Refusal, match="some parts need micromamba: install"):
        gate.require_programs()
    (tmp_path / "micromamba").symlink_to("/bin/true")
    gate.require_programs()


def test_a_rotation_refuses_the_names_of_parts(clone, capsys):
    with pytest.raises(SystemExit):
        clone.run("--rotate", "a")
    assert "a rotation chooses its own parts" in capsys.readouterr().err


def test_a_part_during_which_the_tree_changes_gets_no_result(clone):
    clone.fixed = [part("a", "echo edited > source")]
    with pytest.raises(Refusal, match="source"):
        clone.run()
    assert results.read(clone.path / RESULTS) == {}


def test_variables_of_the_caller_do_not_reach_the_parts(clone, monkeypatch):
    monkeypatch.setenv("NEON_ALLOW_SKIPS", "yes")
    monkeypatch.setenv("STEPS", "1")
    clone.fixed = [part("a", 'test -z "$NEON_ALLOW_SKIPS$STEPS" -a "$NEON_LIB_DIR" = "$PWD/build/lib"')]
    assert clone.run() == (True, ["a"])


def test_the_gate_refuses_a_rotating_part_that_has_failed_or_is_older_than_the_release(clone):
    recent = clone.change()
    clone.change()
    known = {
        "recent": Result("passed", recent),
        "released": Result("passed", clone.release),
        "old": Result("passed", clone.before_release),
        "unknown": Result("passed", "f" * 12),
        "failed": Result("failed", recent),
        "new": Result(),
    }
    clone.rotating = [*map(part, known)]
    clone.record(**known)
    assert clone.run() == (False, ["a", "b"])
    assert sorted(clone.gate().objections().values()) == [["failed"], ["old", "unknown", "new"]]
    assert clone.run("--rotate", "--minutes=40") == (True, ["failed", "new", "old", "unknown"])
    assert clone.run() == (True, [])


def test_a_release_needs_only_the_oldest_unchanged_parts_and_one_flaky_round(clone):
    days = {"u1": 3, "u2": 1, "u3": 4, "u4": 2, "flaky-1": 2, "flaky-2": 1}
    clone.unchanged, clone.rotating = [*map(part, [*days][:4])], [*map(part, [*days][4:])]
    old = {name: Result("passed", clone.before_release, f"2020-01-0{day}T00:00:00", 3600) for name, day in days.items()}
    commit = clone.change()
    clone.record(**old)
    assert [one.name for one in clone.gate().demanded()] == ["flaky-2", "u2", "u4", "u1"]
    done = {name: Result("passed", commit, "2021-01-01T00:00:00", 3600) for name in ("flaky-1", "u1", "u2", "u3")}
    clone.record(**old | done)
    assert clone.run() == (True, ["a", "b"])
    clone.record(**old | done | {"u4": Result("failed", clone.before_release)})
    assert clone.run() == (False, ["a", "b"])


def test_parts_that_start_services_get_debians_python(clone):
    (programs := clone.path / ".cache/debian-venv/bin").mkdir(parents=True)
    (programs / "pytest").symlink_to("/bin/true")
    clone.commit()
    is_debians = f'test "$(command -v pytest)" = {programs}/pytest'
    clone.fixed = [part("a", f"{is_debians} # tests/integration"), part("b", f"! {is_debians}")]
    assert clone.run() == (True, ["a", "b"])


def test_the_rotation_takes_the_oldest_results_that_fit(clone):
    days = {"c": 3, "d": 1, "e": 4, "f": 2}
    clone.rotating = [*map(part, days)]
    clone.record(**{name: Result("passed", clone.release, f"2020-01-0{day}T00:00:00") for name, day in days.items()})
    clone.change()
    assert clone.run("--rotate", "--minutes=29") == (True, ["d", "f"])
    assert clone.run("--rotate", "--minutes=1") == (True, ["c"])


@pytest.mark.parametrize("text", ["<<<<<<< HEAD\n", "a passed 1 2\n", "a - - - 1\na - - - 2\n", "a fine - - 1\n"])
def test_a_damaged_file_of_results_is_refused(clone, text):
    (clone.path / RESULTS).write_text(text)
    with pytest.raises(SystemExit, match=r"line \d, is not a result"):
        clone.run()


def test_a_missing_file_of_results_is_refused(clone):
    (clone.path / RESULTS).unlink()
    with pytest.raises(SystemExit, match="is missing: restore it"):
        clone.run()


def test_a_story_runs_beside_a_part_that_is_no_story():
    first, second, other = (Part(name, "true") for name in ("story-first", "story-second", "other"))
    assert next_to_start([second, other], [first]) == other
    assert next_to_start([second], [other]) == second
    assert next_to_start([second], [first]) is next_to_start([other], [MAKE_TEST]) is None
