"""The entries of a list in ``neon_projects``. What has the wrong type is left out, and neon_projects.py reports it."""

from collections.abc import Mapping
from typing import Any

Entry = Mapping[str, Any]


def named(entries: Any) -> list[Entry]:
    return [entry for entry in entries if isinstance(entry, Mapping) and "name" in entry] if isinstance(entries, list) else []


def present(entries: Any) -> list[Entry]:
    return [entry for entry in named(entries) if entry.get("state") != "absent"]
