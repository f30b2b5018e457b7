"""A timeline's WAL in object storage: keys, and reading segments that are no longer on the disk.

Layout: ``<tenant>/<timeline>/<segment name>`` is a full segment; it holds committed WAL only, so its bytes never change and
every safekeeper's copy is the same. ``<segment name>_..._sk<id>.partial`` belongs to the safekeeper with that id alone. It
holds the segment from its first byte, or, with ``_from<LSN>`` in its name, from that LSN on. Such a *piece* continues an object
of the same safekeeper and segment whose commit_lsn is that LSN: only committed bytes are taken from there, which never change.
With ``_skip<N>`` in its name, an object lacks the N pages after its first one: they are zeros before the timeline's start.

In a versioned bucket each replaced piece leaves a delete marker, which listings must scan. So periodic work reads objects by
name, or lists only after the last one that it knows.
"""

import asyncio
import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

from neon_services.ground import backoff
from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import XLOG_BLCKSZ, Lsn, format_lsn, parse_segment_file_name, segment_file_name
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage, RemoteStorageError, StoredObject
from neon_services.ground.storage.cipher import NotAuthentic

READ_CHUNK_BYTES = 1024 * 1024
READ_ATTEMPTS = 6
FIRST_BACKOFF_S, MAX_BACKOFF_S = 0.1, 5.0
_SEGMENT = re.compile(r"[0-9A-F]{24}")
_PARTIAL = re.compile(
    r"([0-9A-F]{24})_(\d+)_([0-9A-F]{16})_([0-9A-F]{16})(?:_from([0-9A-F]{16})|_skip(?P<pages>\d+))?_sk(?P<node>\d+)\.partial"
)


class WalNotHere(NeonError):
    """This safekeeper does not have the WAL at that position."""


def timeline_prefix(ttid: TenantTimelineId) -> str:
    """Return the key prefix of all objects of a timeline."""
    return f"{ttid.tenant_id}/{ttid.timeline_id}/"


@dataclass(frozen=True, slots=True, order=True)
class PartialObject:
    """A partial segment; the greatest is the longest of the newest leader. ``term`` is that of the log's end."""

    term: int
    flush_lsn: Lsn
    commit_lsn: Lsn
    name: str
    #: The object that this piece continues; None when it holds the segment from its first byte.
    before: "PartialObject | None" = field(default=None, compare=False)

    def pieces(self, segment_size: int) -> list[tuple[str, Lsn, Lsn]]:
        """The objects that make up the segment, in order, each with the range of LSNs that is taken from it."""
        found, end = [], self.flush_lsn
        part: PartialObject | None = self
        while part is not None:
            start = part.before.commit_lsn if part.before else Lsn(part.flush_lsn - 1 - (part.flush_lsn - 1) % segment_size)
            found.append((part.name, start, end))
            part, end = part.before, start
        return found[::-1]


def piece_start(name: str) -> Lsn | None:
    """Return the LSN at which a piece begins.

    Return None for an object that begins with a segment's first byte, and for other names.
    """
    found = _PARTIAL.fullmatch(name)
    return Lsn(int(found[5], 16)) if found and found[5] else None


def skipped_bytes(name: str) -> int:
    """Return how many bytes of zeros an object lacks after its first page."""
    found = _PARTIAL.fullmatch(name)
    return int(found["pages"] or 0) * XLOG_BLCKSZ if found else 0


def without_skipped(name: str, wal: bytes) -> bytes:
    """Return the content of the object with this name and WAL."""
    skipped = skipped_bytes(name)
    return wal[:XLOG_BLCKSZ] + wal[XLOG_BLCKSZ + skipped :] if skipped else wal


def with_skipped(name: str, content: bytes) -> bytes:
    """Return the WAL of the object with this name and content. Raises CorruptionError."""
    if not (skipped := skipped_bytes(name)):
        return content
    if len(content) <= XLOG_BLCKSZ:
        raise CorruptionError(f"object {name} has no WAL after the pages that it skips")
    return b"".join((content[:XLOG_BLCKSZ], bytes(skipped), content[XLOG_BLCKSZ:]))


def _promised_size(name: str, segment_size: int) -> int:
    if found := _PARTIAL.fullmatch(name):
        start = piece_start(name) or parse_segment_file_name(found[1], segment_size) * segment_size
        return int(found[3], 16) - start - skipped_bytes(name)
    return segment_size


def whole_names(objects: Iterable[StoredObject], segment_size: int) -> set[str]:
    """The names of the objects that have all the bytes that their names promise."""
    sizes = {stored.key.rpartition("/")[2]: stored.size for stored in objects}
    return {name for name, size in sizes.items() if size >= _promised_size(name, segment_size)}


@dataclass(frozen=True, slots=True)
class Offloaded:
    """A timeline's WAL in object storage: the numbers of the full segments, and the partial segments, best first."""

    segment_size: int
    segments: frozenset[int] = frozenset()
    partials: tuple[PartialObject, ...] = ()
    #: Pieces that cannot be used, because an object before them is missing.
    loose: tuple[PartialObject, ...] = ()

    @classmethod
    def of(cls, names: Iterable[str], segment_size: int) -> "Offloaded":
        """Build the listing from object names, ignoring names that are not those of WAL."""
        segments, partials, loose = set(), [], []
        usable: dict[tuple[str, str, Lsn], PartialObject] = {}  # by segment, safekeeper and commit_lsn
        for name in sorted(names, key=lambda name: piece_start(name) or 0):
            if (found := _PARTIAL.fullmatch(name)) is not None:
                part = PartialObject(int(found[2]), Lsn(int(found[3], 16)), Lsn(int(found[4], 16)), name)
                if (start := piece_start(name)) is not None:
                    part = replace(part, before=usable.get((found[1], found["node"], start)))
                    if part.before is None:
                        loose.append(part)
                        continue
                partials.append(part)
                key = (found[1], found["node"], part.commit_lsn)
                usable[key] = max(part, usable.get(key, part))
            elif _SEGMENT.fullmatch(name):
                segments.add(parse_segment_file_name(name, segment_size))
        return cls(segment_size, frozenset(segments), tuple(sorted(partials, reverse=True)), tuple(loose))

    @property
    def full_end(self) -> Lsn:
        """Return the LSN at which the last full segment ends."""
        return Lsn((max(self.segments, default=-1) + 1) * self.segment_size)

    @property
    def end_lsn(self) -> Lsn:
        """Return the LSN at which the offloaded WAL ends, or 0 if there is none."""
        return max([self.full_end, *(part.flush_lsn for part in self.partials)])


class RemoteWal:
    """The objects of one timeline."""

    def __init__(self, storage: RemoteStorage, ttid: TenantTimelineId) -> None:
        self.storage = storage
        self._prefix = timeline_prefix(ttid)

    def key(self, name: str) -> str:
        """The key of an object by its name in the timeline."""
        return self._prefix + name

    async def names(self) -> list[str]:
        """Return the names of all objects of the timeline. Raises RemoteStorageError."""
        return [key.removeprefix(self._prefix) for key in await self.storage.list_keys(self._prefix)]

    async def names_after(self, name: str) -> list[str]:
        """Return the names of the timeline's objects that sort after ``name``. Raises RemoteStorageError."""
        return [key.removeprefix(self._prefix) for key in await self.storage.list_keys_after(self._prefix, self.key(name))]

    async def has_whole(self, name: str, segment_size: int) -> bool:
        """Return whether the object exists in full, by reading its last byte. Raises RemoteStorageError."""
        size = _promised_size(name, segment_size)
        try:
            return bool(await self.storage.get(self.key(name), size - 1, size))
        except (ObjectNotFound, NotAuthentic):
            return False

    def segment_key(self, segment: int, segment_size: int) -> str:
        """The key of a full segment."""
        return self.key(segment_file_name(segment, segment_size))

    async def has_segment(self, segment: int, segment_size: int, ending: bytes) -> bool:
        """Whether the whole segment is there, with these last bytes. Raises CorruptionError for others, RemoteStorageError."""
        key = self.segment_key(segment, segment_size)
        try:
            found = await self.storage.get(key, segment_size - len(ending), segment_size)
        except (ObjectNotFound, NotAuthentic):
            return False
        if len(found) == len(ending) and found != ending:
            raise CorruptionError(f"object {key} holds other WAL than this safekeeper: the segment stays here")
        return len(found) == len(ending)

    async def read(self, key: str, start: int, end: int) -> bytes:
        """The bytes ``[start, end)`` of an object, which must be there.

        What breaks off in the middle goes on from the last byte that came. Raises ObjectNotFound, CorruptionError when the
        object is too short, RemoteStorageError when the store keeps failing; all name the object.
        """
        received = bytearray()
        failures = 0
        while len(received) < end - start:
            try:
                part = await self.storage.get(key, start + len(received), end)
            except RemoteStorageError:
                failures += 1
                if failures == READ_ATTEMPTS:
                    raise
                await asyncio.sleep(backoff.delay_s(failures, FIRST_BACKOFF_S, MAX_BACKOFF_S))
                continue
            if not part:
                raise CorruptionError(
                    f"object {key} ends at byte {start + len(received)}, {end} were expected: delete the object, and pull "
                    f"the timeline from a safekeeper that still has the segment"
                )
            received += part
            failures = 0
        return bytes(received)

    async def read_wal(self, name: str, count: int) -> bytes:
        """The first ``count`` bytes of the WAL that an object stands for. Raises as read()."""
        return with_skipped(name, await self.read(self.key(name), 0, count - skipped_bytes(name)))

    async def read_partial(self, part: PartialObject, segment_size: int) -> bytes:
        """A partial segment from its first byte on. Raises as read()."""
        return b"".join([await self.read_wal(name, end - start) for name, start, end in part.pieces(segment_size)])


class RemoteSegmentReader:
    """Reads full segments in chunks; the last chunk is kept for the next call."""

    def __init__(self, remote: RemoteWal, segment_size: int) -> None:
        self._remote = remote
        self._segment_size = segment_size
        self._chunk_lsn = 0
        self._chunk = b""

    async def read(self, lsn: int, count: int) -> bytes:
        """1 to ``count`` bytes. Raises WalNotHere when there is no such object, else as RemoteWal.read()."""
        if not self._chunk_lsn <= lsn < self._chunk_lsn + len(self._chunk):
            segment, offset = divmod(lsn, self._segment_size)
            key = self._remote.segment_key(segment, self._segment_size)
            start = offset - offset % READ_CHUNK_BYTES
            end = min(start + READ_CHUNK_BYTES, self._segment_size)
            try:
                self._chunk = await self._remote.read(key, start, end)
            except ObjectNotFound as error:
                raise WalNotHere(
                    f"the WAL at {format_lsn(lsn)} is neither on this safekeeper's disk nor in object storage: {error}"
                ) from error
            self._chunk_lsn = segment * self._segment_size + start
        begin = lsn - self._chunk_lsn
        return self._chunk[begin : begin + count]
