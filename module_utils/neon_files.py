"""Files that are replaced whole and durably: who reads one sees the old text or the new one, and nobody else sees a secret."""

import os
import shutil
from pathlib import Path


def write(path: Path, text: str, *, owner: str = "root", group: str = "", mode: int = 0o644) -> None:
    """Replace a file with one that has this text, owner and mode from its first moment."""
    staged = path.with_name(f".{path.name}.new")
    staged.unlink(missing_ok=True)
    with open(os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(text)
        shutil.chown(staged, owner, group or owner)
        staged.chmod(mode)
    put_in_place(staged, path)


def put_in_place(staged: Path, path: Path) -> None:
    """Rename a finished file so that a power cut leaves the old file or the whole new one."""
    _sync(staged)
    staged.rename(path)
    _sync(path.parent)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
