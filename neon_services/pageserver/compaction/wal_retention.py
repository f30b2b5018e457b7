"""Computes the LSN from which a timeline's WAL must stay in object storage, although its pages are in layers."""

import logging

from neon_services.ground.errors import CorruptionError, ProtocolViolation
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.aux_files import decode_aux_files
from neon_services.protocols.replication_slots import slots_of

log = logging.getLogger(__name__)


async def needed_wal(timeline: Timeline) -> Lsn:
    """Return the LSN from which WAL must stay in object storage, or the invalid LSN if all of it must stay.

    Readers of the replication slots need that WAL, and so does the retained history if layers are lost.
    """
    cutoff, files = timeline.retention.cutoff_lsn, dict[str, bytes]()
    start, end = keys.AUX_FILES_RANGE
    try:
        for _, _, value in await timeline.scan(*start, *end, timeline.last_record_lsn):
            files.update(decode_aux_files(value))
        return min([cutoff, *(slot.restart_lsn for slot in slots_of(files) if slot.restart_lsn)])
    except (CorruptionError, ProtocolViolation) as error:
        log.error(
            "timeline %s: no WAL is deleted from object storage, because its replication slots are unreadable: %s",
            timeline,
            error,
        )
        return INVALID_LSN
