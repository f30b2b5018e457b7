"""What a clean shutdown leaves in local files only, as WAL behind the shutdown checkpoint.

Postgres keeps free space maps, sequences between two of their records, unlogged tables and statistics in files, writes them at
the latest in the shutdown, and can write no WAL after it. So this is done when it has ended: the files are the truth, and
nobody changes them any more.

Invariants:

* Nothing of it is needed. Where the WAL breaks off, the next start is as after a crash; whatever fails here, the stop goes on.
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
    DataDirectory,
)
from neon_services.compute.proposer_child import ProposerChild
from neon_services.compute_host.writeback import check_file
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn
from neon_services.protocols.aux_files import ARCHIVE, BACKUP_HISTORIES, CLEAN_STOP, HOT_PAGES, STATISTICS, UNLOGGED_EPOCH
from neon_services.protocols.clean_stop import CleanStop
from neon_services.protocols.packed_statistics import STATISTICS_MAX_BYTES, pack
from neon_services.protocols.page_keys import FORK_SUFFIXES, FSM_FORK, MAIN_FORK, PAGE_SIZE, RelTag
from neon_services.wal.control_data import ControlFile, DBState
from neon_services.wal.writer import WalWriter

log = logging.getLogger(__name__)

KEEP_TIMEOUT_S = 10.0
PIECE_BYTES = 4 << 20
UNLOGGED_MAX_BYTES = 64 << 20  # of all forks together: each stop writes them, and each start reads them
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

    @property
    def size(self) -> int:
        return self.file.stat().st_size

    @property
    def is_hole(self) -> bool:
        """Nothing of it was ever read or written here."""
        return self.file.stat().st_blocks == 0

    def pages(self) -> Iterator[_Page]:
        with open(self.file.path, "rb") as file:
            for block in range(self.size // PAGE_SIZE):
                page = file.read(PAGE_SIZE)
                check_file(file.fileno(), self.file.path)
                yield self.tag, block, page


def stopped_cleanly(pgdata: Path) -> bool:
    """Whether the files are those of a clean shutdown, or of a start that changed nothing."""
    return ControlFile.parse((pgdata / CONTROL_FILE).read_bytes()).state == DBState.SHUTDOWNED


def loses_unlogged(pgdata: Path) -> bool:
    """Whether a clean stop of the running server would empty its unlogged tables."""
    if not (unlogged := {(fork.tag.db, fork.tag.rel) for fork in _forks(pgdata, "_init")}):
        return False
    size = sum(fork.size for fork in _forks(pgdata, "|_fsm|_vm") if (fork.tag.db, fork.tag.rel) in unlogged)
    return bool(_why_unlogged_is_lost(size, ControlFile.parse((pgdata / CONTROL_FILE).read_bytes())))


def _why_unlogged_is_lost(size: int, control: ControlFile) -> str:
    if size > UNLOGGED_MAX_BYTES:
        return f"they have {size >> 20} MiB, and {UNLOGGED_MAX_BYTES >> 20} are kept"
    if size and control.data_checksum_version:  # these are read without the library, which computes them for others
        return "the database has data checksums, and pages made from WAL have none"
    return ""


def unlogged_epoch(pgdata: Path) -> str:
    """That of the last compute if unlogged tables have survived it, and otherwise a new one."""
    if not (path := pgdata / UNLOGGED_EPOCH).exists():
        path.write_bytes(os.urandom(16))
    return path.read_bytes().hex()


async def keep_local_state(directory: DataDirectory, proposer: ProposerChild, hot_pages: bytes | None = None) -> list[str]:
    """When Postgres has shut down cleanly, put what it kept in files only into the WAL, in a bounded time; what is dropped."""
    size, dropped = 0, list[str]()
    try:
        async with asyncio.timeout(KEEP_TIMEOUT_S):
            pieces = wal_behind_clean_stop(directory, hot_pages, dropped.append)
            while piece := await asyncio.to_thread(next, pieces, None):
                await proposer.append(*piece, directory.path)
                size += len(piece[1])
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
    """Pieces of WAL, each with its position; none after anything but a clean shutdown. ``drop`` learns what is left out."""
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

    sequences = _sequences(forks("", logged=True), directory.base_lsn)
    logged_pages = itertools.chain(sequences, _free_space(forks("_fsm", logged=True)))
    yield from _put(wal, wal.put_page, logged_pages)
    if hot_pages:
        wal.put_file(HOT_PAGES, hot_pages)
    for name in STATISTICS:
        wal.put_file(name, pack(name, _statistics(directory.path / name, drop)))
        yield wal.take()

    size = sum(fork.size for fork in forks(logged=False))
    kept: list[_Fork] = []
    if reason := _why_unlogged_is_lost(size, control):
        drop(f"unlogged tables will be empty: {reason}")
    else:
        kept = [fork for fork in forks(logged=False) if fork.size]
    yield from _put(wal, wal.put_unlogged_page, itertools.chain.from_iterable(fork.pages() for fork in kept))
    epoch = directory.path / UNLOGGED_EPOCH
    wal.put_file(UNLOGGED_EPOCH, epoch.read_bytes()[:64] if epoch.exists() and (kept or not size) else b"")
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
    """The first files of the forks whose suffix matches; what is behind them (1 GiB) is neither small nor a free space map."""
    pattern = re.compile(rf"(\d+)({suffixes})")
    places = [(path / "global", GLOBAL_TABLESPACE, 0)]
    places += [
        (entry, DEFAULT_TABLESPACE, int(entry.name)) for entry in (path / BASE_DIRECTORY).iterdir() if entry.name.isdecimal()
    ]
    for directory, spc, db in places:
        with os.scandir(directory) as entries:
            for entry in entries:
                if (match := pattern.fullmatch(entry.name)) and entry.stat().st_mtime_ns >= written_since_ns:
                    yield _Fork(RelTag(spc, db, int(match[1]), FORK_SUFFIXES.index(match[2])), entry)


def _sequences(forks: Iterable[_Fork], base_lsn: Lsn) -> Iterator[_Page]:
    """Sequences that have given out fewer numbers than their last record says; that record is newer than the start."""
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
    """Pages of free space maps that have changed. Each carries its checksum where it has room: the next stop knows it again."""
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


def _statistics(path: Path, drop: Callable[[str], None]) -> bytes:
    """One of the server's files of statistics; nothing when it is missing or too large."""
    size = path.stat().st_size if path.exists() else 0
    if size > STATISTICS_MAX_BYTES:
        drop(f"{path.name} will be empty: it has {size >> 20} MiB, and {STATISTICS_MAX_BYTES >> 20} are kept")
        return b""
    return path.read_bytes() if size else b""
