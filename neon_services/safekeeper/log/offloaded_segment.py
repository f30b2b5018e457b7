"""Bringing an evicted timeline's last segment back from object storage.

Invariant: the segment's file gets its name only when it is whole, is WAL up to the end that the control file promises, and is
durable. A crash before leaves the timeline evicted; a crash behind leaves a file that the next try finds good.
"""

import asyncio
import logging
import os
from pathlib import Path

from neon_services.ground.durable import sync_directory
from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn, format_lsn, segment_file_name
from neon_services.ground.remote_storage import ObjectNotFound
from neon_services.safekeeper.log.control_file import UPLOADED, ControlFile, PartialSegment
from neon_services.safekeeper.log.remote_wal import Offloaded, PartialObject, RemoteWal
from neon_services.safekeeper.log.segment_check import check_wal, read_segment
from neon_services.safekeeper.log.segments import DOWNLOAD_NAME, SegmentDirectory

log = logging.getLogger(__name__)


def uploaded_partial(control: ControlFile, end: Lsn) -> PartialSegment | None:
    """The partial segment in the bucket that holds the log up to ``end``."""
    return next((p for p in control.partial_backup if p.status == UPLOADED and p.flush_lsn == end), None)


async def bring_back(directory: Path, control: ControlFile, segment_size: int, remote: RemoteWal | None, *, sync: bool) -> bool:
    """Restore the last segment's file on the disk.

    Return whether a peer's objects were used, because this node's own is missing or corrupt.

    Raises CorruptionError, RemoteStorageError, OSError.
    """
    end = control.offloaded_flush_lsn
    assert end is not None
    segment = end // segment_size
    start = control.acceptor.timeline_start_lsn
    if SegmentDirectory(directory, segment_size).find(segment) is not None:
        # eviction may leave the file, or a crash
        await asyncio.to_thread(read_segment, directory, segment, segment_size, start, end)
        return False
    part = uploaded_partial(control, end)
    if part is None or remote is None:
        why = "this safekeeper has no --remote-storage" if remote is None else "the control file names no such object"
        raise CorruptionError(
            f"{directory}: its WAL up to {format_lsn(end)} is in object storage, but {why}: give the storage that it was "
            f"evicted to, or pull the timeline from another safekeeper"
        )
    own = PartialObject(part.term, end, part.commit_lsn, part.name)
    try:
        content, is_from_peer = await _download(remote, own, start, segment_size), False
    except CorruptionError as error:
        log.error("%s: %s", directory, error)
        if (found := await _from_peers(remote, own, start, segment_size)) is None:
            raise CorruptionError(
                f"{directory}: its WAL up to {format_lsn(end)} is lost: {error}; pull the timeline from another safekeeper"
            ) from error
        content, is_from_peer = found, True
    await asyncio.to_thread(install_segment, directory, segment, segment_size, content, sync)
    return is_from_peer


async def _from_peers(remote: RemoteWal, own: PartialObject, start: Lsn, segment_size: int) -> bytes | None:
    """Return the segment from a peer's objects that must match this node's, or None.

    Two logs of one term agree as far as both go, and any two logs as far as both are committed.
    """
    stored, end, segment = Offloaded.of(await remote.names(), segment_size), own.flush_lsn, own.flush_lsn // segment_size
    others = [other for other in stored.partials if (other.flush_lsn - 1) // segment_size == segment and other != own]
    if segment in stored.segments:
        others.append(PartialObject(0, end, end, segment_file_name(segment, segment_size)))
    for other in others:
        if (other.term == own.term and other.flush_lsn >= end) or min(own.commit_lsn, other.commit_lsn) >= end:
            try:
                return (await _download(remote, other, start, segment_size))[: end % segment_size]
            except CorruptionError as error:
                log.error("%s", error)
    return None


async def _download(remote: RemoteWal, part: PartialObject, start: Lsn, segment_size: int) -> bytes:
    """The checked content of a segment, of a timeline that begins at ``start``. Raises CorruptionError, RemoteStorageError."""
    try:
        content = await remote.read_partial(part, segment_size)
    except ObjectNotFound as error:
        raise CorruptionError(f"object {remote.key(part.name)} is missing: {error}") from error
    begin = part.pieces(segment_size)[0][1]
    check_wal(content, begin, max(begin, start), segment_size, f"object {remote.key(part.name)}")
    return content


def install_segment(directory: Path, segment: int, segment_size: int, content: bytes, sync: bool) -> None:
    """Write the last segment of a log, of which this is the content. Raises OSError."""
    staged = directory / DOWNLOAD_NAME
    with staged.open("wb") as file:
        file.write(content)
        file.write(bytes(segment_size - len(content)))
        file.flush()
        if sync:
            os.fsync(file.fileno())
    staged.rename(SegmentDirectory(directory, segment_size).partial_path(segment))
    if sync:
        sync_directory(directory)
