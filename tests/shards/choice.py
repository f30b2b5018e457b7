"""Which shards a change calls for, and which of their parts there is time for. A commit gets the same on every machine."""

import re
import shlex
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path

from tests.shards import REPOSITORY, SHARDS, Part
from tests.shards.imports import importers
from tests.shards.subjects import own_part

#: In minutes of one core, of which there are two. CI has 35 minutes, and ``make test`` takes 15; ``make affected`` has 20.
CI_COST_MAX = 32
AFFECTED_COST_MAX = 40
#: CI does not know what was pushed together. So the commits of this time before a commit count as its change.
RECENT_HOURS = 4
#: Files of slow tests that need no other server or namespace.
_PLAIN_TEST = re.compile(r"tests/(integration/\w+|console|health)/test_[^/]+\.py")
_PATHS = ("--name-only", "--no-renames", "-z")  # a file that moves counts in both places


def _git(repository: Path, *arguments: str) -> list[str]:
    output = subprocess.check_output(["git", *arguments], cwd=repository, text=True, errors="surrogateescape")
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


def own_parts(paths: Sequence[str]) -> list[Part]:
    """Those that exercise the paths. A plain test needs none, because it can run alone."""
    found = (own_part(path) for path in sorted(set(paths)) if not _PLAIN_TEST.fullmatch(path))
    return list(dict.fromkeys(filter(None, found)))


def _changed_tests(paths: Sequence[str], repository: Path, beside: list[Part]) -> list[Part]:
    tests = [path for path in sorted(set(paths)) if _PLAIN_TEST.fullmatch(path) and (repository / path).exists()]
    tests = [path for path in tests if not any(path in part.command.split() for part in beside)]
    return [Part("changed-tests", shlex.join(["pytest", "-q", *tests]), 2 * len(tests))] if tests else []


def for_change(paths: Sequence[str], repository: Path) -> list[Part]:
    """The quick parts of the paths' shards, and the changed tests. As time allows, their own parts and the importers'."""
    chosen = [SHARDS[name].quick for name in called_for(paths)]
    more = [*own_parts(paths), *(SHARDS[name].quick for name in reached_by_imports(paths))]
    return _filled(chosen + _changed_tests(paths, repository, chosen), more, AFFECTED_COST_MAX)


def for_ci(paths: Sequence[str], turn: int) -> list[Part]:
    """What fits, in the order that docs/internals/testing.md gives."""
    shards = [SHARDS[name] for name in called_for(paths, turn)]
    of_each_kind = [shard.quick for shard in {shard.kind: shard for shard in reversed(shards) if shard.kind}.values()]
    quick = [shard.quick for shard in shards]
    changed = [*quick, *_changed_tests(paths, REPOSITORY, quick), *_rotated(own_parts(paths), turn)]
    rotating = _rotated([part for shard in SHARDS.values() if shard in shards for part in shard.parts], turn // 2)
    imported = [SHARDS[name].quick for name in reached_by_imports(paths, turn)]
    # Most changes have enough quick parts to fill the time, so every second commit begins with the rotation.
    return _filled([], of_each_kind + (rotating + changed if turn % 2 else changed + rotating) + imported, CI_COST_MAX)
