"""Polling for differences: a node lists only the entries that have changed since its caller's cursor.

The caller passes the ``cursor`` of the last answer as the query parameter ``since``. An answer with ``is_partial`` adds to what
the caller has; any other replaces it. A node answers in full after a removal or a restart.
"""

import itertools
import secrets
from collections import deque
from collections.abc import Collection, Mapping
from typing import Any, Generic, TypedDict, TypeVar

K = TypeVar("K")
V = TypeVar("V")

CURSOR_PATTERN = r"\A[0-9a-z.]{0,64}\Z"
_KEPT = 64  # sets of changes
_GROWTH = 1000


class Position(TypedDict):
    cursor: str
    is_partial: bool


class Journal(Generic[K]):
    """A node's record of changed entries, which serves any number of callers."""

    def __init__(self, name: str = "") -> None:
        self._name, self._number = name or secrets.token_hex(8), 0
        self._entries: Mapping[K, object] = {}
        self._changes: deque[set[K]] = deque(maxlen=_KEPT)

    def since(self, cursor: str, entries: Mapping[K, object]) -> tuple[Collection[K], Position]:
        """Return the keys to list for a cursor, and the new position.

        The values are only compared, and must not be altered afterwards.
        """
        before, self._entries = self._entries, entries
        changed = {key for key, value in entries.items() if before.get(key, self) != value}
        if len(before) + sum(key not in before for key in changed) > len(entries):
            self._changes.clear()
            self._number += 1
        elif changed:
            self._changes.append(changed)
            self._number += 1
        cursors = [f"{self._name}.{self._number - behind}" for behind in range(len(self._changes) + 1)]
        if cursor not in cursors:
            return entries.keys(), {"cursor": cursors[0], "is_partial": False}
        missed = itertools.islice(reversed(self._changes), cursors.index(cursor))
        return set[K]().union(*missed), {"cursor": cursors[0], "is_partial": True}


class Copy(Generic[V]):
    """A caller's copy of one node's entries, for one request at a time."""

    def __init__(self) -> None:
        self.cursor = ""
        self.entries: dict[str, V] = {}  #: replaced, never altered; an unchanged entry stays the same object
        self._whole_count = 0

    def update(self, listed: Mapping[str, V], position: Mapping[str, Any]) -> list[V]:
        """Apply a response, and return the old and the new values of the changed entries."""
        before, is_partial = self.entries, position.get("is_partial")
        changed = {key: value for key, value in listed.items() if before.get(key) != value}
        self.entries = (before if is_partial else {key: before[key] for key in listed if key in before}) | changed
        removed = () if is_partial else before.keys() - listed.keys()
        self._whole_count = self._whole_count if is_partial else len(listed)
        # a node must not be able to fill the caller's memory a little at a time
        self.cursor = position.get("cursor", "") if len(self.entries) <= 2 * self._whole_count + _GROWTH else ""
        return [*changed.values(), *(before[key] for key in (*changed, *removed) if key in before)]
