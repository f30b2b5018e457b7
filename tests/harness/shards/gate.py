"""The release gate: run its parts on one clean commit, and judge them together with the latest results of all other parts.

Invariant: a part runs at most once on a commit, unless that run was interrupted. A commit that changes only the file of
results counts as its parent, so results can be committed and carried to another machine.
"""

import argparse
import contextlib
import fcntl
import itertools
import os
import select
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import IO

from neon_services.ground import linux
from neon_services.local.processes import descendants
from tests.harness.shards import GATE, MAKE_TEST, REPOSITORY, SHARDS, Part, Shard, results
from tests.harness.shards.results import FAILED, PASSED, Result
from tests.releases import LAST_RELEASE

ROTATION_MINUTES = 300
#: A release needs so many core-minutes of the rotating parts whose paths have not changed.
UNCHANGED_MINUTES = 150
_FLAKY = "flaky-"
_CORES = 2
_GRACE_S = 2
#: These variables change what tests do, and a result must depend on the commit alone.
_VARIABLES = ("NEON_", "PYTEST_", "MOLECULE_", "CLUSTER_SEQUENCE", "MAKEFLAGS", "PYTHONHASHSEED")
_OPTIONS = {"KEEP", "KILLS", "OTHER_RELEASE", "REPEATS", "ROUND", "SCRIPT", "SECONDS", "SEED", "SHARD", "STEPS"}
#: The parts install everything else that they need.
_PROGRAMS = ("micromamba", "go", "java", "mvn", "cargo")


class Refusal(Exception):
    """The gate cannot run. The text names the cause and the fix."""


def require_programs() -> None:
    """A part would fail without them, and that failure would count against the commit."""
    if missing := [name for name in _PROGRAMS if not shutil.which(name)]:
        raise Refusal(f"some parts need {' and '.join(missing)}: install that, or add its directory to PATH")


def _cores(part: Part) -> int:
    return _CORES if part == MAKE_TEST else 1


def next_to_start(waiting: Sequence[Part], running: Sequence[Part]) -> Part | None:
    """Return the first part that fits. Two stories never run at once, because their hosts would starve each other."""
    for part in waiting:
        together = [part, *running]
        if sum(map(_cores, together)) <= _CORES and sum(one.name.startswith("story-") for one in together) <= 1:
            return part
    return None


def core_minutes(parts: Sequence[Part], known: Mapping[str, Result]) -> int:
    return sum(_cores(part) * known.get(part.name, Result()).minutes for part in parts)


class Gate:
    """The results of one clone. ``fixed`` parts must pass on its commit, and some parts of ``rotating`` since ``release``."""

    def __init__(self, repository: Path, fixed: Sequence[Part], rotating: Sequence[Shard], release: str) -> None:
        self._repository, self.fixed, self._shards, self._release = repository, fixed, rotating, release
        self.rotating = [part for shard in rotating for part in shard.parts if part not in fixed]
        self._file = results.PATH.relative_to(REPOSITORY)
        self.commit = self._current_commit()
        recorded = results.read(repository / self._file)
        self.results = {part.name: recorded.get(part.name, Result()) for part in (*fixed, *self.rotating)}

    def _git(self, *arguments: str) -> str:
        done = subprocess.run(["git", *arguments], cwd=self._repository, text=True, capture_output=True, check=False)
        if done.returncode:
            raise Refusal(f"the gate needs a clone with its whole history (git fetch --unshallow): {done.stderr.strip()}")
        return done.stdout.rstrip()

    def _current_commit(self) -> str:
        return self._git("log", "-1", "--format=%H", "--", ".", f":!{self._file}")[:12]

    def changed_files(self) -> str:
        return self._git("status", "--porcelain", "--untracked-files=all", "--", ".", f":!{self._file}")

    def require_clean_tree(self) -> None:
        if changed := self.changed_files():
            raise Refusal(f"a result belongs to a commit, and these files differ from it. Commit or remove them:\n{changed}")
        if self._current_commit() != self.commit:
            raise Refusal(f"the clone has left the commit {self.commit} during the run: use a clone that nobody works in")

    def due(self, parts: Sequence[Part]) -> list[Part]:
        """Return the parts that have no result on this commit."""
        return [part for part in parts if self.results[part.name].commit != self.commit]

    def rotation(self, minutes: int) -> list[Part]:
        """Return the next rotating parts that fit the time, but at least one: failures, demanded parts, then the oldest."""
        demanded = self.demanded()

        def age(part: Part) -> tuple[bool, bool, str]:
            result = self.results[part.name]
            return result.outcome != FAILED, part not in demanded, result.ended

        chosen: list[Part] = []
        for part in sorted(self.due(self.rotating), key=age):
            if not chosen or core_minutes([*chosen, part], self.results) <= minutes:
                chosen.append(part)
        return chosen

    def demanded(self) -> list[Part]:
        """Return the rotating parts that have yet to pass before a release.

        Those are the parts whose paths have changed since the last release, the oldest of the others, and one flaky round.
        """
        recent, paths = self._commits_since_release(), self._git("diff", "--name-only", "--no-renames", self._release, "HEAD")
        changed = {part for shard in self._shards if any(map(shard.covers, paths.splitlines())) for part in shard.parts}
        passed = [part for part in self.rotating if (one := self.results[part.name]).outcome == PASSED and one.commit in recent]
        oldest_first = sorted(self.rotating, key=lambda part: (part not in passed, self.results[part.name].ended))
        chosen = [part for part in oldest_first if part.name.startswith(_FLAKY)][:1]
        unchanged: list[Part] = []
        for part in (part for part in oldest_first if not part.name.startswith(_FLAKY)):
            if part in changed:
                chosen.append(part)
            elif core_minutes(unchanged, self.results) < UNCHANGED_MINUTES:
                unchanged.append(part)
        return [part for part in (*chosen, *unchanged) if part not in passed]

    def _commits_since_release(self) -> set[str]:
        since = self._git("rev-list", "--ancestry-path", f"{self._release}..HEAD").split()
        return {commit[:12] for commit in (*since, self._git("rev-parse", self._release))}

    def objections(self) -> dict[str, list[str]]:
        """Return the names of the parts that keep this commit from being released, by reason."""
        demanded = self.demanded()
        found: dict[str, list[str]] = {}
        for part in (*self.fixed, *self.rotating):
            result = self.results[part.name]
            if part in self.fixed and result.commit != self.commit:
                reason = "have not run on this commit (make release-gate)"
            elif result.outcome == FAILED:
                reason = "have failed (commit a fix)"
            elif part in demanded:
                reason = "have not run since the last release (make rotation)"
            else:
                continue
            found.setdefault(reason, []).append(part.name)
        return found

    def run(self, parts: Sequence[Part]) -> None:
        """Run the parts in this order on two cores, and record each result as it comes."""
        environment = {
            name: text for name, text in os.environ.items() if not name.startswith(_VARIABLES) and name not in _OPTIONS
        }
        environment["NEON_LIB_DIR"] = str(self._repository / "build/lib")
        on_debian = {"PATH": f"{self._repository}/.cache/debian-venv/bin:{environment['PATH']}"}  # servers have that Python
        waiting = list(parts)
        running: dict[int, tuple[Part, subprocess.Popen[bytes], float]] = {}
        try:
            while waiting or running:
                while part := next_to_start(waiting, [part for part, _, _ in running.values()]):
                    waiting.remove(part)
                    own = environment | (on_debian if part.runs_services else {})
                    process = subprocess.Popen(part.argv, cwd=self._repository, env=own, stdin=subprocess.DEVNULL)
                    running[process.pid] = part, process, time.monotonic()
                ended = _wait_for_one([process for _, process, _ in running.values()])
                part, _, began = running.pop(ended.pid)
                self.require_clean_tree()
                self._record(part, ended.returncode == 0, round(time.monotonic() - began))
        finally:
            for _, process, _ in running.values():
                _interrupt(process)

    def _record(self, part: Part, passed: bool, seconds: int) -> None:
        ended = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S}"
        result = replace(self.results[part.name], outcome=PASSED if passed else FAILED, commit=self.commit, ended=ended)
        self.results[part.name] = replace(result, seconds=seconds, is_measured=True) if passed else result
        results.write(self._repository / self._file, self.results)


def _wait_for_one(processes: Sequence[subprocess.Popen[bytes]]) -> subprocess.Popen[bytes]:
    handles = {linux.pidfd_open(process.pid): process for process in processes}
    try:
        ended = handles[select.select(list(handles), [], [])[0][0]]
    finally:
        for handle in handles:
            os.close(handle)
    ended.wait()
    return ended


def _interrupt(process: subprocess.Popen[bytes]) -> None:
    """Signal the part as Ctrl-C would, so that it removes its servers. After a real Ctrl-C it is doing that already."""
    for attempt in itertools.count():
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(_GRACE_S * 4**attempt)  # a further signal would cut its clean-up short
            return
        for pid in (process.pid, *descendants(process.pid)):
            with contextlib.suppress(ProcessLookupError):
                if os.getpgid(pid) == os.getpgrp():
                    os.kill(pid, signal.SIGINT)


def report(gate: Gate) -> bool:
    """Print the table and the verdict. Return whether the commit may be released."""
    for heading, parts in (("the gate", gate.fixed), ("the rotation", gate.rotating)):
        print(f"== {heading}: {len(parts)} parts, {core_minutes(parts, gate.results)} core-minutes")
        print(f"{'part':30} result {'commit':12} {'end (UTC)':17} seconds, with ~ for an estimate")
        print(*(results.line(part.name, gate.results[part.name]) for part in parts), sep="\n")
    objections = gate.objections()
    print(f"== {gate.commit} {'may not be released' if objections else 'may be released'}")
    for reason, names in objections.items():
        print(textwrap.fill(f"These parts {reason}: {' '.join(names)}", 128, subsequent_indent="  ", break_on_hyphens=False))
    if any(result.outcome == FAILED for result in gate.results.values()):
        print("`make shard SHARD=name` runs a failed part without recording a result. The output of parts is in build/logs.")
    if gate.changed_files():
        print("The working tree differs from that commit (git status), and these results say nothing about its changes.")
    return not objections


def _arguments(known: Mapping[str, Part], words: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.harness.shards.gate", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="PART", help="run and record only these parts")
    parser.add_argument("--rotate", action="store_true", help="run the parts outside the gate, the oldest result first")
    parser.add_argument("--minutes", type=int, default=ROTATION_MINUTES, help="the core-minutes of --rotate (%(default)s)")
    parser.add_argument("--list", action="store_true", help="run nothing: print the results and what would run")
    arguments = parser.parse_args(words)
    if unknown := [name for name in arguments.names if name not in known]:
        parser.error(f"there is no part {', '.join(unknown)}: `make release-gate LIST=yes` lists them")
    if arguments.names and arguments.rotate:
        parser.error("a rotation chooses its own parts: `make release-gate PARTS=...` runs any part by its name")
    if arguments.minutes < 1:
        parser.error("--minutes takes a number above 0")
    return arguments


def carry_out(gate: Gate, words: Sequence[str]) -> bool:
    """Do what the command line asks for. A rotation or a choice of parts answers only for those parts."""
    known = {part.name: part for part in (*gate.fixed, *gate.rotating)}
    arguments = _arguments(known, words)
    if arguments.names:
        judged = [known[name] for name in dict.fromkeys(arguments.names)]
        due = gate.due(judged)
    elif arguments.rotate:
        judged, due = list(gate.rotating), gate.rotation(arguments.minutes)
    else:
        judged, due = [], sorted(gate.due(gate.fixed), key=lambda part: (-_cores(part), -gate.results[part.name].seconds))
    if arguments.list:
        report(gate)
    else:
        gate.require_clean_tree()
    print(
        f"to run on {gate.commit}, about {core_minutes(due, gate.results)} core-minutes:",
        *(part.name for part in due),
        flush=True,
    )
    if arguments.list:
        return True
    gate.run(due)
    may_be_released = report(gate)
    return all(gate.results[part.name].outcome != FAILED for part in judged) if judged else may_be_released


def _take(lock: IO[str]) -> None:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise Refusal("another gate or rotation runs in this clone: wait for it, or use another clone") from None


def main() -> int:
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with Path(__file__).open() as lock:
        try:
            if "--list" not in sys.argv:
                require_programs()
                _take(lock)
            return not carry_out(Gate(REPOSITORY, GATE, list(SHARDS.values()), LAST_RELEASE), sys.argv[1:])
        except Refusal as refusal:
            sys.exit(f"error: {refusal}")
        except KeyboardInterrupt:
            sys.exit("interrupted: the same command goes on with the parts that have not ended")


if __name__ == "__main__":
    sys.exit(main())
