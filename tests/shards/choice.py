"""Which shards a change calls for, and which of their parts CI has time for. A commit gets the same on every machine."""

import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from tests.shards import SHARDS, Part

#: Of the 70 minutes of one core that two cores have in CI's 35, ``make test`` takes 30.
CI_COST_MAX = 40
#: Only the first part of a kind may use this much of it: a clean machine also has to install packages and build images.
_MARGIN = 6
#: CI does not know what was pushed together. So the commits of this time before a commit count as its change.
RECENT_HOURS = 4
_PATHS = ("--name-only", "--no-renames", "-z")  # a file that moves counts in both places


def _git(repository: Path, *arguments: str) -> list[str]:
    output = subprocess.check_output(["git", *arguments], cwd=repository, text=True)
    return [line for line in re.split("[\0\n]", output) if line]


def commit_number(repository: Path) -> int:
    """How many commits lead to HEAD."""
    if _git(repository, "rev-parse", "--is-shallow-repository") == ["true"]:
        sys.exit("error: shards are chosen by the history, and this clone is shallow: git fetch --unshallow")
    return int(_git(repository, "rev-list", "--count", "HEAD")[0])


def recent_paths(repository: Path) -> list[str]:
    """Each path once for each recent commit that changed it."""
    since = int(_git(repository, "log", "-1", "--format=%ct")[0]) - RECENT_HOURS * 3600
    return _git(repository, "log", f"--max-age={since}", "--format=", *_PATHS, "--diff-merges=first-parent")


def working_paths(repository: Path, base: str | None) -> list[str]:
    """What differs from ``base``, new files too."""
    changed = _git(repository, "diff", *_PATHS, "--merge-base", base or default_base(repository), "--")
    return changed + _git(repository, "ls-files", "-z", "--others", "--exclude-standard")


def default_base(repository: Path) -> str:
    """A new branch has no upstream until its first push."""
    for name in ("@{upstream}", "origin/HEAD", "main"):
        if subprocess.run(["git", "rev-parse", "--verify", name], cwd=repository, capture_output=True).returncode == 0:
            return name
    return "HEAD"


def _rotated(items: Sequence, turn: int) -> list:
    return [*items[turn % len(items) :], *items[: turn % len(items)]]


def called_for(paths: Sequence[str], turn: int = 0) -> list[str]:
    """The shards, the most affected first. A path divides its weight among its shards; ``turn`` breaks ties."""
    weights: dict[str, float] = defaultdict(float)
    for path in paths:
        names = [name for name, shard in SHARDS.items() if shard.covers(path)]
        for name in names:
            weights[name] += 1 / len(names)
    return sorted((name for name in _rotated(list(SHARDS), turn) if name in weights), key=lambda name: -weights[name])


def for_ci(paths: Sequence[str], turn: int) -> list[Part]:
    """One part of each kind that is called for; then the shards take turns while their parts fit."""
    names = called_for(paths, turn)
    waiting = {name: _rotated(SHARDS[name].parts, turn) for name in names}
    chosen: list[Part] = []

    def take(name: str, reserve: int = 0) -> bool:
        left = CI_COST_MAX - reserve - sum(part.cost for part in chosen)
        if part := next((part for part in waiting[name] if part.cost <= left), None):
            waiting[name].remove(part)
            chosen.append(part)
        return part is not None

    # of each kind, its most affected shard
    first = list({SHARDS[name].kind: name for name in reversed(names) if SHARDS[name].kind}.values())
    while first:
        take(first.pop(), reserve=sum(min(part.cost for part in waiting[later]) for later in first))
    while names:
        names = [name for name in names if take(name, reserve=_MARGIN)]
    return chosen
