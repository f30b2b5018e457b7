"""The releases of this project that are installed on a host, and whether anything still uses them."""

import re
from collections.abc import Iterator
from pathlib import Path

#: The services of this release work beside those of that release and of all later ones.
OLDEST_PEER = (0, 6, 0)
_USES = ("cmdline", "environ", "maps")


def is_used(path: Path, root: Path = Path("/")) -> bool:
    """Return whether a process runs with the files below the path, or a unit would start one that does."""
    name, units = f"{path}/".encode(), root.glob("etc/systemd/system/*.service")
    for file in (*units, *(file for place in _USES for file in root.glob(f"proc/[0-9]*/{place}"))):
        try:
            if name in file.read_bytes():
                return True
        except (FileNotFoundError, ProcessLookupError, PermissionError):  # it has ended, or root may not see its container
            continue
    return False


def too_old(root: Path = Path("/")) -> Iterator[tuple[str, str]]:
    """Yield a fault and its fix for each release in use that cannot be upgraded directly.

    An endpoint keeps its release until its next start, so the units alone do not tell.
    """
    for source in sorted(root.glob("opt/neon/release-*/lib/python3*/site-packages/neon_services/__init__.py")):
        found, release = re.search(r'__version__ = "(\d+)\.(\d+)\.(\d+)', source.read_text()), source.parents[4]
        if found and tuple(map(int, found.groups())) < OLDEST_PEER and is_used(release, root):
            yield (
                f"it still runs release {'.'.join(found.groups())} ({release}), which cannot be upgraded directly",
                "deploy release 0.7.0 (commit 1289e0e4) first, restart the endpoints and proxies, and then run this release "
                "(docs/operate/upgrade.md)",
            )
