"""The WAL that waits for ``archive_command``, from one compute to the next.

Invariant: the archive gets every segment whole, as the safekeepers have it, or the log names the segments that it misses.
postgres_ext/neon/commit/archive.c logs how far the archiver has come, and says what the file ``ARCHIVE`` means to it.
"""

import json
import logging
import re
from pathlib import Path

from neon_services.compute.datadir.datadir import WAL_DIRECTORY, DataDirectory
from neon_services.compute.datadir.slot_wal import fetch_segments, room_for_wal
from neon_services.compute.proposer_child import ProposerChild
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, segment_file_name, segment_number
from neon_services.protocols.aux_files import ARCHIVE, BACKUP_HISTORIES

log = logging.getLogger(__name__)

_OFF = ("off", "false", "no", "0", "")
_HISTORY = re.compile(r"[0-9A-F]{24}\.[0-9A-F]{8}\.backup")


def is_archiving(archive_mode: str | None) -> bool:
    return (archive_mode or "").lower() not in _OFF


async def restore_archive_queue(directory: DataDirectory, proposer: ProposerChild, archive_mode: str | None) -> None:
    """Fetch and queue the WAL that still has to be archived, before Postgres starts.

    Raises ProposerFailed, and NeonError if the safekeepers cannot supply even the last segment.
    """
    position, wal = directory.path / ARCHIVE, directory.path / WAL_DIRECTORY
    if not is_archiving(archive_mode):
        if position.exists():
            position.write_text("0")
        return
    current = segment_number(directory.checkpoint_lsn)
    first = min(int(position.read_text()), current) if position.exists() else current
    reason, is_lost = await _fetch(directory, proposer, first)
    if reason is not None and first < current:
        what = "is missing from the archive: take a new base backup" if is_lost else "is archived after a later start"
        log.error("WAL from %s to %s %s: %s", segment_file_name(first), segment_file_name(current - 1), what, reason)
        stays_due, first = not is_lost, current
        reason, _ = await _fetch(directory, proposer, first)
    else:
        stays_due = False
    if reason is not None:  # its file has zeros before the start
        raise NeonError(f"WAL segment {segment_file_name(current)} cannot be read, and so not be archived: {reason}")
    for segment in wal.glob("0*"):  # slots may have fetched older ones, which a checkpoint would queue
        if segment.name < segment_file_name(current):
            status = "done" if segment.name < segment_file_name(first) else "ready"
            (wal / "archive_status" / f"{segment.name}.{status}").touch()
    _queue_histories(directory.path)
    if stays_due:
        position.unlink()
    else:
        position.write_text(str(first))


def _queue_histories(pgdata: Path) -> None:
    kept = pgdata / BACKUP_HISTORIES
    for name, text in json.loads(kept.read_bytes()).items() if kept.exists() else ():
        if _HISTORY.fullmatch(name):
            (pgdata / WAL_DIRECTORY / name).write_bytes(text.encode("latin-1"))
            (pgdata / WAL_DIRECTORY / "archive_status" / f"{name}.ready").touch()


def histories_at_stop(pgdata: Path) -> bytes | None:
    """Return the content of ``BACKUP_HISTORIES`` after a clean shutdown, or None if the file stays absent."""
    wal = pgdata / WAL_DIRECTORY
    waiting = (wal / status.stem for status in wal.glob("archive_status/*.backup.ready"))
    if texts := {path.name: path.read_bytes().decode("latin-1") for path in waiting if path.exists()}:
        return json.dumps(texts).encode()
    return b"" if (pgdata / BACKUP_HISTORIES).exists() else None


async def _fetch(directory: DataDirectory, proposer: ProposerChild, segment: int) -> tuple[str | None, bool]:
    start = Lsn(segment * WAL_SEGMENT_SIZE)
    if start >= directory.base_lsn:
        return None, False
    if directory.base_lsn - start > max(room_for_wal(directory), WAL_SEGMENT_SIZE):
        return f"the disk has no free space for {directory.base_lsn - start >> 20} MB more", False
    return await fetch_segments(directory, proposer, start)


def position_at_stop(pgdata: Path, checkpoint_lsn: Lsn) -> bytes | None:
    """Return the content of ``ARCHIVE`` after a clean shutdown, or None if the file stays as it is."""
    position = pgdata / ARCHIVE
    if not position.exists():
        return None
    if not (first := int(position.read_text())):  # archiving is off, and the stop came before the library had logged that
        return b""
    status = pgdata / WAL_DIRECTORY / "archive_status"
    segments = range(first, segment_number(checkpoint_lsn))
    waiting = (segment for segment in segments if (status / f"{segment_file_name(segment)}.ready").exists())
    return str(next(waiting, segment_number(checkpoint_lsn))).encode()
