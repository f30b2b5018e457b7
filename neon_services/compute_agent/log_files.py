"""An endpoint's log: the files ID.log and ID.log.old, beside its directory, where a sandboxed compute cannot reach them.

A compute has only a pipe, so it decides what the files contain, but not their size. Each file begins with a line that has the
time. A cursor names its file by that line, and so stays valid across a rotation.
"""

import logging
import os
import re
import stat
import zlib
from datetime import UTC, datetime
from pathlib import Path

from neon_services.ground.http import ApiError
from neon_services.protocols.usage import LOG_CURSOR, LogPage

log = logging.getLogger(__name__)

FILE_BYTES = 2 << 20
LINE_BYTES = 8 << 10
PAGE_BYTES = 1 << 20
START = "--- the endpoint starts"
_CHUNK_BYTES = 1 << 16


def _open(path: Path, flags: int) -> int:
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(f"{path} is not a regular file")
    return descriptor


def _append(path: Path, content: bytes, flags: int = 0) -> None:
    with open(_open(path, os.O_WRONLY | os.O_APPEND | flags), "ab") as file:
        file.write(content)


def mark(path: Path, text: str = START) -> None:
    """Add a line with the time, and create the file if necessary. Raises OSError."""
    _append(path, f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ} {text}\n".encode(), os.O_CREAT)


def write(path: Path, content: bytes) -> None:
    """Append to the log, and rotate it when it is full. The log of a deleted endpoint is not created again. Raises OSError."""
    if path.stat().st_size + len(content) > FILE_BYTES:
        end = content.find(b"\n") + 1
        _append(path, content[:end])
        staged, content = Path(f"{path}.new"), content[end:]
        mark(staged, "--- the log continues")
        path.replace(f"{path}.old")
        staged.replace(path)
    _append(path, content)


def relay(source: int, path: Path, journal: int | None) -> None:
    """Copy a pipe to the log and the journal until it ends. A failure of either must not block the compute."""
    is_failing = False
    while content := os.read(source, _CHUNK_BYTES):
        try:
            write(path, content)
            is_failing = False
        except OSError as error:
            if not is_failing:
                log.warning("dropping lines of %s: %s", path, error)
            is_failing = True
        try:
            while journal is not None and content:
                content = content[os.write(journal, content) :]
        except OSError as error:
            log.warning("the journal gets no more lines of %s: %s", path, error)
            journal = None


def _read(path: Path) -> tuple[str, int, bytes]:
    """Return the file's name in cursors, an offset, and the content from there.

    Earlier releases wrote files of any size.
    """
    try:
        with open(_open(path, os.O_RDONLY), "rb") as file:
            name, most = f"{zlib.crc32(file.readline(128)):08x}", FILE_BYTES + _CHUNK_BYTES
            return name, file.seek(max(0, os.fstat(file.fileno()).st_size - most)), file.read(most)
    except FileNotFoundError:
        return "", 0, b""
    except OSError as error:
        raise ApiError(422, f"cannot read the log ({error}): remove that file on the compute host") from error


def read_page(path: Path, limit: int, cursor: str = "") -> LogPage:
    """Return the newest lines before the cursor; none if they were rotated away. Raises ApiError."""
    if cursor and not re.match(LOG_CURSOR, cursor):
        raise ApiError(400, f"{cursor!r} is not a cursor: use that of the previous page")
    wanted, _, position = cursor.partition("-")
    files = {name: (offset, content) for name, offset, content in map(_read, (path, Path(f"{path}.old")))}
    lines, size = list[str](), 0
    for name, (offset, content) in files.items():
        if wanted not in ("", name):
            continue
        end, wanted = min(len(content), int(position) - offset) if wanted else len(content), ""
        while end > 0:
            if len(lines) >= limit or size >= PAGE_BYTES:
                return LogPage(lines[::-1], f"{name}-{offset + end}")
            start = content.rfind(b"\n", 0, end - 1) + 1
            line = content[start:end].removesuffix(b"\n")
            lines.append(line[:LINE_BYTES].decode(errors="replace") + (" [truncated]" if len(line) > LINE_BYTES else ""))
            end, size = start, size + min(len(line), LINE_BYTES)
    return LogPage(lines[::-1])
