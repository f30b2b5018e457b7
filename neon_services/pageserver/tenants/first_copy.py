"""A timeline that follows an outside Postgres: its base backup as it is, at the LSN at which the backup began.

The source writes full pages during a backup, so its WAL repairs the copy, as in a standby's recovery.

Invariants: nothing can be read before the backup's end. The files go into layers as they arrive, and no program runs on them.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from dataclasses import replace

from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.lsn import INVALID_LSN, TLI, Lsn, format_lsn
from neon_services.ground.postgres_majors import postgres_major
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.clock import reading_at
from neon_services.pageserver.ingest.import_datadir import FileImporter, ingest_batch
from neon_services.pageserver.tenants.import_cluster import IMPORT_LSNS
from neon_services.pageserver.tenants.timelines import TimelineFactory
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.aux_files import encode_aux_file
from neon_services.protocols.follow import COPIED_FILE, FOLLOWED, ORIGIN_FILE, Origin, decode_origin
from neon_services.wal.control_data import ControlFile

log = logging.getLogger(__name__)


async def import_first_copy(messages: AsyncIterator[bytes], major: int, make: TimelineFactory) -> Timeline:
    """Make a timeline from the messages of protocols/follow.py. Raises ProtocolViolation, CorruptionError."""
    first = await anext(messages, b"")
    start_lsn = Lsn(_origin(first).start_lsn)
    first_lsn, control = Lsn(start_lsn - IMPORT_LSNS), None
    timeline, importer = make(start_lsn, first_lsn=first_lsn, pg_version=major), FileImporter(major, first_lsn, start_lsn)
    async for message in messages:
        if message == first:  # a resumed copy, which has all but the relations again
            control = None
            if len(rest := importer.resume()):
                await ingest_batch(timeline, rest)
            continue
        name, _, content = message.partition(b"\0")
        path = name.decode(errors="replace")
        if path == ORIGIN_FILE and control is not None:
            await _finish(timeline, importer, control, _origin(message), start_lsn)
            return timeline
        if not COPIED_FILE.fullmatch(path):
            raise ProtocolViolation(f"{path[:100]!r} is not a file of a base backup")
        if path == "global/pg_control":
            control = ControlFile.parse(content)
        elif (batch := await asyncio.to_thread(importer.add, path, content)) is not None:
            await ingest_batch(timeline, batch)
    raise ProtocolViolation("the base backup is incomplete")


def _origin(message: bytes) -> Origin:
    try:
        origin = decode_origin(message)
    except ValueError as error:
        raise ProtocolViolation(f"the base backup does not say where it begins and ends: {error}") from None
    if not IMPORT_LSNS < origin.start_lsn < 1 << 63 or origin.start_lsn % 8:
        raise ProtocolViolation("no base backup begins at that LSN")
    return origin


async def _finish(timeline: Timeline, importer: FileImporter, found: ControlFile, origin: Origin, start_lsn: Lsn) -> None:
    """Validate the backup's pg_control, which is copied last, and finish the import.

    Its counters may be ahead of the start, but not of the backup's end.
    """
    if found.pg_control_version != postgres_major(timeline.pg_version).control_version:
        raise ProtocolViolation(f"the base backup is not of Postgres {timeline.pg_version}")
    if origin.start_lsn != start_lsn or origin.consistent_lsn < start_lsn:
        raise ProtocolViolation("the base backup ends before it begins")
    control = replace(
        found,
        checkpoint_lsn=start_lsn,
        checkpoint=replace(found.checkpoint, redo=INVALID_LSN, tli=TLI, prev_tli=TLI),
        min_recovery_point=INVALID_LSN,
        min_recovery_point_tli=0,
        data_checksum_version=0,  # pages made by WAL redo carry none
    )
    mark = keys.aux_file(FOLLOWED), encode_aux_file(FOLLOWED, b"")
    clock = keys.CLOCK, reading_at(found.checkpoint.time, start_lsn)  # or the times before the first commit had no LSN
    await ingest_batch(timeline, await asyncio.to_thread(importer.finish, control, mark, clock))
    timeline.relations.set_all(importer.sizes, start_lsn)
    timeline.follow(origin)
    log.info("timeline %s: copied a source, and can be read from %s on", timeline, format_lsn(origin.consistent_lsn))
