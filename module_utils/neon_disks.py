"""A service whose data are on a disk of their own does not start without that disk.

Invariant: the unit itself remembers the disk, so neither a reboot nor Ansible takes the empty directory below for lost data.
"""

import os
import re
from pathlib import Path

_REMEMBERED = re.compile(r"^AssertPathIsMountPoint=(.+)$", re.MULTILINE)


def absent(unit: str | None) -> list[str]:
    """The mount points that a unit asks for and that have nothing mounted."""
    return [path for path in _REMEMBERED.findall(unit or "") if not os.path.ismount(path)]


def repair(name: str) -> str:
    """What to do about an absent disk of a unit."""
    return (
        "mount it, and add it to /etc/fstab. If its data are permanently lost, or were moved on purpose, delete "
        f"the line AssertPathIsMountPoint of /etc/systemd/system/{name}"
    )


def lines(data: str) -> str:
    """What the section [Unit] is to say for data in this directory, with the disk that it is on now."""
    disk = next(path for path in (Path(data), *Path(data).parents) if os.path.ismount(path))
    return f"RequiresMountsFor={data}\n" + ("" if disk == Path("/") else f"AssertPathIsMountPoint={disk}\n")
