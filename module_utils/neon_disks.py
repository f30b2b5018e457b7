"""A service whose data are on a disk of their own does not start without that disk.

Invariant: the unit itself remembers the disk, so neither a reboot nor Ansible takes the empty directory below for lost data.
"""

import os
import re
import stat
from pathlib import Path

_REMEMBERED = re.compile(r"^AssertPathIsMountPoint=(.+)$", re.MULTILINE)
_MOUNTS = Path("/proc/self/mountinfo")


def _is_mounted(path: str | Path) -> bool:
    """Return whether systemd takes the path for a mount point. ``os.path.ismount`` also takes a Btrfs subvolume for one."""
    listed = (line.split(b" ")[4] for line in _MOUNTS.read_bytes().splitlines())
    points = {re.sub(rb"\\([0-7]{3})", lambda escape: bytes([int(escape[1], 8)]), point) for point in listed}
    return os.fsencode(os.path.realpath(path)) in points | {b"/"}  # in a chroot, the root is not listed


def absent(unit: str | None) -> list[str]:
    """Return the mount points that a unit asks for and that have nothing mounted."""
    return [path for path in _REMEMBERED.findall(unit or "") if not _is_mounted(path)]


def repair(name: str) -> str:
    """Return the instructions for a unit whose disk is absent."""
    return (
        "mount it, and add it to /etc/fstab. If its data are permanently lost, or were moved on purpose, delete "
        f"the line AssertPathIsMountPoint of /etc/systemd/system/{name}"
    )


def lines(data: str) -> str:
    """Return the lines of the section [Unit] that require this directory and the disk that it is on now."""
    disk = next(path for path in (Path(data), *Path(data).parents) if _is_mounted(path))
    return f"RequiresMountsFor={data}\n" + ("" if disk == Path("/") else f"AssertPathIsMountPoint={disk}\n")


def _is_encrypted(device: Path) -> bool:
    """Return whether a block device of sysfs is of dm-crypt, or lies wholly on such devices."""
    uuid = device / "dm/uuid"
    if uuid.exists() and re.match("CRYPT-(?!INTEGRITY|VERITY|SUBDEV)", uuid.read_text()):
        return True
    below = [device.resolve().parent] if (device / "partition").exists() else list(device.glob("slaves/*"))
    return bool(below) and all(map(_is_encrypted, below))


def unencrypted(directories: list[str], swaps: Path = Path("/proc/swaps"), devices: Path = Path("/sys/dev/block")) -> list[str]:
    """Return those directories and swap areas that are not known to be on dm-crypt."""
    areas = [line.split()[0] for line in swaps.read_text().splitlines()[1:]] if swaps.exists() else []
    found = []
    for name in (*directories, *(area for area in areas if not area.startswith("/dev/zram"))):
        status = next(path for path in (Path(name), *Path(name).parents) if path.exists()).stat()
        number = status.st_rdev if stat.S_ISBLK(status.st_mode) else status.st_dev
        if not _is_encrypted(devices / f"{os.major(number)}:{os.minor(number)}"):
            found.append(name)
    return found
