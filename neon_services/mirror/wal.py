"""Copies a timeline's WAL.

Invariants: only objects that are WAL for their name's range are copied, and each only once, so a later corruption cannot reach
the copy. WAL that the source has lost stays until a base contains its effects.
"""

import asyncio

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, parse_segment_file_name, segment_file_name
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.mirror.formats import Blob
from neon_services.mirror.store import Store, directory_of, for_each
from neon_services.safekeeper.copies.restore import first_wal, major_of
from neon_services.safekeeper.log.remote_wal import Offloaded, RemoteWal, piece_start
from neon_services.wal import framing
from neon_services.wal.records import WalDecodeError
from neon_services.wal.scanner import WalScanner

_SIZE = WAL_SEGMENT_SIZE
_ATTEMPTS = 3  # safekeepers replace pieces at any time


def _segment_of(name: str) -> int:
    return parse_segment_file_name(name[:24], _SIZE)


def _check(key: str, content: bytes) -> None:
    """Raises CorruptionError."""
    name = key.rpartition("/")[2]
    listed, start = Offloaded.of([name], _SIZE), piece_start(name)
    begin = start or _segment_of(name) * _SIZE
    end = max([listed.end_lsn, *(part.flush_lsn for part in listed.loose)])
    try:
        if len(content) != end - begin:
            raise ValueError(f"it has {len(content)} bytes instead of {end - begin}")
        if start is None:
            major_of(framing.parse_page_header(content))
            start = first_wal(content, begin)
        scanner = WalScanner(start, segment_size=_SIZE)
        scanner.feed(memoryview(content)[start - begin :])
    except (ValueError, WalDecodeError, CorruptionError) as error:
        raise CorruptionError(f"object {key} is not WAL: {error}") from error


class WalCopy:
    """The methods raise RemoteStorageError."""

    def __init__(self, source: RemoteStorage, store: Store, ttid: TenantTimelineId, tail: dict[str, Blob]) -> None:
        self._source, self._store = RemoteWal(source, ttid), store
        self._directory = directory_of(str(ttid.tenant_id))
        self.tail = tail  #: by name, from the segment of the base on
        self.corrupt: dict[str, str] = {}  #: by name, the objects that the source still has and that are of no use

    async def copy_tail(self, base_lsn: int) -> None:
        for _ in range(_ATTEMPTS):
            listed = await self._list()
            wanted = [segment_file_name(number, _SIZE) for number in sorted(listed.segments) if number >= base_lsn // _SIZE]
            last = max(listed.full_end, Offloaded.of(self.tail, _SIZE).full_end, base_lsn) // _SIZE
            wanted += [part.name for part in reversed(listed.partials) if part.flush_lsn // _SIZE == last]
            all_were_there = await self._copy([name for name in wanted if name not in self.tail], self.tail)
            self._forget_pieces({*wanted})
            if all_were_there:
                return

    async def copy_history(self, base_lsn: int, copied: dict[str, Blob]) -> dict[str, Blob]:
        """The full segments before a base, which replication slots may need. New ones are added to ``copied``."""
        numbers = sorted(number for number in (await self._list()).segments if number < base_lsn // _SIZE)
        names = [segment_file_name(number, _SIZE) for number in numbers]
        copied |= {name: self.tail[name] for name in names if name in self.tail and name not in copied}
        await self._copy([name for name in names if name not in copied], copied)
        return {name: copied[name] for name in names if name in copied}

    def continuing(self, base_lsn: int) -> tuple[dict[str, Blob], int]:
        """What a recovery can use after a base, and where that ends."""
        segment, names = base_lsn // _SIZE, []
        while (name := segment_file_name(segment, _SIZE)) in self.tail:
            names.append(name)
            segment += 1
        partials = [part for part in Offloaded.of(self.tail, _SIZE).partials if part.flush_lsn // _SIZE == segment]
        end = max(base_lsn, partials[0].flush_lsn if partials else segment * _SIZE)
        return {name: self.tail[name] for name in (*names, *(part.name for part in partials))}, end

    def forget_before(self, base_lsn: int) -> None:
        for name in [name for name in self.tail if _segment_of(name) < base_lsn // _SIZE]:
            del self.tail[name]

    def _forget_pieces(self, listed: set[str]) -> None:
        """Of each segment only the best chain stays when the source has dropped it, until the full segment is here."""
        copied, kept, segments = Offloaded.of(self.tail, _SIZE), set(listed), set[int]()
        for part in copied.partials:
            if (segment := _segment_of(part.name)) not in segments:
                segments.add(segment)
                kept |= {name for name, _, _ in part.pieces(_SIZE)}
        for part in (*copied.partials, *copied.loose):
            if part.name not in kept or _segment_of(part.name) in copied.segments:
                del self.tail[part.name]

    async def _list(self) -> Offloaded:
        names = await self._source.names()
        self.corrupt = {name: self.corrupt[name] for name in self.corrupt.keys() & names}
        return Offloaded.of(names, _SIZE)

    async def _copy(self, names: list[str], copied: dict[str, Blob]) -> bool:
        """Whether the source still had them all."""
        gone = []

        async def copy(name: str) -> None:
            key = self._source.key(name)
            try:
                content = await self._source.storage.get(key)
                await asyncio.to_thread(_check, key, content)
            except ObjectNotFound:
                gone.append(name)
            except CorruptionError as error:
                self.corrupt[name] = str(error)
            else:
                copied[name] = await self._store.put(self._directory, content)
                self.corrupt.pop(name, None)

        await for_each(names, copy)
        return not gone
