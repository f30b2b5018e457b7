"""At a clean shutdown, writes what Postgres keeps only in local files as WAL after the shutdown checkpoint.

Postgres keeps free space maps, sequences between two of their records, unlogged tables and statistics in files, writes them at
the latest in the shutdown, and can write no WAL after it. So this is done when it has ended: the files are the truth, and
nobody changes them any more.

Invariants:

* Where the WAL breaks off, the next start is as after a crash; whatever fails here, the stop goes on.
* It takes as long as it needs while it advances. Only free space maps, which vacuum rebuilds, come last and have a limit.
* Little of it is in memory at a time, however much there is: it goes to the quorum piece by piece.
* A sequence's page that is saved has the LSN of its record, which is before the next start. There Postgres writes WAL before it
  gives out the first number, so a later crash cannot bring the saved page back.
* Unlogged tables are saved all or none: an index without its table would be worse than nothing.
"""

import asyncio
import itertools
import logging
import os
import re
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import crc32c

from neon_services.compute.datadir.archive_queue import histories_at_stop, position_at_stop
from neon_services.compute.datadir.datadir import (
    BASE_DIRECTORY,
    CONTROL_FILE,
    DEFAULT_TABLESPACE,
    GLOBAL_TABLESPACE,
    SEGMENT_BLOCKS,
    DataDirectory,
)
from neon_services.compute.progress import report_progress
from neon_services.compute.proposer_child import ProposerChild
from neon_services.compute_host.writeback import check_file
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn
from neon_services.protocols.aux_files import ARCHIVE, BACKUP_HISTORIES, CLEAN_STOP, HOT_PAGES, STATISTICS, UNLOGGED_EPOCH
from neon_services.protocols.clean_stop import CleanStop
from neon_services.protocols.packed_statistics import PACKED_MAX_BYTES, STATISTICS_MAX_BYTES, pack
from neon_services.protocols.page_keys import FORK_SUFFIXES, FSM_FORK, MAIN_FORK, PAGE_SIZE, RelTag
from neon_services.wal.control_data import ControlFile, DBState
from neon_services.wal.writer import WalWriter

log = logging.getLogger(__name__)

KEEP_TIMEOUT_S = 30.0  # for the quorum to take one piece
FREE_SPACE_TIMEOUT_S = 10.0
PIECE_BYTES = 4 << 20
#: The limit for all unlogged forks together. Each stop writes them and each start reads them, so more keep an endpoint awake.
UNLOGGED_MAX_BYTES = 64 << 20
FREE_SPACE_MAX_PAGES = 8192  # maps of about 250 GB of tables that have changed since the start

_PAGE_HEADER_SIZE = 24
_SEQUENCE_MAGIC = struct.pack("<I", 0x1717)
_MAGIC_AT = slice(PAGE_SIZE - 8, PAGE_SIZE - 4)
_SPECIAL_AT = slice(16, 18)  # pd_special: where the special space begins
_FIRST_ITEM_AT = 24
_TUPLE_HEADER_SIZE_AT = 22
_UNUSED_AT = slice(20, 24)  # pd_prune_xid, which free space maps have no use for

_Page = tuple[RelTag, int, bytes]


class _Fork(NamedTuple):
    tag: RelTag
    file: os.DirEntry[str]

    def _segments(self) -> Iterator[tuple[str, int]]:
        """Yield the path and size of each segment file of the fork."""
        path, size = self.file.path, self.file.stat().st_size
        for number in itertools.count(1):
            yield path, size
            if size < SEGMENT_BLOCKS * PAGE_SIZE or not (following := Path(path := f"{self.file.path}.{number}")).exists():
                return
            size = following.stat().st_size

    @property
    def size(self) -> int:
        return sum(size for _, size in self._segments())

    @property
    def is_hole(self) -> bool:
        """Return whether no block of this fork was ever read or written on this compute."""
        return self.file.stat().st_blocks == 0

    def pages(self) -> Iterator[_Page]:
        for number, (path, size) in enumerate(self._segments()):
            with open(path, "rb") as file:
                for block in range(size // PAGE_SIZE):
                    page = file.read(PAGE_SIZE)
                    check_file(file.fileno(), path)
                    yield self.tag, number * SEGMENT_BLOCKS + block, page


def stopped_cleanly(pgdata: Path) -> bool:
    """Return whether the files are those of a clean shutdown, or of a start that changed nothing."""
    return ControlFile.parse((pgdata / CONTROL_FILE).read_bytes()).state == DBState.SHUTDOWNED


def loses_unlogged(pgdata: Path) -> bool:
    """Return whether a clean stop of the running server would empty its unlogged tables."""
    return _has_checksums(pgdata) and _unlogged_size(pgdata) > 0


def is_slow_to_keep(pgdata: Path) -> bool:
    """Return whether the unlogged tables would delay a stop and the next start by seconds, or could not be kept at all."""
    return _unlogged_size(pgdata) > (0 if _has_checksums(pgdata) else UNLOGGED_MAX_BYTES)


def _unlogged_size(pgdata: Path) -> int:
    unlogged = {(fork.tag.db, fork.tag.rel) for fork in _forks(pgdata, "_init")}
    return sum(fork.size for fork in _forks(pgdata, "|_fsm|_vm") if (fork.tag.db, fork.tag.rel) in unlogged) if unlogged else 0


def _has_checksums(pgdata: Path) -> bool:
    """Return whether the cluster has data checksums.

    Unlogged tables are read without the library, which computes the checksums that pages made from WAL lack.
    """
    return bool(ControlFile.parse((pgdata / CONTROL_FILE).read_bytes()).data_checksum_version)


def unlogged_epoch(pgdata: Path) -> str:
    """Return the last compute's epoch if unlogged tables have survived it, and otherwise a new epoch."""
    if not (path := pgdata / UNLOGGED_EPOCH).exists():
        path.write_bytes(os.urandom(16))
    return path.read_bytes().hex()


async def keep_local_state(directory: DataDirectory, proposer: ProposerChild, hot_pages: bytes | None = None) -> list[str]:
    """After a clean shutdown, write to the WAL what Postgres kept only in files. Return a message for each dropped part."""
    size, dropped = 0, list[str]()
    try:
        pieces = wal_behind_clean_stop(directory, hot_pages, dropped.append)
        while piece := await asyncio.to_thread(next, pieces, None):
            async with asyncio.timeout(KEEP_TIMEOUT_S):
                await proposer.append(*piece, directory.path)
            size += len(piece[1])
            report_progress()
        if size:
            log.info("kept free space maps, sequences, statistics and unlogged tables: %d KiB of WAL", size >> 10)
    except Exception as error:  # none is worth more than an orderly end
        dropped.append(f"the next start will behave as after a crash: {str(error) or type(error).__name__}")
        if not isinstance(error, NeonError | OSError):
            log.exception("could not keep the local state")
    for text in dropped:
        log.warning("%s", text)
    return dropped


def wal_behind_clean_stop(
    directory: DataDirectory, hot_pages: bytes | None = None, drop: Callable[[str], None] = log.warning
) -> Iterator[tuple[Lsn, bytes]]:
    """Yield the pieces of WAL with their positions, but only after a clean shutdown. ``drop`` is told what is left out."""
    if not stopped_cleanly(directory.path):
        return
    control = ControlFile.parse((directory.path / CONTROL_FILE).read_bytes())
    wal = WalWriter(control, directory.pg_major)
    if (position := position_at_stop(directory.path, control.checkpoint_lsn)) is not None:
        wal.put_file(ARCHIVE, position)
    if (histories := histories_at_stop(directory.path)) is not None:
        wal.put_file(BACKUP_HISTORIES, histories)
    unlogged = {(fork.tag.db, fork.tag.rel) for fork in _forks(directory.path, "_init")}
    # Most files of a warm wake are as the last stop has seen them. Their times tell, unless the clock was set back.
    since_ns = directory.built_ns if (directory.path / CONTROL_FILE).stat().st_mtime_ns >= directory.built_ns else 0

    def forks(suffix: str = "|_fsm|_vm", *, logged: bool) -> Iterator[_Fork]:
        for fork in _forks(directory.path, suffix, since_ns if logged else 0) if logged or unlogged else ():
            if ((fork.tag.db, fork.tag.rel) not in unlogged) == logged:
                yield fork

    kept = [fork for fork in forks(logged=False) if fork.size]
    if is_lost := bool(kept) and _has_checksums(directory.path):
        drop("unlogged tables will be empty: the database has data checksums, and pages made from WAL have none")
        kept = []
    yield from _put(wal, wal.put_unlogged_page, itertools.chain.from_iterable(fork.pages() for fork in kept))
    yield from _put(wal, wal.put_page, _sequences(forks("", logged=True), directory.base_lsn))
    for name in STATISTICS:
        wal.put_file(name, _statistics(directory.path, name, drop))
        yield wal.take()
    deadline = time.monotonic() + FREE_SPACE_TIMEOUT_S
    maps = itertools.takewhile(lambda _: time.monotonic() < deadline, forks("_fsm", logged=True))
    yield from _put(wal, wal.put_page, _free_space(maps))
    if hot_pages:
        wal.put_file(HOT_PAGES, hot_pages)
    epoch = directory.path / UNLOGGED_EPOCH
    wal.put_file(UNLOGGED_EPOCH, epoch.read_bytes()[:64] if epoch.exists() and not is_lost else b"")
    mark = CleanStop(Lsn(0), control.unlogged_lsn, {fork.tag: fork.size // PAGE_SIZE for fork in kept})
    end_lsn = wal.end_after_file(CLEAN_STOP, len(mark.encode()))
    wal.put_file(CLEAN_STOP, CleanStop(end_lsn, mark.unlogged_lsn, mark.unlogged).encode())
    yield wal.take()


def _put(wal: WalWriter, put: Callable[[RelTag, int, bytes], None], pages: Iterable[_Page]) -> Iterator[tuple[Lsn, bytes]]:
    for page in pages:
        put(*page)
        if wal.size >= PIECE_BYTES:
            yield wal.take()


def _forks(path: Path, suffixes: str, written_since_ns: int = 0) -> Iterator[_Fork]:
    """Yield the forks whose suffix matches."""
    pattern = re.compile(rf"(\d+)({suffixes})")
    places = [(path / "global", GLOBAL_TABLESPACE, 0)]
    places += [
        (entry, DEFAULT_TABLESPACE, int(entry.name)) for entry in (path / BASE_DIRECTORY).iterdir() if entry.name.isdecimal()
    ]
    for directory, spc, db in places:
        with os.scandir(directory) as entries:
            for entry in entries:
                report_progress()
                if (match := pattern.fullmatch(entry.name)) and (
                    not written_since_ns or entry.stat().st_mtime_ns >= written_since_ns
                ):
                    yield _Fork(RelTag(spc, db, int(match[1]), FORK_SUFFIXES.index(match[2])), entry)


def _sequences(forks: Iterable[_Fork], base_lsn: Lsn) -> Iterator[_Page]:
    """Yield the pages of sequences that have given out fewer numbers than their last record says.

    Only records that are newer than the start count.
    """
    for fork in forks:
        if fork.tag.fork != MAIN_FORK or fork.size != PAGE_SIZE or fork.is_hole:
            continue
        for _, _, page in fork.pages():
            high, low = struct.unpack_from("<II", page)
            is_sequence = page[_MAGIC_AT] == _SEQUENCE_MAGIC and page[_SPECIAL_AT] == struct.pack("<H", _MAGIC_AT.start)
            if not is_sequence or high << 32 | low <= base_lsn:
                continue
            (item,) = struct.unpack_from("<I", page, _FIRST_ITEM_AT)
            at = item & 0x7FFF
            _, numbers_left = struct.unpack_from("<qq", page, at + page[at + _TUPLE_HEADER_SIZE_AT])
            if numbers_left:
                yield fork.tag, 0, page


def _free_space(forks: Iterable[_Fork]) -> Iterator[_Page]:
    """Yield the changed pages of free space maps.

    Each carries its checksum where it has room, so that the next stop recognizes it.
    """
    changed = 0
    for fork in forks:
        if fork.tag.fork != FSM_FORK or fork.is_hole:
            continue
        for tag, block, page in fork.pages():
            checksum = struct.pack("<I", crc32c.crc32c(page[_PAGE_HEADER_SIZE:]))
            if page[: _UNUSED_AT.start] == bytes(_UNUSED_AT.start) or page[_UNUSED_AT] == checksum:
                continue  # never read here, or as it was
            changed += 1
            if changed > FREE_SPACE_MAX_PAGES:
                log.warning(
                    "more than %d pages of free space maps have changed: vacuum will rebuild the rest", FREE_SPACE_MAX_PAGES
                )
                return
            yield tag, block, page[: _UNUSED_AT.start] + checksum + page[_PAGE_HEADER_SIZE:]


def _statistics(pgdata: Path, name: str, drop: Callable[[str], None]) -> bytes:
    """Return one of the server's statistics files in its stored form, or nothing if it is missing or too large."""
    path = pgdata / name
    if not (size := path.stat().st_size if path.exists() else 0):
        return b""
    if size <= STATISTICS_MAX_BYTES and len(packed := pack(name, path.read_bytes())) <= PACKED_MAX_BYTES:
        return packed
    drop(f"{path.name} will be empty: with {size >> 20} MiB, it is too large to be kept")
    return b""
