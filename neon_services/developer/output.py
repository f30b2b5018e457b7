"""Formats a command's result as text for a terminal, or as JSON."""

import json
import sys
from collections.abc import Callable, Container
from dataclasses import dataclass, field
from typing import Any

from .errors import ConfigError, NeonError

EXIT_PROBLEMS, EXIT_INCOMPLETE = 3, 4


@dataclass
class Result:
    """A table, a closing sentence, and what is wrong."""

    rows: list[dict[str, Any]] = field(default_factory=list)
    message: str = ""
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  #: facts that are no problems

    @property
    def status(self) -> int:
        return EXIT_PROBLEMS if self.problems else 0

    def as_json(self) -> str:
        return json.dumps({name: value for name, value in vars(self).items() if value or name != "notes"}, indent=2)

    def as_text(self) -> str:
        lines = [*self.notes, *(f"problem: {text}" for text in self.problems)]
        parts = [table(self.rows), "\n".join(map(printable, lines)), printable(self.message)]
        return "\n\n".join(filter(None, parts))


@dataclass
class Answer:
    """An object of the API, and its text, which is printable."""

    document: Any
    text: str
    status: int = 0

    def as_json(self) -> str:
        return json.dumps(self.document, indent=2)

    def as_text(self) -> str:
        return self.text


Outcome = Result | Answer | None


def finish(run: Callable[[], Outcome], *, as_json: bool) -> int:
    """Run a command, print its result or its error, and return the exit status."""
    try:
        result = run()
        if result and (text := result.as_json() if as_json else result.as_text()):
            print(text, flush=True)
    except (NeonError, OSError) as error:
        tell(f"error: {printable(str(error))}")
        return 2 if isinstance(error, ConfigError) else 1
    except KeyboardInterrupt:
        return 130
    return result.status if result else 0


def tell(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def printable(text: str) -> str:
    """Escape control characters.

    Users name projects and branches, and such characters must not reach a terminal.
    """
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def listed(values: Any) -> str:
    return ",".join(map(str, values))


def _cell(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return printable(listed(value) if isinstance(value, list) else "" if value is None else str(value)) or "-"


def table(rows: list[dict[str, Any]], right: Container[str] = ()) -> str:
    """Format rows, with the columns in ``right`` aligned to the right."""
    if not rows:
        return ""
    lines = [[name.upper() for name in rows[0]], *([_cell(value) for value in row.values()] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    forms = [f"{'>' if name in right else '<'}{width}" for name, width in zip(rows[0], widths, strict=True)]
    return "\n".join("  ".join(map(format, line, forms)).rstrip() for line in lines)
