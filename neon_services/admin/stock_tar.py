"""Rewrites the stream of a fullbackup into a tar archive of a data directory that is configured for stock Postgres."""

import contextlib
import io
import os
import tarfile
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import IO

from neon_services.admin.data_directory import ALTER_SYSTEM_FILE, ALTER_SYSTEM_SET_ASIDE, carried_settings, configuration
from neon_services.ground.errors import ConfigError, ProtocolViolation
from neon_services.protocols.aux_files import ORIGINS_FILE
from neon_services.protocols.follow import SUPERUSER_FILE
from neon_services.wal.control_data import ControlFile

CONTROL_FILE = "global/pg_control"
END = bytes(2 * tarfile.BLOCKSIZE)
_REPLACED = ("postgresql.conf", "pg_hba.conf", "pg_ident.conf", "neon.signal", "zenith.signal", "restart.lsn")
_REMEMBERED = (CONTROL_FILE, ALTER_SYSTEM_FILE, ORIGINS_FILE, SUPERUSER_FILE, "PG_VERSION")
_CHUNK_BYTES = 1 << 20


def member(name: str, content: bytes) -> bytes:
    """Encode one file as a member of a tar archive."""
    header = tarfile.TarInfo(name)
    header.size, header.mode, header.mtime = len(content), 0o600, int(time.time())
    return header.tobuf(tarfile.GNU_FORMAT) + content + bytes(-len(content) % tarfile.BLOCKSIZE)


class StockTar:
    """An archive consists of ``data``, ``configuration``, the control file and ``END``, in this order."""

    def __init__(self, settings: Mapping[str, str]) -> None:
        """Set up the rewrite with the ``settings`` of the branch's endpoint."""
        self._settings = settings
        self._files: dict[str, bytes] = {}

    @property
    def control(self) -> bytes:
        """Return the control file of the fullbackup, once ``data`` has ended."""
        return self._files[CONTROL_FILE]

    def data(self, fullbackup: IO[bytes] | io.RawIOBase, *, with_wal: bool) -> Iterator[bytes]:
        """Yield the rewritten members of the fullbackup. Raises ProtocolViolation."""
        try:
            with tarfile.open(fileobj=fullbackup, mode="r|", bufsize=1 << 16) as archive:
                for header in archive:
                    yield from self._rewritten(header, archive.extractfile(header) or io.BytesIO(), with_wal=with_wal)
        except tarfile.TarError as error:
            raise ProtocolViolation(f"the pageserver's fullbackup is not a complete tar archive: {error}") from error
        if CONTROL_FILE not in self._files:
            raise ProtocolViolation(f"the pageserver's fullbackup ends before {CONTROL_FILE}")

    def _rewritten(self, header: tarfile.TarInfo, content: IO[bytes], *, with_wal: bool) -> Iterator[bytes]:
        name = header.name
        if name in _REMEMBERED:
            self._files[name] = content.read()
            content = io.BytesIO(self._files[name])
        is_segment = header.isfile() and name.startswith("pg_wal/")
        is_slot = name.startswith("pg_replslot/") and name != "pg_replslot/"  # the archive lacks the WAL that slots need
        if name in (CONTROL_FILE, *_REPLACED) or is_slot or (is_segment and not with_wal):
            return
        if name == ALTER_SYSTEM_FILE:
            header.name = ALTER_SYSTEM_SET_ASIDE
        yield header.tobuf(tarfile.GNU_FORMAT)
        while chunk := content.read(_CHUNK_BYTES):
            yield chunk
        yield bytes(-header.size % tarfile.BLOCKSIZE)

    def configuration(self, control: ControlFile) -> Iterator[bytes]:
        """Yield the configuration files, with the limits that this control file has."""
        found = self._files
        origins_bytes, stand_in = len(found.get(ORIGINS_FILE, b"")), found.get(SUPERUSER_FILE, b"")
        carried = carried_settings(self._settings, found.get(ALTER_SYSTEM_FILE, b""))
        for name, text in configuration(control, int(found["PG_VERSION"]), origins_bytes, "postgres", stand_in).items():
            yield member(name, text.encode() + (carried if name == "postgresql.conf" else b""))


@contextlib.contextmanager
def rewriting(target: IO[bytes], settings: Mapping[str, str]) -> Iterator[IO[bytes]]:
    """Yield a stream that rewrites a fullbackup into ``target``.

    The archive gets its control file only if the block succeeds. Raises NeonError, OSError.
    """
    if target.isatty():
        raise ConfigError("export writes a tar archive to its standard output: redirect that to a file")
    tar, (reading, writing) = StockTar(settings), os.pipe()

    def rewrite() -> None:
        with open(reading, "rb") as fullbackup:
            target.writelines(tar.data(fullbackup, with_wal=True))
            fullbackup.read()

    with ThreadPoolExecutor(1) as thread:
        rewritten = thread.submit(rewrite)
        try:
            with open(writing, "wb") as pipe:
                yield pipe
        except BrokenPipeError:
            rewritten.result()  # its error names the cause
            raise
        rewritten.result()
    target.writelines([*tar.configuration(ControlFile.parse(tar.control)), member(CONTROL_FILE, tar.control), END])
    target.flush()
