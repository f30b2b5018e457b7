"""Writes the SLRU segments of a basebackup to disk while the rest is still arriving.

They are most of an old database's basebackup, so keeping them in memory and writing them afterwards would delay its start.
The large files of unlogged tables go to disk too, because they need not fit the memory.
"""

import io
import os
import re
import shutil
import tarfile
from pathlib import Path

from neon_services.compute.progress import report_progress
from neon_services.ground.errors import ProtocolViolation

SLRU_SEGMENT = re.compile(r"(pg_xact|pg_commit_ts|pg_multixact/members|pg_multixact/offsets)/[0-9A-F]{1,15}")
RELATION_FILE = re.compile(r"(global|base/\d+)/\d+(_init|_fsm|_vm)?(\.\d+)?")
#: The spool's directory for large files. Each has the name of its member, with "-" for "/".
LARGE_FILES = "neon.large_files"
_SEGMENT_BYTES_MAX = 32 * 8192
_BLOCK = tarfile.BLOCKSIZE


class SlruSpool(io.BytesIO):
    """Takes a tar stream in any pieces. Its value is the same tar without the members that it has put into ``directory``."""

    def __init__(self, directory: Path) -> None:
        """Replace ``directory`` with an empty one. Raises OSError."""
        super().__init__()
        if directory.exists():
            shutil.rmtree(directory)
        directory.mkdir(mode=0o700)
        self._directory = directory
        self._pending = bytearray()  # begins with a header, unless _passing
        self._passing = 0  # bytes that are still to come of a member that stays in the tar, or of a large file
        self._large: Path | None = None

    def write(self, data: bytes) -> int:  # type: ignore[override]
        """Take the next bytes of the basebackup. Raises OSError, or ProtocolViolation for a stream that is not a tar file."""
        passed = min(self._passing, len(data))
        self._passing -= self._pass(memoryview(data)[:passed])
        self._pending += memoryview(data)[passed:]
        while len(self._pending) >= _BLOCK and (taken := self._take_member()):
            del self._pending[:taken]
        return len(data)

    def _pass(self, content: memoryview) -> int:
        if self._large is None:
            return super().write(content)
        with open(os.open(self._large, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "wb") as file:
            file.write(content)
        report_progress()
        return len(content)

    def _take_member(self) -> int:
        """Process the next tar member, and return how many of the pending bytes were consumed."""
        header = bytes(self._pending[:_BLOCK])
        try:
            member = tarfile.TarInfo.frombuf(header, "utf-8", "surrogateescape") if any(header) else tarfile.TarInfo()
        except tarfile.TarError as error:
            raise ProtocolViolation(f"the basebackup is not a tar file: {error}") from error
        size = _BLOCK + max(0, member.size + -member.size % _BLOCK)
        self._large = None
        with memoryview(self._pending) as pending:
            if member.isfile() and RELATION_FILE.fullmatch(member.name) and size == _BLOCK + member.size > _SEGMENT_BYTES_MAX:
                (self._directory / LARGE_FILES).mkdir(mode=0o700, exist_ok=True)
                self._large = self._directory / LARGE_FILES / member.name.replace("/", "-")
                self._passing = max(0, size - len(pending))
                return _BLOCK + self._pass(pending[_BLOCK:size])
            if not (member.isfile() and SLRU_SEGMENT.fullmatch(member.name) and 0 <= member.size <= _SEGMENT_BYTES_MAX):
                self._passing = max(0, size - len(pending))
                return super().write(pending[:size])
            if len(pending) < size:
                return 0
            path = self._directory / member.name
            if not path.parent.is_dir():
                for parent in (path.parent.parent, path.parent):
                    parent.mkdir(mode=0o700, exist_ok=True)
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
                file.write(pending[_BLOCK : _BLOCK + member.size])
        return size
