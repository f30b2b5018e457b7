"""Make a failing script short. Pure: the caller says how a script fails."""

from collections.abc import Callable
from dataclasses import dataclass, replace

from tests.oracles.differential.script import ACTIONS, Script, Step


@dataclass(frozen=True, slots=True)
class Failure:
    """The comparison that failed, and how many steps had begun by then."""

    check: str
    steps: int
    detail: str = ""


class Shrinker:
    """Removes steps while the same comparison fails. ``script`` and ``failure`` are always the shortest found so far."""

    def __init__(self, script: Script, failure: Failure, run: Callable[[Script], Failure | None], attempts: int) -> None:
        self.script = replace(script, steps=script.steps[: failure.steps])
        self.failure = failure
        self._run = run
        self._attempts = attempts
        self._tried: set[Script] = set()

    def shrink(self) -> None:
        """Unless the attempts run out, no single step can be removed afterwards."""
        self._keep_short_suffix()
        # a run takes seconds, and restarts take most of them: whole kinds of steps go first
        for action in sorted(ACTIONS):
            self._try(tuple(step for step in self.script.steps if step.action != action))
        self._consider(replace(self.script, start=None))
        size = len(self.script.steps) // 2
        while size > 1:
            self._remove_chunks(size)
            size //= 2
        while self._remove_chunks(1):
            pass

    def _keep_short_suffix(self) -> None:
        """Many faults need only the last few steps, and short scripts are cheap to try."""
        size = 1
        while size < len(self.script.steps) and not self._try(self.script.steps[-size:]):
            size *= 3

    def _remove_chunks(self, size: int) -> bool:
        """Try without each run of ``size`` steps, from the end: later steps depend on earlier ones. Whether any went."""
        before = self.script
        end = len(before.steps)
        while end > 0:
            steps, first = self.script.steps, max(end - size, 0)
            self._try(steps[:first] + steps[end:])
            end = min(first, len(self.script.steps))
        return self.script != before

    def _try(self, steps: tuple[Step, ...]) -> bool:
        return self._consider(replace(self.script, steps=steps))

    def _consider(self, candidate: Script) -> bool:
        if candidate == self.script or candidate in self._tried or len(self._tried) >= self._attempts:
            return False
        self._tried.add(candidate)
        found = self._run(candidate)
        if found is None or found.check != self.failure.check:
            return False
        self.script, self.failure = replace(candidate, steps=candidate.steps[: found.steps]), found
        return True
