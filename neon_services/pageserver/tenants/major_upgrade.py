"""A timeline of a newer major: the catalogs that pg_upgrade has made, over the user relations of its ancestor.

pg_upgrade keeps the OIDs of databases and the file numbers of user relations, so their pages keep their keys.

Invariants: of the ancestor's relations, exactly those that pg_upgrade has transferred stay visible. Nothing can be read between
the branch point and the new checkpoint. The files come from an endpoint's sandbox: no program runs on them here.
"""

import asyncio
import logging
import re
import shutil
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.lsn import INVALID_LSN, Lsn, format_lsn
from neon_services.ground.postgres_majors import postgres_major
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.ingest.tip import replication_origins
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.tenants.bootstrap import import_state
from neon_services.pageserver.tenants.import_cluster import IMPORT_LSNS, own_checkpoint
from neon_services.pageserver.tenants.timelines import TimelineFactory
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.aux_files import CLEAN_STOP, decode_aux_files, encode_aux_file
from neon_services.protocols.clean_stop import CleanStop
from neon_services.protocols.major_upgrade import INHERITED, STORED_FILE
from neon_services.wal.control_data import ControlFile

log = logging.getLogger(__name__)

_Relations = set[tuple[int, int]]  # database and file number


async def import_upgrade(
    messages: AsyncIterator[bytes], work_dir: Path, ancestor: Timeline, lsn: Lsn, major: int, make: TimelineFactory
) -> Timeline:
    """Receive the files below ``work_dir`` and import them. Raises ProtocolViolation, CorruptionError, OSError."""
    work_dir.mkdir(parents=True, exist_ok=True)
    data = Path(tempfile.mkdtemp(prefix="upgrade-", suffix=".___temp", dir=work_dir))
    try:
        transferred = await _receive(messages, data)
        control, record = own_checkpoint(ControlFile.parse((data / "global/pg_control").read_bytes()))
        first_lsn = Lsn(control.checkpoint_lsn - IMPORT_LSNS)
        if first_lsn <= lsn or control.pg_control_version != postgres_major(major).control_version:
            raise ProtocolViolation(f"these files are no upgrade to Postgres {major} at {format_lsn(lsn)}")
        # Of unlogged sequences, which pg_upgrade creates again, the import takes only the init fork.
        unlogged = {(int(path.parent.name), int(path.name.removesuffix("_init"))) for path in data.glob("base/*/*_init")}
        sizes, inherited = await ancestor.relations.relation_sizes(lsn), transferred | unlogged
        if missing := transferred - {(tag.db, tag.rel) for tag in sizes}:
            raise ProtocolViolation("timeline {} has no relation base/{}/{}".format(ancestor.timeline_id, *min(missing)))
        rows = await _hide_old_state(ancestor, lsn, [tag for tag in sizes if (tag.db, tag.rel) not in inherited], first_lsn)
        if mark := await _clean_stop(ancestor, lsn, inherited, Lsn(control.checkpoint_lsn + len(record))):
            rows.put_image(keys.aux_file(CLEAN_STOP), first_lsn, encode_aux_file(CLEAN_STOP, mark.encode()))
        timeline = make(control.checkpoint_lsn, pg_version=major)
        timeline.ingest(rows.finish(), first_lsn, INVALID_LSN)
        await import_state(timeline, data, control, record, first_lsn=Lsn(first_lsn + 1))
        timeline.relations.forget()  # the import takes its own relations for all
        log.info("timeline %s: upgraded from %s at %s to Postgres %d", timeline, ancestor.timeline_id, format_lsn(lsn), major)
        return timeline
    finally:
        await asyncio.to_thread(shutil.rmtree, data, ignore_errors=True)


async def _receive(messages: AsyncIterator[bytes], data: Path) -> _Relations:
    for name in ("base", "pg_tblspc", "pg_twophase", *keys.SLRU_DIRECTORIES):
        (data / name).mkdir(parents=True)
    async for message in messages:
        path, _, content = message.partition(b"\0")
        name = path.decode(errors="replace")
        if name == INHERITED:
            return {(int(db), int(rel)) for db, rel in re.findall(rb"base/([0-9]{1,10})/([0-9]{1,10})", content)}
        if not STORED_FILE.fullmatch(name):
            raise ProtocolViolation(f"{name[:100]!r} is not a file of an upgraded data directory")
        await asyncio.to_thread(_append, data / name, content)
    raise ProtocolViolation("the upgraded data directory is incomplete")


def _append(path: Path, content: bytes) -> None:
    path.parent.mkdir(exist_ok=True)
    with path.open("ab") as file:
        file.write(content)


async def _hide_old_state(ancestor: Timeline, lsn: Lsn, replaced: list[RelTag], first_lsn: Lsn) -> RowBuilder:
    """Return tombstones for the ancestor's keys that the import might not overwrite."""
    rows = RowBuilder(b"")
    for tag in replaced:
        rows.put_tombstone(keys.relation_exists(tag), first_lsn)
        rows.put_tombstone(keys.relation_size(tag), first_lsn)
    for origin in await replication_origins(ancestor, lsn):  # the new catalogs number them again
        rows.put_tombstone(keys.replication_origin(origin), first_lsn)
    rows.put_tombstone(keys.SERVER_PARAMETERS, first_lsn)
    return rows


async def _clean_stop(ancestor: Timeline, lsn: Lsn, inherited: _Relations, end_lsn: Lsn) -> CleanStop | None:
    """The mark with which unlogged relations keep their contents, if the ancestor has stopped cleanly there."""
    try:
        content = dict(decode_aux_files(await ancestor.get(*keys.aux_file(CLEAN_STOP), lsn))).get(CLEAN_STOP)
    except MissingKey:
        return None
    if not content or (mark := CleanStop.decode(content)).end_lsn != lsn:
        return None
    return CleanStop(end_lsn, mark.unlogged_lsn, {tag: n for tag, n in mark.unlogged.items() if (tag.db, tag.rel) in inherited})
