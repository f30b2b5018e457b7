"""WAL in, values out: what a batch of decoded records changes, handed to the timeline as columns.

Invariant: after ``ingest`` a read at LSN L sees exactly the effects of the records that end at or before L, on pages, sizes and
directories alike. Blocks, and all other records that a backend writes in microseconds, are handled in bulk. The rest are looked
at one by one, and each first has the bulk work done that it depends on. So rows are not put in the order of their LSNs.

An error leaves the timeline at the end of an earlier record and this object useless: make a new one.
"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import Executor
from typing import Any, TypeVar

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.ingest.blocks import Cuts, put_blocks
from neon_services.pageserver.ingest.database import DatabaseChange, change_database
from neon_services.pageserver.ingest.records import carry_out, ends_bulk, relations_needed, truncate
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.ingest.sorted_batch import SortedBatch
from neon_services.pageserver.ingest.tip import TipState
from neon_services.pageserver.keys import RelTag, aux_file
from neon_services.pageserver.layers.layer import run_to_end
from neon_services.pageserver.layers.values import ValueBatch
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols import interpreted_metadata as md
from neon_services.protocols.aux_files import BRANCHED, CLEAN_STOP, encode_aux_file
from neon_services.wal.meaning import Meaning, meaning_of
from neon_services.wal.raw_record import Record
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
            batch = await off_the_loop(len(batch.blob), SortedBatch, batch, self._timeline.pg_version)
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
        self._sorted, self._batch, self._blocks = ahead, ahead.batch, ahead.blocks
        self._ours = np.array([tip.is_ours(tag.spc) for tag in ahead.blocks.tags], bool)
        self._give_way_at = time.monotonic() + _SLICE_S
        self._blocks_done = 0  # records below have the rows of their blocks
        self._drops: dict[RelTag, Lsn] = {}  # forks that are dropped as soon as their blocks are put
        self._cuts = Cuts()  # truncations that are carried out with the blocks around them

    async def run(self) -> None:
        batch, tip, special = self._batch, self._tip, self._sorted.special
        looked_at: list[tuple[int, Lsn, Meaning | None, list[RelTag]]] = []
        for row, record in zip(special.tolist(), Record.each(batch, special, tip.pg_major), strict=True):
            await self._give_way()
            meaning = meaning_of(record)
            looked_at.append((row, record.end_lsn, meaning, relations_needed(meaning)))
        tip.forget_sizes()
        await self._give_way()
        await tip.prefetch({*self._blocks.tags, *(tag for *_, tags in looked_at for tag in tags)})
        for kind, changes in self._sorted.slru_changes.items():
            await tip.prefetch_slru(kind, changes.rows)

        tip.rows = RowBuilder(batch.blob)
        if self._timeline.is_at_branch_point(self._timeline.last_record_lsn):
            tip.rows.put_image(aux_file(BRANCHED), Lsn(int(batch.records["end_lsn"][0])), encode_aux_file(BRANCHED, b""))
        for row, lsn, meaning, tags in looked_at:
            await self._give_way()
            if isinstance(meaning, DatabaseChange):
                self._publish(row, self._rows_until(row))
                await change_database(tip, self._timeline, meaning, lsn)
            else:
                self._catch_up_for(row, lsn, meaning, tags)
                carry_out(tip, meaning, lsn)
                tip.put_checkpoint_if_changed(lsn)
        await self._give_way()
        self._publish(len(batch.records), await off_the_loop(len(batch.blob), self._rows_until, len(batch.records)))
        match looked_at[-1:]:
            case [(row, _, md.LogicalMessagePut(path=path), _)] if path == CLEAN_STOP and row == len(batch.records) - 1:
                self._timeline.compute_has_stopped()

    def _catch_up_for(self, row: int, lsn: Lsn, meaning: Meaning | None, tags: list[RelTag]) -> None:
        """Apply as much of the bulk work as one record depends on. Each such step costs as much as hundreds of records."""
        blocks = self._blocks
        numbers = [blocks.numbers[tag] for tag in tags if tag in blocks.numbers]
        match meaning:
            case md.XactEnd():
                self._drops.update((tag, lsn) for tag in tags if tag not in self._drops)
                if any(blocks.last_lsns[number] > lsn for number in numbers):  # a new relation has the same file number
                    self._put_blocks_until(row + 1)
            case md.SmgrCreate():
                if meaning.rel in self._drops or any(blocks.first_lsns[number] < lsn for number in numbers):
                    self._put_blocks_until(row)  # its blocks may have made it exist already
            case md.SmgrTruncate():
                if any(tag in self._drops for tag in tags):
                    self._put_blocks_until(row)
                self._cuts.append((meaning, lsn))
                if lsn <= self._tip.consistent_lsn:  # which references count in a base backup depends on the size
                    self._put_blocks_until(row + 1)
            case md.ReploriginSet() | md.ReploriginDrop():
                self._tip.advance_replication_origins(self._sorted.origins.take(lsn))
            case _ if ends_bulk(meaning):
                self._put_tables_until(lsn)

    async def _give_way(self) -> None:
        """Let other tasks run now and then: a batch may have thousands of records that are looked at one by one."""
        if time.monotonic() >= self._give_way_at:
            await asyncio.sleep(0)
            self._give_way_at = time.monotonic() + _SLICE_S

    def _refs_until(self, row: int) -> tuple[int, int]:
        """The range of block references from ``blocks_done`` to ``row``."""
        records, refs = self._batch.records, len(self._batch.refs)
        first = int(records["first_ref"][self._blocks_done]) if self._blocks_done < len(records) else refs
        return first, int(records["first_ref"][row]) if row < len(records) else refs

    def _put_blocks_until(self, row: int) -> None:
        """Put the rows of the block references of the records below ``row``, and the cuts and drops that waited for them."""
        put_blocks(self._tip, self._batch, self._blocks, self._ours, *self._refs_until(row), self._cuts)
        self._blocks_done = row
        while self._cuts:
            truncate(self._tip, *self._cuts.popleft())
        for tag, lsn in self._drops.items():
            self._tip.drop_relation(tag, lsn)
        self._drops.clear()

    def _put_tables_until(self, lsn: Lsn) -> None:
        """Put the rows of all tables of the sorted batch, up to and including an LSN."""
        tip, pending = self._tip, self._sorted
        tip.checkpoint.advance(tip.rows, pending.counters.take(lsn))
        for kind, changes in pending.slru_changes.items():
            tip.change_slru(kind, changes.take(lsn))
        tip.open_transactions.update(tip.rows, pending.standby_entries.take(lsn), pending.ended.take(lsn))
        tip.advance_replication_origins(pending.origins.take(lsn))
        times = pending.times.take(lsn)
        tip.clock.advance(tip.rows, times["time"], times["lsn"].astype(np.int64))

    def _rows_until(self, row: int) -> ValueBatch | None:
        """Return everything about the records below ``row`` that the timeline does not have yet."""
        if not row:
            return None
        self._put_blocks_until(row)
        self._put_tables_until(Lsn(int(self._batch.records["end_lsn"][row - 1])))
        return self._tip.rows.finish()

    def _publish(self, row: int, rows: ValueBatch | None) -> None:
        if rows is not None:
            end = self._batch.records[row - 1]
            self._timeline.ingest(rows, Lsn(int(end["end_lsn"])), Lsn(int(end["start_lsn"])))
            self._tip.publish()
            self._tip.rows = RowBuilder(self._batch.blob)
