"""Warm wake: a clean stop parks the relation files, and the next start on this host adopts them.

Invariant: files are adopted only from a server that flushed all buffers, and whose WAL ends exactly at the new base LSN. Its
note says so. The note is written last and deleted first, so no failure leaves one beside other files. That the kernel has lost
no write in between is for the caller to know (``compute_agent/parking.py``).
"""

import logging
import os
import re
import shutil
import struct
import time
from pathlib import Path

import crc32c
import numpy as np

from neon_services.compute.datadir import block_map
from neon_services.compute.datadir.block_map import BLOCK_SIZE, SIZE_ROW, LocalForks
from neon_services.compute.datadir.datadir import (
    BASE_DIRECTORY,
    CONTROL_FILE,
    DEFAULT_TABLESPACE,
    GLOBAL_TABLESPACE,
    SEGMENT_BLOCKS,
)
from neon_services.ground.errors import NeonError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import Lsn
from neon_services.protocols.page_keys import FORK_SUFFIXES
from neon_services.wal.control_data import ControlFile, DBState

log = logging.getLogger(__name__)

_NOTE = "note"
_HEAD = struct.Struct("<32sQQ")  # tenant and timeline, LSN, forks; then their sizes, their bits, and a checksum
#: Free space maps come from the storage again, with the checksums by which a clean stop knows unchanged pages.
_KEPT = re.compile(r"([1-9]\d*)(|_vm)(?:\.(\d+))?")


def _place(pgdata: Path) -> Path:
    return pgdata.with_name(f"{pgdata.name}.parked")


def _databases(directory: Path) -> list[tuple[Path, int, int]]:
    own = [
        (path, DEFAULT_TABLESPACE, int(path.name)) for path in (directory / BASE_DIRECTORY).iterdir() if path.name.isdecimal()
    ]
    return [(directory / "global", GLOBAL_TABLESPACE, 0), *own]


def take_stock(pgdata: Path, clean: DBState = DBState.SHUTDOWNED) -> LocalForks | None:
    """List the cached blocks of a server that has shut down.

    Return None if the server is in another state, or its files are inconsistent.
    """
    blocks: dict[tuple[int, int, int, int], int] = {}
    try:
        if ControlFile.parse((pgdata / CONTROL_FILE).read_bytes()).state != clean:
            return None
        for directory, spc, db in _databases(pgdata):
            with os.scandir(directory) as entries:
                for entry in entries:
                    if match := _KEPT.fullmatch(entry.name):
                        fork, size = (spc, db, int(match[1]), FORK_SUFFIXES.index(match[2])), entry.stat().st_size // BLOCK_SIZE
                        blocks[fork] = max(blocks.get(fork, 0), size and size + int(match[3] or 0) * SEGMENT_BLOCKS)
        sizes = np.array([(*fork, count) for fork, count in blocks.items()], SIZE_ROW)
        return block_map.read_presence((pgdata / block_map.MAP_FILE).read_bytes(), sizes)
    except (OSError, ValueError, OverflowError, struct.error, NeonError) as error:
        log.warning("the next start will be cold: %s", error)
        return None


def park(pgdata: Path, cache: LocalForks, ttid: TenantTimelineId, final_lsn: Lsn) -> None:
    """Move the relation files out of the data directory. ``final_lsn`` is the end of the committed WAL."""
    place = _place(pgdata)
    try:
        if final_lsn <= ControlFile.parse((pgdata / CONTROL_FILE).read_bytes()).checkpoint_lsn:
            raise NeonError("the safekeepers do not have the shutdown checkpoint")
        place.mkdir(mode=0o700)
        for name in (BASE_DIRECTORY, "global"):
            (pgdata / name).rename(place / name)
        for path in (place / BASE_DIRECTORY).iterdir():
            if not path.name.isdecimal():
                shutil.rmtree(path)
        for directory, _, _ in _databases(place):
            with os.scandir(directory) as entries:
                for name in [entry.name for entry in entries if not _KEPT.fullmatch(entry.name)]:
                    (directory / name).unlink()
        note = _HEAD.pack(_identity(ttid), final_lsn, len(cache.sizes)) + cache.sizes.tobytes() + cache.words.tobytes()
        (place / _NOTE).write_bytes(note + crc32c.crc32c(note).to_bytes(4, "little"))
    except (OSError, NeonError) as error:
        log.warning("the next start will be cold: %s", error)
        shutil.rmtree(place, ignore_errors=True)  # without a note it only takes room


def retire_parked(pgdata: Path) -> None:
    """Move the parked files that a start has not adopted to the old data directories, for deletion. Raises OSError."""
    if _place(pgdata).exists():
        _place(pgdata).rename(f"{pgdata}.trash.parked.{time.time_ns()}")


def _identity(ttid: TenantTimelineId) -> bytes:
    return ttid.tenant_id.raw + ttid.timeline_id.raw


class ParkedFiles:
    """The relation files of a timeline at ``lsn``."""

    def __init__(self, place: Path, lsn: Lsn, cache: LocalForks) -> None:
        self._place, self._cache = place, cache
        self.lsn = lsn
        self.is_untouched, self.is_adopted = True, False

    def adopt(self, pgdata: Path, sizes: np.ndarray) -> LocalForks:
        """Move the files into a new data directory at their LSN, and give them these sizes. Raises OSError.

        Files that the storage does not know are deleted: unlogged tables, and what was dropped or never committed.
        """
        self.is_untouched = False
        for name in (BASE_DIRECTORY, "global"):
            (self._place / name).rename(pgdata / name)
        old = self._cache.sizes
        wanted = np.full(len(old), -1, np.int64)
        here, there = block_map.match_forks(old, sizes)
        wanted[here] = sizes["nblocks"][there]
        differs = wanted != old["nblocks"]
        for (spc, db, rel, fork, has), blocks in zip(old[differs].tolist(), wanted[differs].tolist(), strict=True):
            directory = "global" if spc == GLOBAL_TABLESPACE else f"{BASE_DIRECTORY}/{db}"
            _resize(f"{pgdata}/{directory}/{rel}{FORK_SUFFIXES[fork]}", has, blocks)
        self.is_adopted = True
        return self._cache


def _resize(path: str, has: int, blocks: int) -> None:
    """Give a fork's segments this size; -1: delete them."""
    for segment in range(max(has, blocks) // SEGMENT_BLOCKS + 1):
        name, left = f"{path}.{segment}" if segment else path, blocks - segment * SEGMENT_BLOCKS
        if left > 0 or blocks == segment == 0:
            with open(os.open(name, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.truncate(min(left, SEGMENT_BLOCKS) * BLOCK_SIZE)
        else:
            Path(name).unlink(missing_ok=True)


def find_parked(pgdata: Path, ttid: TenantTimelineId) -> ParkedFiles | None:
    """Claim this timeline's parked files, if there are any. No later start finds them."""
    place = _place(pgdata)
    try:
        note = (place / _NOTE).read_bytes()
        (place / _NOTE).unlink()
        if crc32c.crc32c(note[:-4]).to_bytes(4, "little") != note[-4:]:
            raise ValueError("their note fails its checksum")
        identity, lsn, forks = _HEAD.unpack_from(note)
        if identity != _identity(ttid):
            raise ValueError("they are of another timeline")
        sizes = np.frombuffer(note, SIZE_ROW, forks, _HEAD.size)
        return ParkedFiles(place, Lsn(lsn), LocalForks(sizes, np.frombuffer(note[_HEAD.size + sizes.nbytes : -4], "<u8")))
    except (OSError, ValueError, struct.error) as error:
        log.warning("the parked files cannot be used: %s", error)
        return None
