"""Turns the stream of a fullbackup into a base backup that rolls forward.

The export's shutdown checkpoint lies at the LSN, where the archive has a real record. A base gets a checkpoint *before* the
LSN, and the control file of a crashed server. Postgres then replays pg_wal up to the LSN, and goes on in the archive, which
therefore holds real WAL only. At a timeline's start the export's checkpoint stays: the real record there is one as well.
"""

import io
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from isal import isal_zlib

from neon_services.admin.backup.catalog import Base
from neon_services.admin.stock_tar import CONTROL_FILE, END, StockTar, member
from neon_services.ground.lsn import INVALID_LSN, WAL_SEGMENT_SIZE
from neon_services.wal.control_data import ControlFile, DBState
from neon_services.wal.standby_start import make_recovery_start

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


def base_archive(fullbackup: Iterator[bytes], base: Base, major: int, settings: Mapping[str, str]) -> Iterator[bytes]:
    """Yield the base backup's .tar.gz in chunks. Raises ProtocolViolation, and what ``fullbackup`` raises."""
    compressor = isal_zlib.compressobj(1, wbits=_GZIP)
    yield from filter(None, map(compressor.compress, _members(fullbackup, base, major, StockTar(settings))))
    yield compressor.flush()


def _members(fullbackup: Iterator[bytes], base: Base, major: int, tar: StockTar) -> Iterator[bytes]:
    yield from tar.data(_Reader(fullbackup), with_wal=base.wal_from_lsn == base.lsn)
    control = ControlFile.parse(tar.control)
    if base.wal_from_lsn < base.lsn:
        start = make_recovery_start(tar.control, base.lsn, major, base.wal_from_lsn)
        control = start.control
        for name, writes in start.segments.items():
            yield member(f"pg_wal/{name}", bytes(written(writes, WAL_SEGMENT_SIZE)))
    yield from tar.configuration(
        replace(control, max_prepared_xacts=max(control.max_prepared_xacts, _PREPARED_TRANSACTIONS_MIN))
    )
    crashed = replace(
        control,
        state=DBState.IN_PRODUCTION,
        min_recovery_point=INVALID_LSN,
        min_recovery_point_tli=0,
        wal_level=max(control.wal_level, _WAL_LEVEL_REPLICA),  # an import has its source's until its first start
    )
    yield member(CONTROL_FILE, crashed.to_bytes())
    yield END


def written(writes: Iterable[tuple[int, bytes]], size: int) -> bytearray:
    """Return a buffer of zeros with these contents at these offsets."""
    content = bytearray(size)
    for offset, part in writes:
        content[offset : offset + len(part)] = part
    return content
