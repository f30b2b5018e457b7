"""What a target has of one branch, as ``backup.json`` records it, and which of that has expired.

A *chain* is one unbroken history of WAL with its base backups. Invariants: the catalog names only what is stored. A chain's WAL
has no gap from its first base's ``wal_from_lsn`` to ``end_lsn``, and ``end_lsn`` is at or after every base.
"""

import itertools
import re
import time
from collections.abc import Mapping
from typing import Annotated

import msgspec

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, segment_file_name, segment_number

CATALOG = "backup.json"
_FORMAT = 2  # the first had no pieces
_AGE_CHUNK_BYTES, _AGE_TAG_BYTES = 64 << 10, 16


def stamp(time_s: float) -> str:
    """Format a time for file names, so that they sort by it."""
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(time_s))


def format_time(time_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time_s))


class Base(msgspec.Struct, frozen=True):
    time_s: int  #: the base backup has no commit after this time
    lsn: Lsn
    wal_from_lsn: Lsn  #: the start of its last record, which Postgres reads again when recovery ends
    size_bytes: int = 0  #: the size of its databases
    stored_bytes: int = 1  #: the size of its file, which earlier releases did not record
    settings_sha256: str = ""  #: the digest of the endpoint's settings in the backup; empty if it has none


class Chain(msgspec.Struct, kw_only=True):
    name: Annotated[str, msgspec.Meta(pattern=r"^\w+\Z")]
    timeline_id: str
    pg_version: int
    system_identifier: int
    recipients: list[str]  #: the public keys for age; without any, the files are not encrypted
    timeline_start_lsn: Lsn
    end_lsn: Lsn
    #: The digest of the WAL from here to ``end_lsn`` shows whether the timeline still has this history.
    tail_lsn: Lsn
    tail_sha256: str = ""
    complete_s: float = 0  #: the chain has every commit before this time
    bases: list[Base] = []  #: oldest first
    closed: str = ""  #: why it does not go on
    pieces: list[int] = []  #: the offsets in the last segment at which its objects after the first begin

    @property
    def suffix(self) -> str:
        return ".age" if self.recipients else ""

    def base_key(self, base: Base) -> str:
        return f"{self.name}/base/{stamp(base.time_s)}_{base.lsn:016X}.tar.gz{self.suffix}"

    def segment_key(self, segment: int) -> str:
        return f"{self.name}/wal/{segment_file_name(segment)}{self.suffix}"

    def piece_key(self, segment: int, offset: int) -> str:
        return f"{self.name}/wal/{segment_file_name(segment)}.partial{f'.{offset}' if offset else ''}{self.suffix}"

    def piece_keys(self) -> list[str]:
        """Return the keys of the last segment's pieces."""
        offsets = [0, *self.pieces] if self.end_lsn % WAL_SEGMENT_SIZE else []
        return [self.piece_key(segment_number(self.end_lsn), offset) for offset in offsets]

    def wal_sizes(self, base: Base) -> dict[str, int]:
        """Return the files that a restore from this base may read, and the least size of each."""
        if self.end_lsn == self.timeline_start_lsn:
            return {}
        segments = range(segment_number(base.wal_from_lsn), segment_number(self.end_lsn))
        sizes = dict.fromkeys(map(self.segment_key, segments), WAL_SEGMENT_SIZE)
        bounds = itertools.pairwise([0, *self.pieces, self.end_lsn % WAL_SEGMENT_SIZE])
        sizes |= {key: end - start for key, (start, end) in zip(self.piece_keys(), bounds, strict=False)}
        tag_bytes = _AGE_TAG_BYTES if self.recipients else 0
        return {key: size + size // _AGE_CHUNK_BYTES * tag_bytes for key, size in sizes.items()}

    def needed_sizes(self) -> dict[str, int]:
        """Return the files of all the chain's base backups and their WAL, with the least size of each."""
        bases = {self.base_key(base): base.stored_bytes for base in self.bases}
        return bases | self.wal_sizes(self.bases[0]) if bases else {}


def missing(needed: Mapping[str, int], stored: Mapping[str, int]) -> list[str]:
    """Return the absent and the truncated files.

    A run may have completed the last segment since the catalog was written.
    """

    def is_intact(key: str) -> bool:
        whole = re.sub(r"\.partial(\.\d+)?", "", key)
        return stored[whole] >= WAL_SEGMENT_SIZE if whole != key and whole in stored else stored.get(key, 0) >= needed[key]

    return sorted(itertools.filterfalse(is_intact, needed))


class Catalog(msgspec.Struct, kw_only=True):
    format: int = _FORMAT
    project: str = ""
    branch: str = ""
    chains: list[Chain] = []  #: oldest first; all but the last are closed

    @classmethod
    def parse(cls, content: bytes, where: str) -> "Catalog":
        """Parse ``backup.json``. Raises CorruptionError."""
        try:
            catalog = msgspec.json.decode(content, type=cls)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise CorruptionError(
                f"{where} is corrupt ({error}): delete it to begin again; the stored backups stay, and never expire"
            ) from None
        if not 1 <= catalog.format <= _FORMAT:
            raise CorruptionError(f"{where} has format {catalog.format}: use the release that wrote it")
        return catalog

    def upgrade(self) -> bool:
        """Raise the catalog to the current format, and return whether an earlier release had written it."""
        is_old, self.format = self.format < _FORMAT, _FORMAT
        return is_old

    def encode(self) -> bytes:
        return msgspec.json.format(msgspec.json.encode(self)) + b"\n"

    @property
    def open_chain(self) -> Chain | None:
        return self.chains[-1] if self.chains and not self.chains[-1].closed else None

    def bases(self) -> list[tuple[Chain, Base]]:
        """Return all base backups with their chains, oldest first."""
        return [(chain, base) for chain in self.chains for base in chain.bases]

    def base_for(self, time_s: float) -> tuple[Chain, Base] | None:
        """Return the newest base from which this time can be restored."""
        return next(((chain, base) for chain, base in reversed(self.bases()) if base.time_s <= time_s), None)

    def expire(self, cutoff_s: float) -> bool:
        """Drop the bases that no restore to the cutoff or later needs, and return whether there were any."""
        bases, oldest_needed = self.bases(), self.base_for(cutoff_s)
        expired = bases[: bases.index(oldest_needed)] if oldest_needed else []
        for chain, base in expired:
            chain.bases.remove(base)
        return bool(expired)
