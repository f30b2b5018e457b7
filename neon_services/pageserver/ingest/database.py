"""CREATE and DROP DATABASE: the records whose effect depends on what the timeline already holds.

Invariant: all records before have been handed to the timeline, so a read at its last record is the state that Postgres copied.
"""

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.tip import TipState
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols import interpreted_metadata as md
from neon_services.wal.meaning import DatabaseCreateEmpty

COPY_BATCH_PAGES = 1024
DatabaseChange = md.DatabaseCreate | md.DatabaseDrop | DatabaseCreateEmpty


async def change_database(tip: TipState, timeline: Timeline, change: DatabaseChange, lsn: Lsn) -> None:
    """Make or drop a database, as the record that ends at ``lsn`` says."""
    match change:
        case md.DatabaseCreate():
            if tip.is_ours(change.spc) and tip.is_ours(change.source_spc):
                await _drop(tip, timeline, change.spc, change.db, lsn)  # what an interrupted attempt has left
                await _copy(tip, timeline, (change.spc, change.db), (change.source_spc, change.source_db), lsn)
        case md.DatabaseDrop():
            for spc in change.spcs:
                await _drop(tip, timeline, spc, change.db, lsn)
        case DatabaseCreateEmpty():
            if tip.is_ours(change.spc):
                tip.register_database(change.spc, change.db, lsn)


async def _drop(tip: TipState, timeline: Timeline, spc: int, db: int, lsn: Lsn) -> None:
    # what the timeline lists is complete: relations made earlier in this batch have been handed over
    tags = await timeline.relations.list_relations(timeline.last_record_lsn, spc, db)
    await tip.prefetch(tags)
    tip.drop_database(spc, db, tags, lsn)


async def _copy(tip: TipState, timeline: Timeline, target: tuple[int, int], source: tuple[int, int], lsn: Lsn) -> None:
    """Copy every page of the source database, as of the end of the previous record, into the new database."""
    read_lsn = Lsn(timeline.last_record_lsn)
    relations = await timeline.relations.relation_sizes(read_lsn, *source)
    if tip.databases.get(source):
        tip.put_relation_map(*target, await timeline.get(*keys.relation_map(*source), read_lsn), lsn)
    else:
        tip.register_database(*target, lsn)
    copies = {tag: RelTag(*target, tag.rel, tag.fork) for tag in relations}
    await tip.prefetch(copies.values())
    for tag, blocks in relations.items():
        copy = copies[tag]
        tip.create_relation(copy, lsn)
        if blocks:
            tip.set_size(copy, blocks, lsn)
        for first in range(0, blocks, COPY_BATCH_PAGES):
            numbers = np.arange(first, min(first + COPY_BATCH_PAGES, blocks), dtype=np.uint64)
            await _copy_pages(tip, timeline, tag, copy, numbers, read_lsn, lsn)


async def _copy_pages(
    tip: TipState, timeline: Timeline, tag: RelTag, copy: RelTag, numbers: np.ndarray, read_lsn: Lsn, lsn: Lsn
) -> None:
    def columns(of: RelTag) -> tuple[np.ndarray, np.ndarray]:
        spc, db, rel, fork = (np.full(len(numbers), field, np.uint64) for field in of)
        return keys.block_keys(spc, db, rel, fork, numbers)

    pages = await timeline.get_many(*columns(tag), read_lsn)
    for page in pages:
        if isinstance(page, Exception):
            raise page
    offset = tip.rows.add_data(b"".join(pages))
    hi, lo = columns(copy)
    tip.rows.put_columns(
        hi,
        lo,
        np.full(len(numbers), lsn, np.uint64),
        0,
        np.uint64(offset) + np.arange(len(numbers), dtype=np.uint64) * np.uint64(keys.PAGE_SIZE),
        keys.PAGE_SIZE,
    )
