"""The latest result of each part, in results.txt. The file is committed, so another machine can go on with the same results.

Invariant: the file has one line for each part, and is replaced as a whole. The time of a part is that of its latest run that
passed, because a failure may come at any moment.
"""

import functools
import math
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

PATH = Path(__file__).with_name("results.txt")
PASSED, FAILED, NONE = "passed", "failed", "-"
_ESTIMATE_S = 600  # for a new part
_HEAD = """\
# The latest result of each part. `make release-gate` and `make rotation` rewrite this file: see docs/internals/releases.md.
# The columns are the part, its result, the commit, the end in UTC, and the seconds beside another part. A ~ marks an estimate.
"""


@dataclass(frozen=True)
class Result:
    outcome: str = NONE
    commit: str = NONE
    ended: str = NONE  #: in ISO 8601, so that the texts sort by time, after NONE
    seconds: int = _ESTIMATE_S
    is_measured: bool = False

    @property
    def minutes(self) -> int:
        return max(1, math.ceil(self.seconds / 60))


def read(path: Path) -> dict[str, Result]:
    """Return the results by part. Ends the process at a line that is not a result, such as the mark of a merge conflict."""
    if not path.exists():
        raise SystemExit(f"error: {path} is missing: restore it with git checkout")
    found = {}
    for number, line in enumerate(path.read_text(errors="replace").splitlines(), 1):
        match line.split():
            case [] | ["#", *_]:
                continue
            case [name, outcome, commit, ended, seconds] if (
                outcome in (PASSED, FAILED, NONE) and seconds.removeprefix("~").isdecimal() and name not in found
            ):
                found[name] = Result(outcome, commit, ended, int(seconds.removeprefix("~")), not seconds.startswith("~"))
            case _:
                raise SystemExit(
                    f"error: {path}, line {number}, is not a result, or repeats a part: keep the newest line of each"
                )
    return found


def line(name: str, result: Result) -> str:
    seconds = f"{'' if result.is_measured else '~'}{result.seconds}"
    return f"{name:30} {result.outcome:6} {result.commit:12} {result.ended:19} {seconds:>5}"


def write(path: Path, results: Mapping[str, Result]) -> None:
    staged = path.with_suffix(".new")
    staged.write_text(_HEAD + "".join(f"{line(name, results[name])}\n" for name in sorted(results)))
    staged.replace(path)


@functools.cache
def _recorded() -> dict[str, Result]:
    return read(PATH)


def minutes(name: str) -> int:
    """Return how long a part of this repository takes."""
    return _recorded().get(name, Result()).minutes
