"""Which Postgres majors an inventory asks for, and which a host was deployed with."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

SUPPORTED = ("15", "16", "17", "18", "19")
#: The newest major whose final release has passed the tests. init.yml proposes it.
NEWEST_RELEASED = 18
OF_RELEASE = {"bookworm": 15, "trixie": 17, "noble": 16}


def listed(value: Any) -> list[str]:
    """Return ``postgres_versions`` as a list. An INI inventory gives text, a tuple or one number."""
    entries = value if isinstance(value, list | tuple) else str(value).split(",")
    return sorted({str(entry).strip() for entry in entries})


def removed(wanted: Collection[int]) -> list[int]:
    """Return the other majors whose server and libraries this host has."""
    return [
        major
        for major in map(int, SUPPORTED)
        if major not in wanted
        and Path(f"/usr/lib/neon/pg{major}").is_symlink()
        and Path(f"/usr/lib/postgresql/{major}/bin/postgres").exists()
    ]
