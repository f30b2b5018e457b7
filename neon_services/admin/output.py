"""Formats a command's result as text for a terminal, or as JSON."""

import json
from dataclasses import dataclass, field
from typing import Any

EXIT_PROBLEMS = 3


@dataclass
class Result:
    """A table, a closing sentence, and what is wrong."""

    rows: list[dict[str, Any]] = field(default_factory=list)
    message: str = ""
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  #: facts that are no problems

    def as_json(self) -> str:
        return json.dumps({name: value for name, value in vars(self).items() if value or name != "notes"}, indent=2)

    def as_text(self) -> str:
        lines = [*self.notes, *(f"problem: {text}" for text in self.problems)]
        parts = [_table(self.rows), "\n".join(map(printable, lines)), printable(self.message)]
        return "\n\n".join(filter(None, parts))


def printable(text: str) -> str:
    """Escape control characters.

    Users name projects and branches, and such characters must not reach the operator's terminal.
    """
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def listed(values: Any) -> str:
    return ",".join(map(str, values))


def _cell(value: Any) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    return printable(listed(value) if isinstance(value, list) else "" if value is None else str(value)) or "-"


def _table(rows: list[dict[str, Any]]) -> str:
    if not rows:
        return ""
    lines = [[name.upper() for name in rows[0]], *([_cell(value) for value in row.values()] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join("  ".join(map(str.ljust, line, widths)).rstrip() for line in lines)
