"""Reads one aux file of a timeline."""

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.keys import aux_file
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.aux_files import decode_aux_files


async def read_aux_file(timeline: Timeline, path: str, lsn: Lsn) -> bytes:
    """Return the content of an aux file, which is empty if there is no such file. Raises the errors of reads."""
    try:
        return dict(decode_aux_files(await timeline.get(*aux_file(path), lsn))).get(path, b"")
    except MissingKey:
        return b""
