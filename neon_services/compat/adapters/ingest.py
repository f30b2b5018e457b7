"""What the pageserver's ingest offered when it took records and not their meaning."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from neon_services.compat.adapters.arguments import Current
from neon_services.ground.lsn import Lsn
from neon_services.pageserver.ingest import database, records
from neon_services.pageserver.ingest.blocks import BlockRefs, _page_rows
from neon_services.pageserver.ingest.xact import end_transaction, follow_prepare
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.timeline import slru
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols import interpreted_metadata as md
from neon_services.protocols.slru_pages import CLOG_XIDS_PER_PAGE
from neon_services.wal.control_data import CheckPoint, ControlFile
from neon_services.wal.meaning import meaning_of
from neon_services.wal.raw_record import Record
from neon_services.wal.record_kinds import DBASE, XACT
from neon_services.wal.xact import XactRecord, parse_xact


def created_relation(record: Record) -> RelTag | None:
    """The fork that the record says to have made."""
    meaning = meaning_of(record)
    return meaning.rel if isinstance(meaning, md.SmgrCreate) else None


def is_barrier(record: Record) -> bool:
    """Whether blocks of earlier and of later records must not be handled together with it."""
    return record.rmid == DBASE or records.shrinks_relations(meaning_of(record))


def relations_needed(current: Current, record: Record, pg_major: int) -> Any:
    return current(meaning_of(record._replace(pg_major=pg_major)))


def handle(tip: Any, record: Record) -> None:
    """Carry out one record, unless it is for ``handle_database``."""
    records.carry_out(tip, meaning_of(record), record.end_lsn)


async def handle_database(tip: Any, timeline: Timeline, record: Record) -> None:
    """Carry out one record of the database resource manager."""
    if isinstance(change := meaning_of(record), database.DatabaseChange):
        await database.change_database(tip, timeline, change, record.end_lsn)


def put_xact(tip: Any, info: int, xid: int, main: bytes, raw: bytes, lsn: Lsn) -> XactRecord:
    """A commit or abort. Dropping its relations is left to the caller."""
    end: Any = meaning_of(Record(lsn, xid, XACT, info, main, raw, tip.pg_major))
    end_transaction(tip, end._replace(relations=()), lsn)
    return parse_xact(info, main, tip.pg_major)


def follow_prepared_origin(tip: Any, record: Record, prepare: md.Prepare) -> None:
    """A subscription has prepared a transaction, and must not get it again."""
    follow_prepare(tip, record._replace(main=prepare.data))


def apply_to_clog(changed: bytearray, xids: Sequence[int], status: int) -> None:
    """Set the status (1 committed, 2 aborted) of transactions on their clog page."""
    for xid in xids:
        at, shift = xid % CLOG_XIDS_PER_PAGE // 4, 2 * (xid % 4)
        changed[at] = changed[at] & ~(3 << shift) | status << shift


def clog_page_precedes(first: int, second: int) -> bool:
    return slru.page_precedes(first, second, CLOG_XIDS_PER_PAGE)


def clog_segments_before(segments: set[int], cutoff_page: int) -> set[int]:
    return slru.segments_before(segments, cutoff_page, CLOG_XIDS_PER_PAGE)


def saw_multixact(current: Current, self: Any, multi: int, offset: int, members: int, max_member_xid: int) -> None:
    current(self, multi, offset, members)
    self.saw_xids([max_member_xid])


def prefetch(current: Current, self: object, numbers: Iterable[int]) -> Any:
    return current(self, np.fromiter(numbers, np.int64) * CLOG_XIDS_PER_PAGE)


def import_data_directory(current: Current, timeline: Timeline, data: Path, lsn: Lsn, control: bytes, checkpoint: bytes) -> Any:
    at_lsn = replace(ControlFile.parse(control), checkpoint_lsn=lsn, checkpoint=CheckPoint.parse(checkpoint))
    return current(timeline, data, at_lsn, lsn)


def block_refs(current: Current, self: Any, tags: Any, numbers: Any, group: Any, ours: Any) -> None:
    """The released field ``ours`` takes the place of ``rows``, which ``put_blocks`` below computes again."""
    current(self, tags, numbers, group, ours)


def group_refs(current: Current, tip: Any, refs: np.ndarray) -> Any:
    forks, group = np.unique(refs[["spc", "db", "rel", "fork"]], return_inverse=True)
    tags = [RelTag(*fork) for fork in forks.tolist()]
    ours: Any = np.array([tip.is_ours(tag.spc) for tag in tags], bool)
    return BlockRefs(tags, {tag: number for number, tag in enumerate(tags)}, group, ours)


def put_blocks(current: Current, tip: Any, batch: Any, blocks: Any, first: int, last: int) -> None:
    current(tip, batch, replace(blocks, rows=_page_rows(batch)), blocks.rows, first, last)


class TipState:
    def known_relations(self: Any, spc: int, db: int) -> list[RelTag]:
        """Forks of a database whose sizes have been looked at."""
        return [tag for tag in self._sizes if (tag.spc, tag.db) == (spc, db)]
