"""Turns the stream of a fullbackup into a base backup that rolls forward.

The export's shutdown checkpoint lies at the LSN, where the archive has a real record. A base gets a checkpoint *before* the
LSN, and the control file of a crashed server. Postgres then replays pg_wal up to the LSN, and goes on in the archive, which
therefore holds real WAL only. At a timeline's start the export's checkpoint stays: the real record there is one as well.
"""

import io
import tarfile
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from isal import isal_zlib

from neon_services.admin.backup.catalog import Base
from neon_services.admin.data_directory import ALTER_SYSTEM_FILE, ALTER_SYSTEM_SET_ASIDE, configuration
from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.lsn import INVALID_LSN, WAL_SEGMENT_SIZE
from neon_services.protocols.aux_files import ORIGINS_FILE
from neon_services.protocols.follow import SUPERUSER_FILE
from neon_services.wal.control_data import ControlFile, DBState
from neon_services.wal.standby_start import make_recovery_start

_CONTROL_FILE = "global/pg_control"
_REPLACED = ("postgresql.conf", "pg_hba.conf", "pg_ident.conf", "neon.signal", "zenith.signal", "restart.lsn")
_CHUNK_BYTES = 1 << 20
_GZIP = 31  # zlib's wbits
_WAL_LEVEL_REPLICA = 1
#: The endpoint's setting may rise after the base, and recovery fails without room for the prepared transactions.
_PREPARED_TRANSACTIONS_MIN = 1000


class _Reader(io.RawIOBase):
    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._rest = chunks, memoryview(b"")

    def readinto(self, buffer: Any) -> int:
        rest = self._rest or memoryview(next(self._chunks, b""))
        count = min(len(buffer), len(rest))
        buffer[:count], self._rest = rest[:count], rest[count:]
        return count


def base_archive(fullbackup: Iterator[bytes], base: Base, major: int) -> Iterator[bytes]:
    """The .tar.gz, in chunks. Raises ProtocolViolation, and what ``fullbackup`` raises."""
    compressor = isal_zlib.compressobj(1, wbits=_GZIP)
    try:
        yield from filter(None, map(compressor.compress, _members(fullbackup, base, major)))
    except tarfile.TarError as error:
        raise ProtocolViolation(f"the pageserver's fullbackup is not a complete tar archive: {error}") from error
    yield compressor.flush()


def _members(fullbackup: Iterator[bytes], base: Base, major: int) -> Iterator[bytes]:
    at_start, control, origins_bytes, stand_in = base.wal_from_lsn == base.lsn, b"", 0, b""
    with tarfile.open(fileobj=_Reader(fullbackup), mode="r|", bufsize=1 << 16) as archive:
        for member in archive:
            content = archive.extractfile(member) or io.BytesIO()
            is_segment = member.isfile() and member.name.startswith("pg_wal/")
            if member.name == _CONTROL_FILE:
                control = content.read()
            elif member.name in _REPLACED or (is_segment and not at_start):
                continue
            elif member.name.startswith("pg_replslot/") and member.name != "pg_replslot/":
                continue  # the WAL that slots need is not in the backup
            else:
                if member.name == ALTER_SYSTEM_FILE:
                    member.name = ALTER_SYSTEM_SET_ASIDE
                elif member.name == ORIGINS_FILE:
                    origins_bytes = member.size
                elif member.name == SUPERUSER_FILE:
                    content = io.BytesIO(stand_in := content.read())
                yield member.tobuf(tarfile.GNU_FORMAT)
                while chunk := content.read(_CHUNK_BYTES):
                    yield chunk
                yield bytes(-member.size % tarfile.BLOCKSIZE)
    if not control:
        raise ProtocolViolation(f"the pageserver's fullbackup ends before {_CONTROL_FILE}")
    for name, data in _start_files(control, base, major, origins_bytes, stand_in):
        member = tarfile.TarInfo(name)
        member.size, member.mode, member.mtime = len(data), 0o600, base.time_s
        yield member.tobuf(tarfile.GNU_FORMAT) + data + bytes(-len(data) % tarfile.BLOCKSIZE)
    yield bytes(2 * tarfile.BLOCKSIZE)


def _start_files(exported: bytes, base: Base, major: int, origins_bytes: int, stand_in: bytes) -> Iterator[tuple[str, bytes]]:
    control = ControlFile.parse(exported)
    if base.wal_from_lsn < base.lsn:
        start = make_recovery_start(exported, base.lsn, major, base.wal_from_lsn)
        control = start.control
        for name, writes in start.segments.items():
            yield f"pg_wal/{name}", bytes(written(writes, WAL_SEGMENT_SIZE))
    roomy = replace(control, max_prepared_xacts=max(control.max_prepared_xacts, _PREPARED_TRANSACTIONS_MIN))
    for name, text in configuration(roomy, major, origins_bytes, "postgres", stand_in).items():
        yield name, text.encode()
    crashed = replace(
        control,
        state=DBState.IN_PRODUCTION,
        min_recovery_point=INVALID_LSN,
        min_recovery_point_tli=0,
        wal_level=max(control.wal_level, _WAL_LEVEL_REPLICA),  # an import has its source's until its first start
    )
    yield _CONTROL_FILE, crashed.to_bytes()


def written(writes: Iterable[tuple[int, bytes]], size: int) -> bytearray:
    """Zeros, with these contents at these offsets."""
    content = bytearray(size)
    for offset, part in writes:
        content[offset : offset + len(part)] = part
    return content
