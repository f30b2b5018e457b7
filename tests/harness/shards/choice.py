"""Which shards a change calls for, by its paths alone. A commit gets the same parts on every machine."""

import re
import shlex
import subprocess
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

from tests.harness.shards import SHARDS, Part

#: In minutes of one core, of which there are two. CI has 35 minutes, and ``make test`` takes 15.
CI_COST_MAX = 32
#: Files of slow tests that need no other server or namespace.
_PLAIN_TEST = re.compile(r"tests/(integration/\w+|console|health)/test_[^/]+\.py")


def _git(repository: Path, *arguments: str) -> list[str]:
    output = subprocess.check_output(["git", *arguments], cwd=repository, text=True, errors="surrogateescape")
    return [line for line in output.split("\0") if line]


def changed_paths(repository: Path, base: str) -> list[str]:
    """What differs from ``base`` in the working tree, new files too. A file that has moved counts in both places."""
    changed = _git(repository, "diff", "--name-only", "--no-renames", "-z", "--merge-base", base, "--")
    return changed + _git(repository, "ls-files", "-z", "--others", "--exclude-standard")


def default_base(repository: Path) -> str:
    """A new branch has no upstream until its first push."""
    for name in ("@{upstream}", "origin/HEAD", "main"):
        if subprocess.run(["git", "rev-parse", "--verify", name], cwd=repository, capture_output=True).returncode == 0:
            return name
    return "HEAD"


def called_for(paths: Sequence[str]) -> list[str]:
    """The shards, the most affected first. A path divides its weight among its shards."""
    weights: dict[str, float] = defaultdict(float)
    for path in paths:
        names = [name for name, shard in SHARDS.items() if shard.covers(path)]
        for name in names:
            weights[name] += 1 / len(names)
    return sorted((name for name in SHARDS if name in weights), key=lambda name: -weights[name])


def for_change(paths: Sequence[str], repository: Path) -> list[Part]:
    """The quick parts of the paths' shards, and the changed tests that those leave out."""
    tests = [path for path in sorted(set(paths)) if _PLAIN_TEST.fullmatch(path) and (repository / path).exists()]
    changed = [Part("changed-tests", shlex.join(["pytest", "-q", "-m", "not quick", *tests]), 2 * len(tests))]
    has_others = any("mark.quick" not in (repository / path).read_text() for path in tests)
    return [SHARDS[name].quick for name in called_for(paths)] + changed * has_others


def for_ci(paths: Sequence[str]) -> list[Part]:
    """The parts of the paths' shards that fit: one quick part of each kind, the other quick parts, and then the rest."""
    shards, chosen = [SHARDS[name] for name in called_for(paths)], []
    of_each_kind = {shard.kind: shard.quick for shard in reversed(shards) if shard.kind}.values()
    for part in (*of_each_kind, *(shard.quick for shard in shards), *(part for shard in shards for part in shard.parts)):
        if part not in chosen and sum(other.cost for other in chosen) + part.cost <= CI_COST_MAX:
            chosen.append(part)
    return chosen
