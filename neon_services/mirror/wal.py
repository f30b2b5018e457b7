"""Copies a timeline's WAL.

Invariants: only objects that are WAL for their name's range are copied, and each only once, so a later corruption cannot reach
the copy. WAL that the source has lost stays until a base contains its effects.
"""

import asyncio
import time
from collections.abc import Mapping

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, parse_segment_file_name, segment_file_name
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.mirror.formats import Blob
from neon_services.mirror.store import Store, directory_of, for_each
from neon_services.safekeeper.copies.restore import first_wal
from neon_services.safekeeper.log.remote_wal import Offloaded, RemoteWal, piece_start, skipped_bytes, with_skipped
from neon_services.wal.records import WalDecodeError
from neon_services.wal.scanner import WalScanner

_SIZE = WAL_SEGMENT_SIZE
_ATTEMPTS = 3  # safekeepers replace pieces at any time
_HISTORY_S = 86400.0


def _segment_of(name: str) -> int:
    return parse_segment_file_name(name[:24], _SIZE)


def _check(key: str, content: bytes) -> None:
    """Raise CorruptionError if a WAL object has the wrong size or invalid WAL."""
    name = key.rpartition("/")[2]
    listed, start = Offloaded.of([name], _SIZE), piece_start(name)
    begin = start or _segment_of(name) * _SIZE
    end = max([listed.end_lsn, *(part.flush_lsn for part in listed.loose)])
    try:
        if len(content) != (size := end - begin - skipped_bytes(name)):
            raise ValueError(f"it has {len(content)} bytes instead of {size}")
        content = with_skipped(name, content)
        if start is None:
            start = first_wal(content, begin)
        scanner = WalScanner(start, segment_size=_SIZE)
        scanner.feed(memoryview(content)[start - begin :])
    except (ValueError, WalDecodeError, CorruptionError) as error:
        raise CorruptionError(f"object {key} is not WAL: {error}") from error


class WalCopy:
    """Copies one timeline's WAL. The methods raise RemoteStorageError."""

    def __init__(self, source: RemoteStorage, store: Store, ttid: TenantTimelineId, tail: Mapping[str, Blob]) -> None:
        self._source, self._store = RemoteWal(source, ttid), store
        self._directory = directory_of(str(ttid.tenant_id))
        #: By name, from the segment of the base on. A piece stays in memory until it is stored with a manifest.
        self.tail: dict[str, Blob | bytes] = dict(tail)
        self.corrupt: dict[str, str] = {}  #: by name, the objects that the source still has but that are unusable
        self._is_growing = False
        self._list_history_at = 0.0

    async def copy_tail(self, base_lsn: int) -> None:
        end = self.continuing(base_lsn)[1]
        if not (self._is_growing and not self.corrupt and await self._copy_next_pieces(end)):
            await self._copy_from_segment(base_lsn)
        self._is_growing = self.continuing(base_lsn)[1] > end

    async def _copy_next_pieces(self, end: int) -> bool:
        """Copy the pieces that continue the known chain, with a listing that skips the delete markers of all earlier pieces.

        Return False if this usual case does not apply.
        """
        known = Offloaded.of(self.tail, _SIZE).partials
        if not known or known[0].flush_lsn != end:
            return False
        new = await self._source.names_after(known[0].name)
        best = Offloaded.of([*self.tail, *new], _SIZE).partials[0]
        if best.flush_lsn <= end or any(name[:24] != known[0].name[:24] for name in new):
            return False
        all_were_there = await self._copy([name for name, _, _ in best.pieces(_SIZE)], self.tail)
        self._forget_pieces(set())
        return all_were_there

    async def _copy_from_segment(self, base_lsn: int) -> None:
        for _ in range(_ATTEMPTS):
            first = self.continuing(base_lsn)[1] // _SIZE
            listed = await self._list(first)
            wanted = [segment_file_name(number, _SIZE) for number in sorted(listed.segments)]
            last = max(listed.full_end, Offloaded.of(self.tail, _SIZE).full_end, base_lsn) // _SIZE
            wanted += [part.name for part in reversed(listed.partials) if part.flush_lsn // _SIZE == last]
            all_were_there = await self._copy(wanted, self.tail)
            self._forget_pieces({*wanted})
            if all_were_there:
                return

    async def copy_history(self, base_lsn: int, copied: dict[str, Blob], earlier_lsn: int = 0) -> dict[str, Blob]:
        """The full segments before a base, which replication slots may need. New ones are added to ``copied``.

        That has the history of the base at ``earlier_lsn``. If the tail continues it, the source is listed only once a day.
        """
        end = base_lsn // _SIZE
        known: dict[str, Blob | bytes] = {**self.tail, **copied}
        numbers = Offloaded.of(known, _SIZE).segments
        if self.corrupt or time.monotonic() >= self._list_history_at or not numbers >= {*range(earlier_lsn // _SIZE, end)}:
            numbers = (await self._list(0)).segments
        names = [segment_file_name(number, _SIZE) for number in sorted(numbers) if number < end]
        try:
            await self._copy(names, known)
        finally:
            copied |= {name: blob for name in names if isinstance(blob := known.get(name), Blob)}
        if time.monotonic() >= self._list_history_at:
            self._list_history_at = time.monotonic() + _HISTORY_S
        return {name: copied[name] for name in names if name in copied}

    def continuing(self, base_lsn: int) -> tuple[dict[str, Blob | bytes], int]:
        """Return the WAL objects that a recovery can use after a base, and the LSN at which they end."""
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
        """Drop pieces that are no longer needed.

        The listed pieces and each safekeeper's best chain stay until the full segment is copied.
        """
        copied, kept, chains = Offloaded.of(self.tail, _SIZE), set(listed), set[tuple[int, str]]()
        for part in copied.partials:
            if (chain := (_segment_of(part.name), part.name.rpartition("_sk")[2])) not in chains:
                chains.add(chain)
                kept |= {name for name, _, _ in part.pieces(_SIZE)}
        for part in (*copied.partials, *copied.loose):
            if part.name not in kept or _segment_of(part.name) in copied.segments:
                del self.tail[part.name]

    async def _list(self, first_segment: int) -> Offloaded:
        after = f"{segment_file_name(first_segment - 1, _SIZE)}~" if first_segment else ""  # ~ sorts after its pieces
        names = await self._source.names_after(after)
        self.corrupt = {
            name: text for name, text in self.corrupt.items() if name in names or (name < after and "_" not in name)
        }
        return Offloaded.of(names, _SIZE)

    async def _copy(self, names: list[str], copied: dict[str, Blob | bytes]) -> bool:
        """Copy the named WAL objects, and return whether the source still had them all."""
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
                copied[name] = content if name.endswith(".partial") else await self._store.put(self._directory, content)
                self.corrupt.pop(name, None)

        await for_each([name for name in names if name not in copied], copy)
        return not gone
