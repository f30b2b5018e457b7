"""A small database in light use, as ingest sees it, and what its pages must be.

Some transactions a minute change a page or two, one page more than all others; every day a table is made and filled, and that
of the day before is dropped. Pages are random bytes: nothing is compressed, so sizes can be compared.
"""

import random
import struct
from collections.abc import Sequence

import numpy as np

from neon_services.ground.lsn import Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.records import carry_out
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.ingest.tip import TipState, encode_prepared
from neon_services.pageserver.keys import PAGE_SIZE, RelTag
from neon_services.pageserver.layers.values import IMAGE, WAL
from neon_services.pageserver.timeline.relations import encode_databases
from neon_services.pageserver.timeline.slru import encode_segments
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols import interpreted_metadata as md
from neon_services.wal.control_data import CHECKPOINT_SIZE
from neon_services.wal.redo import RedoRequest, RedoResult, RedoStatus
from simulation.loop import EPOCH_S, Clock

INITDB_LSN = Lsn(0x1000)

#: The pages of each relation.
Tables = dict[RelTag, list[bytes]]

_2000_S = 946_684_800
_FIRST_XID = 1024
_TRANSACTIONS = 5  # a minute
_TABLES, _TABLE_PAGES = 4, 128  # that stay
_DAILY_PAGES = 64
_HOT = 0.1  # share of the changes that go to one page
_CHANGE = struct.Struct("<H110s")  # where on the page, and what is there now
_COMMIT = np.dtype([("lsn", "<u8"), ("xid", "<u4"), ("committed", "?"), ("time", "<i8")])
_RECORD_HEADERS = 48  # bytes of WAL besides the change


class Redo:
    """A stand-in for Postgres's redo, in which a record is a new piece of a page."""

    async def apply(self, requests: Sequence[RedoRequest]) -> list[RedoResult]:
        """Return the reconstructed page of each request."""
        return [RedoResult(RedoStatus.OK, apply_changes(r.base or bytes(PAGE_SIZE), r.entries)) for r in requests]


def apply_changes(page: bytes, records: bytes) -> bytes:
    """The page after these records."""
    changed = bytearray(page)
    for at, content in _CHANGE.iter_unpack(records):
        changed[at : at + len(content)] = content
    return bytes(changed)


def initialise(timeline: Timeline) -> None:
    """Ingest the values that initdb leaves, except for the catalogs."""
    rows = RowBuilder(b"")
    rows.put_image(keys.CHECKPOINT, INITDB_LSN, bytes(CHECKPOINT_SIZE))
    rows.put_image(keys.DB_DIRECTORY, INITDB_LSN, encode_databases({}))
    rows.put_image(keys.TWOPHASE_DIRECTORY, INITDB_LSN, encode_prepared([], timeline.pg_version))
    for kind in range(len(keys.SLRU_DIRECTORIES)):
        rows.put_image(keys.slru_directory(kind), INITDB_LSN, encode_segments(set()))
    timeline.ingest(rows.finish(), INITDB_LSN, Lsn(0))


class LightUse:
    """The database. ``tables`` has the pages of each relation at the tip."""

    def __init__(self, rng: random.Random, clock: Clock) -> None:
        self._random = rng
        self._clock = clock
        self.tables: Tables = {}
        self.lsn = INITDB_LSN  #: the end of WAL
        self._previous = INITDB_LSN
        self._xid = _FIRST_XID
        self._commits: list[tuple[Lsn, int, bool, int]] = []  # since the last hand-over
        self._next_relation = 16384
        self._timeline: Timeline
        self._tip: TipState

    @property
    def live_bytes(self) -> int:
        """The size of all tables."""
        return PAGE_SIZE * sum(map(len, self.tables.values()))

    def snapshot(self) -> tuple[Lsn, Tables]:
        """The end of WAL, and what is true there."""
        return self.lsn, {tag: list(pages) for tag, pages in self.tables.items()}

    def _advance(self, size: int) -> Lsn:
        """Advance the LSN by one record with ``size`` bytes of payload, and return its end."""
        self._previous = self.lsn
        self.lsn = Lsn(self.lsn + (size + _RECORD_HEADERS + 7) // 8 * 8)
        return self.lsn

    async def attach(self, timeline: Timeline) -> None:
        """Direct further writes to this timeline, which must have all earlier ones."""
        self._timeline, self._tip = timeline, TipState(timeline)
        await self._tip.load()

    async def fill(self) -> None:
        """Make the tables that stay."""
        for _ in range(_TABLES):
            await self._create_table(_TABLE_PAGES)
        self._commit()
        await self._hand_over()

    async def begin_day(self) -> None:
        """A new table takes the place of yesterday's."""
        old = list(self.tables)[_TABLES:]
        for tag in old:
            del self.tables[tag]
            await self._tip.prefetch(tag._replace(fork=fork) for fork in range(4))
        await self._create_table(_DAILY_PAGES)
        self._commit(dropped=old)
        await self._hand_over()

    async def pass_minute(self) -> None:
        """Run one minute's transactions."""
        rng, tags = self._random, list(self.tables)
        for _ in range(_TRANSACTIONS):
            for _ in range(rng.choice((1, 1, 2))):
                hot = rng.random() < _HOT
                tag = tags[0] if hot else rng.choice(tags)
                pages = self.tables[tag]
                block = 0 if hot else rng.randrange(len(pages))
                change = _CHANGE.pack(rng.randrange(PAGE_SIZE - _CHANGE.size), rng.randbytes(_CHANGE.size - 2))
                self._tip.rows.put(keys.relation_block(tag, block), self._advance(len(change)), WAL, change)
                pages[block] = apply_changes(pages[block], change)
            self._commit()
        await self._hand_over()

    async def _create_table(self, blocks: int) -> None:
        tag = RelTag(keys.DEFAULT_TABLESPACE, 5, self._next_relation, keys.MAIN_FORK)
        self._next_relation += 1
        tip = self._tip
        await tip.prefetch([tag])
        carry_out(tip, md.SmgrCreate(tag), self._advance(16))
        pages = self.tables[tag] = [self._random.randbytes(PAGE_SIZE) for _ in range(blocks)]
        for block, page in enumerate(pages):
            tip.rows.put(keys.relation_block(tag, block), self._advance(PAGE_SIZE), IMAGE, page)
        tip.set_size(tag, blocks, self.lsn)

    def _commit(self, dropped: Sequence[RelTag] = ()) -> None:
        time_us = int((EPOCH_S - _2000_S + self._clock.now) * 1e6)
        lsn = self._advance(8)
        self._commits.append((lsn, self._xid, True, time_us))
        for tag in dropped:
            self._tip.drop_relation(tag, lsn)
        self._xid += 1

    async def _hand_over(self) -> None:
        tip, timeline = self._tip, self._timeline
        commits, self._commits = np.array(self._commits, _COMMIT), []
        await tip.prefetch_slru(keys.CLOG, commits)
        tip.change_slru(keys.CLOG, commits)
        timeline.ingest(tip.rows.finish(), self.lsn, self._previous)
        tip.publish()
        tip.forget_sizes()
        tip.rows = RowBuilder(b"")
        await timeline.ingest_backpressure()
