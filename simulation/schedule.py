"""One schedule of asynchronous services on simulated time: what all such worlds have in common."""

import random
from collections.abc import Callable

from simulation.checker import InvariantViolation
from simulation.loop import Clock


class Schedule:
    """Randomness, time, a trace, and the first violation, which ends the schedule whoever catches the error."""

    def __init__(self, seed: int, log: Callable[[str], None] | None) -> None:
        self.seed = seed
        self.log = log
        self.random = random.Random(seed)
        self.clock = Clock()
        self.violation: InvariantViolation | None = None
        self.healed = False  #: nothing breaks any more

    def trace(self, text: str, *values: object) -> None:
        """A line for the reader of a replayed seed."""
        if self.log is not None:
            self.log(f"{self.clock.now:9.3f} s  {text % values}")

    def fail(self, invariant: str, text: str, *values: object) -> None:
        """An invariant is violated: the schedule ends after this step, whoever catches the error."""
        violation = InvariantViolation(invariant, f"seed {self.seed} at {self.clock.now:.3f} s: {text % values}")
        self.violation = self.violation or violation
        raise violation

    def unforeseen(self, error: BaseException, where: str) -> None:
        """Record an error that no code expects as a violation."""
        if isinstance(error, InvariantViolation):
            return
        self.trace("%s: %r", where, error)
        self.violation = self.violation or InvariantViolation(
            "nothing unforeseen happens", f"seed {self.seed} at {self.clock.now:.3f} s: {where}: {error!r}"
        )

    def let_pass(self, seconds: float) -> None:
        """Let things happen for a while."""
        self.clock.run(self.clock.now + seconds, lambda: self.violation is not None)
        if self.violation is not None:
            raise self.violation

    def until(self, seconds: float, done: Callable[[], bool], what: str) -> None:
        """Let things happen until something is done; it must be, within that time."""
        reached = self.clock.run(self.clock.now + seconds, lambda: self.violation is not None or done())
        if self.violation is not None:
            raise self.violation
        if not reached:
            self.fail("work goes on", "not within %d s: %s", seconds, what)
