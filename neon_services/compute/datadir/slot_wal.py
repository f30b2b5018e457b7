"""The WAL that replication slots of an earlier run still need, before Postgres starts.

Invariant: a slot finds all WAL from its restart_lsn on, or its readers get an error. Where that WAL cannot be had, the compute
starts all the same. When it is gone, or more than slots may keep, the library invalidates the slot as Postgres does with one
that holds back too much; when it is only out of reach, the slot waits for the next start.
"""

import asyncio
import logging
import re
import shutil
import struct
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import psycopg

from neon_services.compute.datadir.datadir import WAL_DIRECTORY, DataDirectory
from neon_services.compute.datadir.disk_room import ROOM_BYTES
from neon_services.compute.proposer_child import ProposerChild
from neon_services.compute.sessions import Server
from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn, format_lsn, segment_file_name, segment_number
from neon_services.wal.decoder import WalDecoder
from neon_services.wal.record_kinds import HEAP2
from neon_services.wal.records import WalDecodeError

log = logging.getLogger(__name__)

_SIZE = re.compile(r"(\d+)\s*(kB|MB|GB|TB)?")
_UNITS = {"kB": 1 << 10, None: 1 << 20, "MB": 1 << 20, "GB": 1 << 30, "TB": 1 << 40}
_SYSTEM_IDENTIFIER_AT = 24  # in the first page of a segment
_CHUNK_BYTES = 1 << 20
_LOST_FILE = "neon.lost_wal"  # for the library: the first segment that slots may need
_REWRITE, _OPCODE_MASK = 0x00, 0x70
# xl_heap_rewrite_mapping: xid, database, relation, offset in the file, number of mappings, LSN at which the rewrite began
_MAPPING = struct.Struct("<3I4xqI4xQ")


async def fetch_slot_wal(directory: DataDirectory, proposer: ProposerChild, keep_size: str | None) -> None:
    """Fetch what the slots need into the new directory. ``keep_size``: the setting max_slot_wal_keep_size.

    Raises ProposerFailed, and NeonError when the safekeepers do not even give the last segment.
    """
    end, keep_segments = directory.base_lsn, _segments_kept(keep_size)
    room_bytes = room_for_wal(directory)
    by_segment: dict[int, list[str]] = {}
    for slot in directory.slots:
        if slot.restart_lsn:
            by_segment.setdefault(segment_number(slot.restart_lsn), []).append(slot.name)
    for segment, names in sorted(by_segment.items()):
        start, segments_behind = Lsn(segment * WAL_SEGMENT_SIZE), segment_number(end) - segment
        reason: str | None
        if keep_segments is not None and segments_behind > keep_segments:
            reason, is_lost = f"that is more than max_slot_wal_keep_size, {keep_size}", True
        elif segments_behind and end - start > room_bytes:
            reason, is_lost = f"the disk has no free space for {end - start >> 20} MB more", False
        else:
            reason, is_lost = await _fetch(directory, proposer, start)
        if reason is None:
            return
        if not segments_behind and not is_lost:
            raise NeonError(f"the last WAL before {format_lsn(end)} cannot be read: {reason}")  # its file has zeros there
        what = "is lost" if is_lost else "cannot be read before the next start"
        for name in names:
            log.error('replication slot "%s" %s: it needs WAL from %s on: %s', name, what, format_lsn(start), reason)
        if is_lost:
            (directory.path / _LOST_FILE).write_text(str(segment + 1))


def room_for_wal(directory: DataDirectory) -> int:
    """Return how many bytes of WAL may be fetched onto this disk."""
    disk = shutil.disk_usage(directory.path)
    return disk.free - min(disk.total // 4, ROOM_BYTES)


async def fetch_segments(directory: DataDirectory, proposer: ProposerChild, start: Lsn) -> tuple[str | None, bool]:
    """Get all WAL from a segment's start on; else say why not, and whether it is gone."""
    end, wal = directory.base_lsn, directory.path / WAL_DIRECTORY
    before = set(wal.glob("0*"))
    reason, is_gone = await proposer.fetch(start, end, wal)
    if reason is None:
        # the first header of a timeline was made by a safekeeper, which did not know the system
        with (wal / segment_file_name(segment_number(start))).open("r+b") as file:
            file.seek(_SYSTEM_IDENTIFIER_AT)
            file.write(struct.pack("<Q", directory.system_id))
        log.info("fetched WAL from %s to %s", format_lsn(start), format_lsn(end))
    else:
        _remove_older(directory, set(wal.glob("0*")) - before)  # part of it may have come
    return reason, is_gone


async def _fetch(directory: DataDirectory, proposer: ProposerChild, start: Lsn) -> tuple[str | None, bool]:
    reason, is_gone = await fetch_segments(directory, proposer, start)
    if reason is None:
        try:
            await asyncio.to_thread(restore_mappings, directory, start)
        except (ProtocolViolation, WalDecodeError) as error:
            _remove_older(directory, (directory.path / WAL_DIRECTORY).glob("0*"))
            return str(error), True
    return reason, is_gone


def _remove_older(directory: DataDirectory, segments: Iterable[Path]) -> None:
    for path in segments:
        if path.name < segment_file_name(segment_number(directory.base_lsn)):
            path.unlink()


def _segments_kept(keep_size: str | None) -> int | None:
    """Return how many segments a slot may lag behind the last one, or None for no limit (Postgres's -1)."""
    match = _SIZE.fullmatch((keep_size or "").strip())
    return int(match[1]) * _UNITS[match[2]] // WAL_SEGMENT_SIZE if match else None


def restore_mappings(directory: DataDirectory, first_lsn: Lsn) -> None:
    """Write the files that say where the rows of rewritten catalogs went, from the WAL that is here, as recovery would.

    Raises ProtocolViolation or WalDecodeError when the WAL is damaged.
    """
    needed = [slot.restart_lsn for slot in directory.slots if slot.is_logical and slot.restart_lsn >= first_lsn]
    if not needed:
        return
    position = start = min(needed)
    decoder = WalDecoder(start, directory.pg_major)
    while position < directory.base_lsn:
        name = segment_file_name(segment_number(position))
        offset = position % WAL_SEGMENT_SIZE
        with (directory.path / WAL_DIRECTORY / name).open("rb") as file:
            file.seek(offset)
            data = file.read(min(_CHUNK_BYTES, WAL_SEGMENT_SIZE - offset, directory.base_lsn - position))
        if not data:
            raise ProtocolViolation(f"WAL segment {name} is truncated at {format_lsn(position)}")
        position = Lsn(position + len(data))
        batch = decoder.feed(data)
        records = batch.records
        for row in records[(records["rmid"] == HEAP2) & (records["info"] & np.uint8(_OPCODE_MASK) == _REWRITE)]:
            at = int(row["blob_off"]) + 8 + int(row["main_off"])
            _restore_mapping(directory.path, int(row["xid"]), batch.blob[at : at + int(row["main_len"])], start)


def _restore_mapping(pgdata: Path, xid: int, main: bytes, start: Lsn) -> None:
    mapped_xid, database, relation, offset, _, began = _MAPPING.unpack_from(main)
    if began < start:
        return  # no slot needs it
    name = f"map-{database:x}-{relation:x}-{began >> 32:X}_{began & 0xFFFF_FFFF:X}-{mapped_xid:x}-{xid:x}"
    with (pgdata / "pg_logical/mappings" / name).open("ab") as file:
        file.truncate(offset)
        file.write(main[_MAPPING.size :])


async def drop_former_proposer_slots(server: Server) -> None:
    """Drop the inactive slots of earlier walproposers.

    Each walproposer makes its own, and old ones would retain all later WAL and use up the slots.
    """
    query = (
        "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots"
        " WHERE starts_with(slot_name::text, 'wal_proposer_') AND NOT active"
    )
    try:
        async with await server.connect() as session:
            await session.execute(query)
    except psycopg.Error as error:  # commits do not depend on it, and the next handover tries again
        log.warning("could not drop the slots of earlier walproposers: %s", error)
