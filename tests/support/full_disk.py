"""Small file systems that tests fill."""

import contextlib
import os
import shutil
import subprocess
from pathlib import Path


def mount(target: Path, *options: str) -> bool:
    """A file system in memory of limited size."""
    argv = ["mount", "-t", "tmpfs", "-o", ",".join(options), "tmpfs", str(target)]
    return subprocess.run(argv, capture_output=True, check=False).returncode == 0


def fill(path: Path) -> None:
    """A file that takes all the room there is."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    with contextlib.suppress(OSError):
        while True:
            os.write(descriptor, bytes(65536))
    os.close(descriptor)


def fill_nearly(path: Path, leaving: int) -> None:
    """Write a file that leaves so many bytes free. The file system is never full meanwhile."""
    with path.open("wb") as filler:
        os.posix_fallocate(filler.fileno(), 0, shutil.disk_usage(path.parent).free - leaving)
