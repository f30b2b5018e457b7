"""Large statistics files are stored as gzip, under their own names.

Every clean stop writes them to the WAL and every start fetches them. With 10,000 tables that is 7 MB, nearly all zeros.
The pageserver unpacks them for all clients but those that send the startup parameter ``PACKED_STATISTICS``.
"""

import logging
from collections.abc import Iterator

from isal import isal_zlib as zlib

from neon_services.protocols.aux_files import STATISTICS

log = logging.getLogger(__name__)

PACKED_STATISTICS = "neon.packed_statistics"
STATISTICS_MAX_BYTES = 128 << 20  # of one file, unpacked
PACKED_MAX_BYTES = 16 << 20  # it is one record of the WAL
_PACK_FROM_BYTES = 256 << 10
_PIECE_BYTES = 64 << 10
_GZIP_MAGIC, _GZIP_WINDOW = b"\x1f\x8b\x08", 31
#: Each begins with a magic number of its own, so Postgres drops it with a log line if an earlier release leaves it packed.
_PACKABLE = frozenset(name for name in STATISTICS if name.endswith(".stat"))


def pack(path: str, content: bytes) -> bytes:
    """The content of an aux file as it is stored."""
    if path not in _PACKABLE or len(content) < _PACK_FROM_BYTES:
        return content
    return zlib.compress(content, 1, _GZIP_WINDOW)


def unpack(path: str, stored: bytes) -> Iterator[bytes]:
    """The content of an aux file, in pieces.

    A packed file that is corrupt or too large ends early, which Postgres reports before it starts with empty statistics.
    """
    if path not in _PACKABLE or not stored.startswith(_GZIP_MAGIC):
        yield stored
        return
    inflater = zlib.decompressobj(_GZIP_WINDOW)
    try:
        for _ in range(STATISTICS_MAX_BYTES // _PIECE_BYTES + 1):
            yield inflater.decompress(stored, _PIECE_BYTES)
            if inflater.eof:
                return
            stored = inflater.unconsumed_tail
        problem = f"it is truncated, or has more than {STATISTICS_MAX_BYTES >> 20} MiB"
    except zlib.error as error:  # type: ignore[misc]  # the stub does not say that it is one
        problem = str(error)
    log.warning("cannot unpack %s, so these statistics will be empty: %s", path, problem)
