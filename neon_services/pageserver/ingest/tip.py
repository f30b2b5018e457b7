"""The state at a timeline's tip that ingest reads and changes: sizes, directories, checkpoint, prepared transactions.

Invariant: the state is the metadata at the LSN up to which rows have been put. Every change puts the rows that make a reader at
that LSN see it. What readers cache (relation sizes) is only published by ``publish``, after the rows are in the timeline. After
an error the state is worthless and must be loaded again.
"""

import logging
import struct
from collections.abc import Iterable

import numpy as np

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.ground.postgres_majors import postgres_major
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.checkpoint_state import CheckpointState
from neon_services.pageserver.ingest.clock import Clock, read_clock
from neon_services.pageserver.ingest.open_transactions import OpenTransactionsTip
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.ingest.slru_tips import ClogTip, CommitTsTip, MembersTip, OffsetsTip
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.timeline.relations import Databases, decode_databases, encode_databases
from neon_services.pageserver.timeline.slru import encode_segments, list_segments
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.slru_pages import SLRU_PAGES_PER_SEGMENT
from neon_services.wal.control_data import CHECKPOINT_SIZE

log = logging.getLogger(__name__)

_SLRU_KINDS = range(len(keys.SLRU_DIRECTORIES))
_DO_NOT_REPLICATE = 0xFFFF  # an origin id whose progress Postgres does not track
_U32 = struct.Struct("<I")


def encode_prepared(xids: Iterable[int], pg_major: int) -> bytes:
    """Neon's TwoPhaseDirectory: the number of prepared transactions (u64), then their ids; all big-endian."""
    numbers, size = sorted(xids), postgres_major(pg_major).prepared_xid_size
    return len(numbers).to_bytes(8, "big") + b"".join(xid.to_bytes(size, "big") for xid in numbers)


def decode_prepared(value: bytes, pg_major: int) -> set[int]:
    """The inverse of ``encode_prepared``. Raises CorruptionError."""
    size = postgres_major(pg_major).prepared_xid_size
    if len(value) < 8 or len(value) != 8 + size * int.from_bytes(value[:8], "big"):
        raise CorruptionError(
            f"the two-phase directory is malformed ({len(value)} bytes): restore the layer from remote storage"
        )
    return {int.from_bytes(value[at : at + size], "big") for at in range(8, len(value), size)}


async def replication_origins(timeline: Timeline, lsn: Lsn) -> dict[int, Lsn]:
    """The remote LSN of each replication origin; 0 for a dropped one."""
    start, end = keys.REPLICATION_ORIGINS_RANGE
    return {lo & 0xFFFF: Lsn(int.from_bytes(value, "big")) for _, lo, value in await timeline.scan(*start, *end, lsn)}


class TipState:
    """Metadata at the tip of one timeline."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self._relations = timeline.relations
        self.rows = RowBuilder(b"")
        self.checkpoint = CheckpointState(bytes(CHECKPOINT_SIZE))
        self.clock = Clock()
        self.open_transactions = OpenTransactionsTip()
        self._slrus = {slru.kind: slru(timeline) for slru in (ClogTip, CommitTsTip, OffsetsTip, MembersTip)}
        self._zeroings: dict[int, list[tuple[Lsn, bool, int]]] = {kind: [] for kind in _SLRU_KINDS}
        self.databases: Databases = {}
        self.prepared: set[int] = set()
        self._origins: dict[int, Lsn] = {}
        self._segments: dict[int, dict[int, int]] = {}  # SLRU kind -> segment -> pages
        self._sizes: dict[RelTag, int | None] = {}
        self._changed: dict[RelTag, Lsn] = {}  # fork -> LSN of its last change of size that is not published
        self._foreign_tablespaces: set[int] = set()

    @property
    def pg_major(self) -> int:
        return self._timeline.pg_version

    @property
    def consistent_lsn(self) -> Lsn:
        return Lsn(self._timeline.origin.consistent_lsn) if self._timeline.origin else INVALID_LSN

    async def load(self) -> None:
        """Read everything but sizes (which are read when needed) at the timeline's last record."""
        lsn = self._timeline.last_record_lsn
        self.checkpoint = CheckpointState(await self._timeline.get(*keys.CHECKPOINT, lsn))
        self.databases = decode_databases(await self._timeline.get(*keys.DB_DIRECTORY, lsn))
        self.prepared = decode_prepared(await self._timeline.get(*keys.TWOPHASE_DIRECTORY, lsn), self.pg_major)
        self._segments = {kind: dict(await list_segments(self._timeline, kind, lsn)) for kind in _SLRU_KINDS}
        self.clock = Clock(await read_clock(self._timeline, lsn))
        self.open_transactions = await OpenTransactionsTip.load(self._timeline, lsn)
        self._origins = await replication_origins(self._timeline, lsn)

    def publish(self) -> None:
        """Let readers see the new relation sizes, once the rows are in the timeline."""
        for tag, lsn in self._changed.items():
            self._relations.set_tip_size(tag, lsn, self._sizes[tag])
        self._changed.clear()

    # -- relations

    def forget_sizes(self) -> None:
        """Drop the cached relation sizes.

        Call this between batches, when all sizes are published and the timeline's relations know them.
        """
        self._sizes.clear()

    async def prefetch(self, tags: Iterable[RelTag]) -> None:
        """Make ``size_of`` work for these forks."""
        missing = [tag for tag in tags if tag not in self._sizes]
        if missing:
            sizes = await self._relations.sizes(missing, self._timeline.last_record_lsn)
            self._sizes.update(zip(missing, sizes, strict=True))

    def is_ours(self, spc: int) -> bool:
        """Whether relations of this tablespace are kept; says once that user-defined tablespaces are not."""
        if spc in (keys.DEFAULT_TABLESPACE, keys.GLOBAL_TABLESPACE):
            return True
        if spc not in self._foreign_tablespaces:
            self._foreign_tablespaces.add(spc)
            log.error(
                "timeline %s: WAL of user-defined tablespace %d is left out: only pg_default is stored", self._timeline, spc
            )
        return False

    def size_of(self, tag: RelTag) -> int | None:
        """Blocks of a fork that was prefetched; None when it does not exist."""
        return self._sizes[tag]

    def create_relation(self, tag: RelTag, lsn: Lsn) -> None:
        """Create an empty relation fork, unless it exists already."""
        if self._sizes[tag] is not None:
            return
        if (tag.spc, tag.db) not in self.databases:
            self.databases[tag.spc, tag.db] = False
            self._put_databases(lsn)
        self.rows.put_image(keys.relation_exists(tag), lsn, keys.RELATION_EXISTS)
        self.set_size(tag, 0, lsn)

    def set_size(self, tag: RelTag, blocks: int, lsn: Lsn) -> None:
        """Set the fork's size in blocks from this LSN on."""
        self.rows.put_image(keys.relation_size(tag), lsn, _U32.pack(blocks))
        self.size_was_put(tag, blocks, lsn)

    def size_was_put(self, tag: RelTag, blocks: int, lsn: Lsn) -> None:
        """Record a relation's size like ``set_size``, for a caller that has already added the row."""
        self._sizes[tag] = blocks
        self._changed[tag] = lsn

    def drop_relation(self, tag: RelTag, lsn: Lsn) -> None:
        """Drop a relation fork.

        Its pages stay in history but cannot be reached, and a new fork of that name starts with new pages.
        """
        if self._sizes[tag] is None:
            return
        self.rows.put_tombstone(keys.relation_exists(tag), lsn)
        self.rows.put_tombstone(keys.relation_size(tag), lsn)
        self._sizes[tag] = None
        self._changed[tag] = lsn

    def truncate_relation(self, tag: RelTag, blocks: int, lsn: Lsn) -> None:
        """Truncate the fork to at most this many blocks."""
        size = self._sizes[tag]
        if size is not None and size > blocks:
            self.set_size(tag, blocks, lsn)

    # -- databases

    def _put_databases(self, lsn: Lsn) -> None:
        self.rows.put_image(keys.DB_DIRECTORY, lsn, encode_databases(self.databases))

    def put_relation_map(self, spc: int, db: int, content: bytes, lsn: Lsn) -> None:
        """Store a database's pg_filenode.map."""
        if self.databases.get((spc, db)) is not True:
            self.databases[spc, db] = True
            self._put_databases(lsn)
        self.rows.put_image(keys.relation_map(spc, db), lsn, content)

    def register_database(self, spc: int, db: int, lsn: Lsn) -> None:
        """Record that the database exists, if only as an empty directory."""
        if (spc, db) not in self.databases:
            self.databases[spc, db] = False
            self._put_databases(lsn)

    def drop_database(self, spc: int, db: int, tags: Iterable[RelTag], lsn: Lsn) -> None:
        """Drop a database with its relations, whose ``tags`` must be prefetched."""
        for tag in tags:
            self.drop_relation(tag, lsn)
        if self.databases.pop((spc, db), None) is not None:
            self._put_databases(lsn)

    # -- SLRUs

    def slru_segments(self, kind: int) -> set[int]:
        """The segments that exist."""
        return set(self._segments[kind])

    def _kept_changes(self, kind: int, changes: np.ndarray) -> np.ndarray:
        if kind != keys.COMMIT_TS:
            return changes
        return changes.compress(changes["committed"]) if self.checkpoint.oldest_commit_ts_xid else changes[:0]

    async def prefetch_slru(self, kind: int, changes: np.ndarray) -> None:
        """Load the pages that these changes are on, so that they can get fresh images."""
        if len(changes := self._kept_changes(kind, changes)):
            sizes, pages = self._segments[kind], self._slrus[kind].first_changes(changes)
            await self._slrus[kind].prefetch(
                page for page in pages if page % SLRU_PAGES_PER_SEGMENT < sizes.get(page // SLRU_PAGES_PER_SEGMENT, 0)
            )

    def zero_slru_page(self, kind: int, page: int, lsn: Lsn) -> None:
        """Note a new page of zeros. ``change_slru`` puts it, because earlier changes must make their pages first."""
        self._zeroings[kind].append((lsn, True, page))

    def change_slru(self, kind: int, changes: np.ndarray) -> None:
        """Apply a table of changes (slru_tips.py), together with the pages of zeros of the same stretch of WAL."""
        slru, changes = self._slrus[kind], self._kept_changes(kind, changes)
        needed = [(lsn, False, page) for page, lsn in slru.first_changes(changes).items()] if len(changes) else []
        for lsn, is_zeroed, page in sorted(needed + self._zeroings[kind]):
            self.ensure_slru_page(kind, page, lsn, zeros=not is_zeroed)
            if is_zeroed:
                self._put_zero_slru_page(kind, page, lsn)
        self._zeroings[kind].clear()
        if len(changes):
            slru.put(self.rows, changes)
        slru.put_images(self.rows)

    def _put_zero_slru_page(self, kind: int, page: int, lsn: Lsn) -> None:
        self._slrus[kind].zeroed(page, lsn)
        self.rows.put_zero_page(keys.slru_page(kind, page), lsn)

    def ensure_slru_page(self, kind: int, page: int, lsn: Lsn, *, zeros: bool = True) -> None:
        """Make the page exist; new pages before it, and with ``zeros`` itself, are zeros."""
        segment, block = divmod(page, SLRU_PAGES_PER_SEGMENT)
        pages = self._segments[kind]
        size = pages.get(segment)
        if size is None:
            pages[segment] = size = 0
            self.rows.put_image(keys.slru_directory(kind), lsn, encode_segments(set(pages)))
        if block < size:
            return
        pages[segment] = block + 1
        self.rows.put_image(keys.slru_segment_size(kind, segment), lsn, _U32.pack(block + 1))
        for gap in range(size, block + 1 if zeros else block):
            self._put_zero_slru_page(kind, page - block + gap, lsn)

    def drop_slru_segments(self, kind: int, segments: set[int], lsn: Lsn) -> None:
        """Drop segments of an SLRU."""
        present = segments & set(self._segments[kind])
        if not present:
            return
        self._slrus[kind].forget(present)
        for segment in present:
            del self._segments[kind][segment]
            self.rows.put_tombstone(keys.slru_segment_size(kind, segment), lsn)
        self.rows.put_image(keys.slru_directory(kind), lsn, encode_segments(set(self._segments[kind])))

    # -- prepared transactions, replication origins and the checkpoint

    def _prepared_id(self, xid: int) -> int:
        """Return the ID by which this major version names the state file of a prepared transaction."""
        return self.checkpoint.full_xid(xid) if postgres_major(self.pg_major).prepared_xid_size == 8 else xid

    def put_prepared(self, xid: int, content: bytes, lsn: Lsn) -> None:
        """Store a prepared transaction. ``content`` is its state file without the checksum."""
        self.prepared.add(self._prepared_id(xid))
        self.rows.put_image(keys.TWOPHASE_DIRECTORY, lsn, encode_prepared(self.prepared, self.pg_major))
        self.rows.put_image(keys.twophase_file(self._prepared_id(xid)), lsn, content)

    def drop_prepared(self, xid: int, lsn: Lsn) -> None:
        """Drop a prepared transaction that was committed or rolled back."""
        prepared = self._prepared_id(xid)
        if prepared in self.prepared:
            self.prepared.discard(prepared)
            self.rows.put_image(keys.TWOPHASE_DIRECTORY, lsn, encode_prepared(self.prepared, self.pg_major))
            self.rows.put_tombstone(keys.twophase_file(prepared), lsn)

    def oldest_prepared_xid(self) -> int | None:
        """The oldest prepared transaction, 32 bits."""
        full = [self.checkpoint.full_xid(xid & 0xFFFF_FFFF) for xid in self.prepared]
        return min(full) & 0xFFFF_FFFF if full else None

    def put_replication_origin(self, origin_id: int, remote_lsn: Lsn, lsn: Lsn) -> None:
        """Store the position that a subscription has reached, or 0 if its origin was dropped."""
        self._origins[origin_id] = remote_lsn
        self.rows.put_image(keys.replication_origin(origin_id), lsn, remote_lsn.to_bytes(8, "big"))

    def advance_replication_origins(self, ends: np.ndarray) -> None:
        """Advance origins at the ends of replicated transactions. As in Postgres, an origin never moves back."""
        for origin_id in set(ends["origin"].tolist()) - {0, _DO_NOT_REPLICATE}:
            own = ends.compress(ends["origin"] == origin_id)
            reached = np.maximum.accumulate(np.append(np.uint64(self._origins.get(origin_id, 0)), own["remote_lsn"]))
            if (moves := reached[1:] > reached[:-1]).any():
                self._origins[origin_id] = Lsn(int(reached[-1]))
                self.rows.put_versions(keys.replication_origin(origin_id), own["lsn"][moves], reached[1:][moves].astype(">u8"))

    def put_checkpoint_if_changed(self, lsn: Lsn) -> None:
        """Write the checkpoint value when a record changed it."""
        if self.checkpoint.dirty:
            self.rows.put_image(keys.CHECKPOINT, lsn, self.checkpoint.take())
