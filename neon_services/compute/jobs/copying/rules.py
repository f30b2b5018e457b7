"""Finds the masking rule that applies to a column. It does no I/O.

Invariants: every stored column has a rule, and every rule without a wildcard has a column. Otherwise a misspelt name would
leave its column to a wildcard, unmasked.
"""

import base64
import hashlib
import itertools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from neon_services.compute.jobs.copying.clients import CopyRefused
from neon_services.protocols.branch_copy import ANY, Rule

_NAMES_SHOWN = 100

Path = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a table that is copied."""

    path: Path
    inherits: dict[Path, int]  #: the same column in the table's ancestors, each with its distance
    is_generated: bool = False
    is_stored: bool = True  #: False in a partitioned table
    #: For its own path and each ancestor's: a text that differs for another column of that name, or one with other parts.
    identities: dict[Path, str] = field(default_factory=dict)

    def digest(self, path: Path) -> str:
        return _digest((*path, self.identities[path]) if path in self.identities else path)

    def is_among(self, approved: set[str]) -> bool:
        """Return whether the column's digest is approved. Releases before 0.8.0 stored the digests of names alone."""
        return any(self.digest(path) in approved or _digest(path) in approved for path in (self.path, *self.inherits))


def _digest(path: Path) -> str:
    return base64.b64encode(hashlib.sha256("\0".join(path).encode()).digest()[:9]).decode()


def digests(columns: Iterable[Column]) -> str:
    """Return the columns' digests for the control log, in which their names would take ten times the space."""
    return " ".join(sorted({column.digest(column.path) for column in columns if not column.inherits.keys() - {column.path}}))


def assign_rules(rules: Sequence[Rule], columns: Sequence[Column], approved_columns: str | None = None) -> dict[Path, Rule]:
    """Return the masking rule of each column whose values are copied. Raises CopyRefused."""
    by_path = {rule.path: rule for rule in rules}
    unknown = {path for path in by_path if ANY not in path} - {column.path for column in columns}
    _refuse(unknown, "these masking rules name no column of a table", "correct or remove them")
    found = [(column, _find_rule(by_path, column)) for column in columns if column.is_stored]
    generated = (column.path for column, rule in found if column.is_generated and rule and not rule.keep)
    _refuse(generated, "these columns are generated", "mask the columns that they are computed from instead")
    uncovered = (
        max(column.inherits, key=column.inherits.__getitem__, default=column.path)
        for column, rule in found
        if rule is None and not column.is_generated
    )
    _refuse(uncovered, "these columns have no masking rule", 'give each a masking_function, a masking_value or "keep": true')
    if approved_columns is not None:
        approved = set(approved_columns.split())
        kept = (column for column, rule in found if rule and ANY in rule.path and not column.is_generated)
        newer = (column.path for column in kept if not column.is_among(approved))
        fix = "review them, then refresh the branch with masking_rules, or have an owner approve the rules again"
        _refuse(newer, "a wildcard does not cover these columns, which are newer than it is or have changed", fix)
    return {column.path: rule for column, rule in found if rule and not column.is_generated}


def _find_rule(rules: dict[Path, Rule], column: Column) -> Rule | None:
    distances = {column.path: 0} | column.inherits
    if exact := [rules[path] for path in distances if path in rules]:
        return min(exact, key=lambda rule: (distances[rule.path], rule.keep, rule.path))
    patterns = (pattern for path in distances for pattern in itertools.product(*((name, ANY) for name in path)))
    return next((rules[pattern] for pattern in patterns if pattern in rules), None)


def _refuse(paths: Iterable[Path], problem: str, fix: str) -> None:
    if names := sorted({".".join(path) for path in paths}):
        more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
        raise CopyRefused(f"{problem}: {', '.join(names[:_NAMES_SHOWN])}{more}: {fix}")
