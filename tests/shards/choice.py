"""Which shards a change calls for, and which of their parts there is time for. A commit gets the same on every machine."""

import re
import shlex
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import chain, zip_longest
from pathlib import Path

from tests.shards import SHARDS, Part
from tests.shards.imports import importers

#: In minutes of one core, of which there are two. CI has 35 minutes, and ``make test`` takes 15; ``make affected`` has 20.
CI_COST_MAX = 32
AFFECTED_COST_MAX = 40
#: CI does not know what was pushed together. So the commits of this time before a commit count as its change.
RECENT_HOURS = 4
#: Files of slow tests that need no other server or namespace.
_PLAIN_TEST = re.compile(r"tests/(integration/\w+|console|health)/test_\w+\.py")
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
    return [*items[turn % len(items) :], *items[: turn % len(items)]] if items else []


def called_for(paths: Sequence[str], turn: int = 0) -> list[str]:
    """The shards, the most affected first. A path divides its weight among its shards; ``turn`` breaks ties."""
    weights: dict[str, float] = defaultdict(float)
    for path in paths:
        names = [name for name, shard in SHARDS.items() if shard.covers(path)]
        for name in names:
            weights[name] += 1 / len(names)
    return sorted((name for name in _rotated(list(SHARDS), turn) if name in weights), key=lambda name: -weights[name])


def reached_by_imports(paths: Sequence[str], turn: int = 0) -> list[str]:
    """The other shards with a file that imports one of the paths, directly or through helpers that belong to no shard."""
    found: set[str] = set()
    waiting = list(set(paths))
    while waiting:
        new = importers(waiting.pop()) - found
        found |= new
        waiting += (path for path in new if not called_for([path]))
    direct = called_for(paths)
    return [name for name in called_for(sorted(found), turn) if name not in direct]


def _filled(chosen: list[Part], candidates: Iterable[Part], cost_max: int) -> list[Part]:
    for part in candidates:
        if part not in chosen and sum(other.cost for other in chosen) + part.cost <= cost_max:
            chosen = [*chosen, part]
    return chosen


def for_change(paths: Sequence[str], repository: Path) -> list[Part]:
    """The quick part of every shard of the paths, the changed tests, and the importers' quick parts that there is time for."""
    chosen = [SHARDS[name].quick for name in called_for(paths)]
    tests = [path for path in sorted(set(paths)) if _PLAIN_TEST.fullmatch(path) and (repository / path).exists()]
    if tests := [path for path in tests if not any(path in part.command for part in chosen)]:
        chosen.append(Part("changed-tests", 2 * len(tests), shlex.join(["pytest", "-q", *tests])))
    return _filled(chosen, (SHARDS[name].quick for name in reached_by_imports(paths)), AFFECTED_COST_MAX)


def for_ci(paths: Sequence[str], turn: int) -> list[Part]:
    """What fits, in this order: the quick parts, one of each kind first; the other parts in rotation; those of importers."""
    shards = [SHARDS[name] for name in called_for(paths, turn)]
    of_each_kind = {shard.kind: shard for shard in reversed(shards) if shard.kind}.values()
    quick = (shard.quick for shard in (*of_each_kind, *shards))
    # A shard goes on to its next part when every shard has been first.
    waiting = [_rotated(shard.parts[1:], turn // len(shards)) for shard in SHARDS.values() if shard in shards]
    others = filter(None, chain(*zip_longest(*_rotated(waiting, turn))))
    imported = (SHARDS[name].quick for name in reached_by_imports(paths, turn))
    return _filled([], chain(quick, others, imported), CI_COST_MAX)
