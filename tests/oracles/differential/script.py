"""A script: the cluster that it starts from, and its steps, as text with one step a line.

Invariant: every subsequence of a script is a script. A statement that fails must fail alike on both sides, and a step that
names a missing branch or mark does nothing. That is what lets the shrinker remove any step.
"""

import re
from dataclasses import asdict, dataclass

#: The arguments of each action. docs/internals/differential.md says what the actions do.
_ARGUMENTS = {
    "sql": r"(\w+) (\w+) (.+)",
    "database": r"(\w+) (.+)",
    "freeze": r"",
    "subscription": r"(create|enable|disable|drop)",
    "publish": r"(\d+)",
    "readers": r"",
    "replica": r"(suspend|hold|conflict lock|conflict rows)",
    "copy": r"",
    "follow": r"",
    "configure": r"(\w+) (\w+)",
    "suspend": r"(warm|cold)",
    "kill": r"(compute|backend) (warm|cold)",
    "kill_pageserver": r"",
    "mark": r"(\w+) (lsn|time)",
    "branch": r"(\w+) (\w+)",
    "restore": r"(\w+) (\w+)",
    "rehearse": r"(\d+) (\w+)",
    "upgrade": r"(\d+) (\w+)",
    "switch": r"(\w+)",
    "delete": r"(\w+)",
}
ACTIONS = frozenset(_ARGUMENTS)
UPGRADES = frozenset({"rehearse", "upgrade"})
_START = re.compile(r"start xid=(\d+) multixact=(\d+) offset=(\d+) oid=(\d+)")


@dataclass(frozen=True, slots=True)
class Start:
    """The next values of the counters in a cluster that is imported."""

    xid: int
    multixact: int
    offset: int
    oid: int

    def __str__(self) -> str:
        return " ".join(["start", *(f"{name}={value}" for name, value in asdict(self).items())])


@dataclass(frozen=True, slots=True)
class Step:
    """One line of a script."""

    action: str
    arguments: tuple[str, ...]

    @classmethod
    def parse(cls, line: str) -> "Step":
        """Raises ValueError for a line that is no step."""
        action, _, rest = line.partition(" ")
        found = re.fullmatch(_ARGUMENTS[action], rest) if action in _ARGUMENTS else None
        if found is None:
            raise ValueError(f"not a step: {line!r}")
        return cls(action, found.groups())

    def __str__(self) -> str:
        return " ".join([self.action, *self.arguments])


@dataclass(frozen=True, slots=True)
class Script:
    """Without ``start``, the endpoint is that of a new project and the stock server is fresh from initdb."""

    start: Start | None
    steps: tuple[Step, ...]

    @classmethod
    def parse(cls, text: str) -> "Script":
        """Empty lines and those that begin with # are skipped. Raises ValueError."""
        lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("#")]
        found = _START.fullmatch(lines[0]) if lines else None
        start = Start(*map(int, found.groups())) if found else None
        return cls(start, tuple(Step.parse(line) for line in lines[1 if found else 0 :]))

    def __str__(self) -> str:
        return "".join(f"{line}\n" for line in (self.start, *self.steps) if line is not None)
