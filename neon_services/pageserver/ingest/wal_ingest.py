"""WAL in, values out: what a batch of decoded records changes, handed to the timeline as columns.

Invariant: after ``ingest`` a read at LSN L sees exactly the effects of the records that end at or before L, on pages, sizes and
directories alike. Blocks are handled in bulk; only the few records that are about more than pages are looked at one by one. A
batch is cut at the records that make relations shorter or vanish, so that blocks before and after do not mix.

An error leaves the timeline at the end of an earlier record and this object useless: make a new one.
"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any, TypeVar

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.ingest.blocks import put_blocks
from neon_services.pageserver.ingest.database import DatabaseChange, change_database
from neon_services.pageserver.ingest.records import carry_out, ends_bulk, relations_needed, shrinks_relations
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.ingest.sorted_batch import SortedBatch
from neon_services.pageserver.ingest.tip import TipState
from neon_services.pageserver.ingest.xact import follow_prepare, put_plain_xact_ends
from neon_services.pageserver.keys import CHECKPOINT, RelTag, aux_file
from neon_services.pageserver.layers.layer import run_to_end
from neon_services.pageserver.layers.values import ValueBatch
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.aux_files import BRANCHED, CLEAN_STOP, encode_aux_file
from neon_services.protocols.interpreted_metadata import LogicalMessagePut, Prepare, SmgrCreate
from neon_services.wal.meaning import Meaning, meaning_of
from neon_services.wal.raw_record import Record
from neon_services.wal.record_kinds import (
    XACT,
    times_of_plain_xact_ends,
)
from neon_services.wal.records import WalBatch

_SLICE_S = 0.005  # the longest that a batch holds the event loop, but for one record
_THREAD_BYTES = 256 << 10

T = TypeVar("T")


class WalIngest:
    """Ingests the WAL of one timeline. There is at most one per timeline at a time."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._tip = TipState(timeline)
        self._loaded = False

    async def ingest(self, batch: WalBatch | SortedBatch) -> None:
        """Ingest all records of a batch; the timeline's ``last_record_lsn`` is then the end of the last one.

        Call ``Timeline.ingest_backpressure`` before the next one.
        Raises CorruptionError for a record that makes no sense; the records before it may or may not be ingested.
        """
        if not isinstance(batch, SortedBatch):
            batch = await off_the_loop(len(batch.blob), SortedBatch, batch)
        if not len(batch.batch.records):
            return
        if not self._loaded:
            await self._tip.load()
            self._loaded = True
        await _BatchIngest(self._timeline, self._tip, batch).run()


async def off_the_loop(wal_bytes: int, work: Callable[..., T], *arguments: Any, threads: Executor | None = None) -> T:
    """Do bulk work on so much WAL in a thread, if that is worth the switch. It must touch nothing that readers use."""
    return work(*arguments) if wal_bytes < _THREAD_BYTES else await run_to_end(threads, work, *arguments)


class _BatchIngest:
    """Ingests one batch of WAL into the timeline."""

    def __init__(self, timeline: Timeline, tip: TipState, ahead: SortedBatch) -> None:
        self._timeline = timeline
        self._tip = tip
        self._batch, self._blocks, self._rare_records = ahead.batch, ahead.blocks, ahead.rare_records
        self._ours = np.array([tip.is_ours(tag.spc) for tag in ahead.blocks.tags], bool)
        self._plain, self._special = ahead.plain, ahead.special
        self._dated = ahead.dated  # those that the clock has not seen yet
        self._new_xids = ahead.new_xids  # those that have no row yet
        self._give_way_at = time.monotonic() + _SLICE_S
        self._blocks_done = self._plain_done = 0  # records below have their rows

    async def run(self) -> None:
        batch, tip = self._batch, self._tip
        looked_at: list[tuple[int, Record, Meaning | None]] = []
        needed: set[RelTag] = set()
        for row in self._special.tolist():
            await self._give_way()
            record = Record.of(batch, row, tip.pg_major)
            meaning = meaning_of(record)
            looked_at.append((row, record, meaning))
            needed.update(relations_needed(meaning))
        tip.forget_sizes()
        await self._give_way()
        await tip.prefetch([*self._blocks.tags, *needed])
        xids = self._rare_records["xid"][self._rare_records["rmid"] == XACT]
        await tip.clog.prefetch(xids[xids != 0])
        if tip.checkpoint.oldest_commit_ts_xid:
            await tip.commit_ts.prefetch(xids[xids != 0])

        tip.rows = RowBuilder(batch.blob)
        if self._timeline.is_at_branch_point(self._timeline.last_record_lsn):
            tip.rows.put_image(aux_file(BRANCHED), Lsn(int(batch.records["end_lsn"][0])), encode_aux_file(BRANCHED, b""))
        for row, record, meaning in looked_at:
            await self._give_way()
            self._put_next_xids_until(row)
            tip.checkpoint.saw_xid(record.xid)
            if isinstance(meaning, DatabaseChange):
                self._hand_over(row)
                await change_database(tip, self._timeline, meaning, record.end_lsn)
            else:
                if ends_bulk(meaning):
                    self._hand_over(row)
                if shrinks_relations(meaning):
                    self._put_blocks_until(row + 1)  # its own blocks are those before the cut
                elif isinstance(meaning, SmgrCreate) and self._is_touched_before(meaning.rel, row):
                    self._put_blocks_until(row)  # its blocks have made it exist already
                carry_out(tip, meaning, record.end_lsn)
                if isinstance(meaning, Prepare):
                    follow_prepare(tip, record)
            tip.put_checkpoint_if_changed(record.end_lsn)
        await self._give_way()
        self._publish(len(batch.records), await off_the_loop(len(batch.blob), self._last_rows))
        match looked_at[-1:]:
            case [(row, _, LogicalMessagePut(path=path))] if path == CLEAN_STOP and row == len(batch.records) - 1:
                self._timeline.compute_has_stopped()

    def _last_rows(self) -> ValueBatch | None:
        self._put_next_xids_until(len(self._batch.records))
        return self._rows_until(len(self._batch.records))

    async def _give_way(self) -> None:
        """Let other tasks run now and then: a batch may have thousands of records that are looked at one by one."""
        if time.monotonic() >= self._give_way_at:
            await asyncio.sleep(0)
            self._give_way_at = time.monotonic() + _SLICE_S

    def _put_next_xids_until(self, row: int) -> None:
        """Put the checkpoint value for each transaction that begins below ``row``, in bulk."""
        if not len(self._new_xids) or self._new_xids[0] >= row:
            return
        count, records = int(self._new_xids.searchsorted(row)), self._batch.records
        rows, self._new_xids = self._new_xids[:count], self._new_xids[count:]
        values = self._tip.checkpoint.take_after_each(records["xid"][rows])
        if len(values):
            self._tip.rows.put_versions(CHECKPOINT, records["end_lsn"][rows[-len(values) :]].astype(np.uint64), values)

    def _refs_until(self, row: int) -> tuple[int, int]:
        """The range of block references from ``blocks_done`` to ``row``."""
        records, refs = self._batch.records, len(self._batch.refs)
        first = int(records["first_ref"][self._blocks_done]) if self._blocks_done < len(records) else refs
        return first, int(records["first_ref"][row]) if row < len(records) else refs

    def _is_touched_before(self, tag: RelTag, row: int) -> bool:
        """Whether a record below ``row``, whose blocks have not been put, is about this relation."""
        number = self._blocks.numbers.get(tag)
        if number is None:
            return False
        first, last = self._refs_until(row)
        return bool((self._blocks.group[first:last] == number).any())

    def _put_blocks_until(self, row: int) -> None:
        """Put the rows of the block references of the records below ``row``."""
        put_blocks(self._tip, self._batch, self._blocks, self._ours, *self._refs_until(row))
        self._blocks_done = row

    def _hand_over(self, row: int) -> None:
        """Give the timeline everything about the records below ``row``."""
        self._publish(row, self._rows_until(row))

    def _rows_until(self, row: int) -> ValueBatch | None:
        self._put_blocks_until(row)
        last = int(np.searchsorted(self._plain, row))
        put_plain_xact_ends(self._tip, self._batch, self._plain[self._plain_done : last])
        self._plain_done = last
        dated, self._dated = np.split(self._dated, [np.searchsorted(self._dated, row)])
        end_lsns = self._batch.records["end_lsn"][dated].astype(np.int64)
        self._tip.clock.advance(self._tip.rows, times_of_plain_xact_ends(self._batch, dated), end_lsns)
        self._tip.clog.put_images(self._tip.rows)
        self._tip.commit_ts.put_images(self._tip.rows)
        return self._tip.rows.finish() if row else None

    def _publish(self, row: int, rows: ValueBatch | None) -> None:
        if rows is not None:
            end = self._batch.records[row - 1]
            self._timeline.ingest(rows, Lsn(int(end["end_lsn"])), Lsn(int(end["start_lsn"])))
            self._tip.publish()
            self._tip.rows = RowBuilder(self._batch.blob)
