"""A file system of a test's own, which can stop completing writes."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path


def _run(*argv: str | Path) -> None:
    subprocess.run(argv, check=True)


@contextlib.contextmanager
def loop_disk(directory: Path, size: str = "4G") -> Iterator[Path]:
    """An empty ext4 on a loop device, mounted there. Needs root."""
    image = directory.with_name(f"{directory.name}.img")
    directory.mkdir(exist_ok=True)
    _run("truncate", "-s", size, image)
    _run("mkfs.ext4", "-q", "-m0", "-Elazy_journal_init=1", image)
    _run("mount", "-o", "loop,noinit_itable", image, directory)
    try:
        (directory / "lost+found").rmdir()
        yield directory
    finally:
        _run("umount", "-l", directory)
        image.unlink()


@contextlib.contextmanager
def hung(*directories: Path) -> Iterator[None]:
    """Every write to these disks waits."""
    with contextlib.ExitStack() as thaws:
        for directory in directories:
            assert directory.is_mount() and directory.with_name(f"{directory.name}.img").exists(), "not a loop_disk"
            _run("fsfreeze", "--freeze", directory)
            thaws.callback(_run, "fsfreeze", "--unfreeze", directory)
        yield
