"""What a mirror stores, as JSON in zstd frames with a checksum.

A *restore point* names one *manifest* for each project, and a manifest names one *base* for each timeline. All but the points
are *blobs*: ranges of objects that are written once. A manifest has its project's part of the control plane's state, so each
project is consistent in itself, and one that cannot be copied does not hold the others back.

In version 1 each blob is a whole object. Since version 2 a manifest shares its object with the pieces of WAL that it adds.
"""

from typing import Any, TypeVar

import msgspec
import zstandard

from neon_services.ground.errors import CorruptionError

T = TypeVar("T")

VERSION = 2


class Blob(msgspec.Struct, frozen=True, array_like=True):
    key: str
    size: int
    digest: str
    offset: int = 0


class Base(msgspec.Struct):
    """A timeline's index with its layers, and the WAL from before them."""

    pages: dict[str, Blob]  #: by the pageservers' key
    segments: dict[str, Blob]  #: by name
    lsn: int
    generation: int
    ancestor: str
    ancestor_lsn: int


class TimelineManifest(msgspec.Struct):
    base: Blob
    wal: dict[str, Blob]  #: continues the base without a gap
    end_lsn: int


class Manifest(msgspec.Struct):
    source: str
    document: dict[str, Any]
    timelines: dict[str, TimelineManifest]


class Records(msgspec.Struct):
    """The files and the audit log that the cluster keeps beside its state."""

    source: str
    files: dict[str, Blob]  #: by key
    audit: dict[str, Blob]  #: by day, each a dict of keys and texts


class Point(msgspec.Struct):
    version: int
    number: int
    at: float  #: when it was made, in seconds since 1970
    source: str  #: a digest of where the cluster's bucket is
    log_number: int
    state: Blob  #: the control plane's, without the projects
    notes: Blob  #: how far each timeline is known to be committed
    records: Blob
    projects: dict[str, Blob]
    #: Projects whose copy has lagged for long, with the time since when.
    lagging: dict[str, float]
    #: By directory of blobs: those from this point number on may be in later points although they are not in this one.
    unsettled: dict[str, int]


def encode(value: object) -> bytes:
    return zstandard.ZstdCompressor(write_checksum=True).compress(msgspec.json.encode(value))


def decode(key: str, content: bytes, kind: type[T]) -> T:
    """Decompress and parse an object of the mirror. Raises CorruptionError."""
    try:
        return msgspec.json.decode(zstandard.ZstdDecompressor().decompress(content), type=kind)
    except (zstandard.ZstdError, msgspec.DecodeError) as error:
        raise CorruptionError(f"the mirror's object {key} is corrupt, or of a newer release: {error}") from error
