"""The files of a data directory as values at the LSN of its last checkpoint, or a little below.

Invariant: every relation fork, SLRU segment, relation map and prepared transaction becomes images up to that LSN; files that
only a running server needs (configuration, pg_internal.init, statistics) are left out, and the contents of unlogged tables.
Pieces with equal content, which initdb makes many of (three copies of each catalog), are stored once. Memory is bounded:
each batch has an LSN of its own, as long as there are some, so that layers can be written between them.
"""

import asyncio
import re
import struct
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.rows import RowBuilder
from neon_services.pageserver.ingest.tip import encode_prepared
from neon_services.pageserver.keys import FORK_SUFFIXES, PAGE_SIZE, RelTag
from neon_services.pageserver.layers.values import IMAGE, U64Array, ValueBatch
from neon_services.pageserver.timeline.relations import Databases, encode_databases
from neon_services.pageserver.timeline.slru import encode_segments
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.aux_files import ORIGIN, ORIGINS_FILE
from neon_services.wal.control_data import ControlFile

_RELATION_FILE = re.compile(r"(\d+)(_fsm|_vm|_init)?(?:\.(\d+))?")
_RELATION_MAP = "pg_filenode.map"
_SEGMENT_BLOCKS = 131072
_BATCH_BYTES = 16 << 20
_U32 = struct.Struct("<I")


async def import_data_directory(timeline: Timeline, data: Path, control: ControlFile, first_lsn: Lsn) -> None:
    """Ingest all files from ``first_lsn`` to the checkpoint; there is the timeline's last record then."""
    importer = FileImporter(timeline.pg_version, first_lsn, control.checkpoint_lsn)
    batches = _batches(importer, data, control)
    while (batch := await asyncio.to_thread(next, batches, None)) is not None:
        await ingest_batch(timeline, batch)
    timeline.relations.set_all(importer.sizes, control.checkpoint_lsn)


async def ingest_batch(timeline: Timeline, batch: ValueBatch) -> None:
    """Ingest a batch that a ``FileImporter`` has made, and wait if there is backpressure."""
    timeline.ingest(batch, Lsn(int(batch.lsn.max())), INVALID_LSN)
    await timeline.ingest_backpressure()


def read_data_directory(data: Path, pg_version: int, control: ControlFile) -> tuple[list[ValueBatch], dict[RelTag, int]]:
    """Return all values of a small data directory, and the sizes of its relations. This call blocks."""
    importer = FileImporter(pg_version, control.checkpoint_lsn, control.checkpoint_lsn)
    return list(_batches(importer, data, control)), importer.sizes


def _batches(importer: "FileImporter", data: Path, control: ControlFile) -> Iterator[ValueBatch]:
    if foreign := sorted(path.name for path in (data / "pg_tblspc").iterdir()):
        raise CorruptionError(f"the cluster to import has tablespace {foreign[0]}: only pg_default can be stored")
    for path in _stored_files(data):
        with path.open("rb") as file:
            for _ in range(0, max(1, path.stat().st_size), _BATCH_BYTES):
                if (batch := importer.add(str(path.relative_to(data)), file.read(_BATCH_BYTES))) is not None:
                    yield batch
    yield importer.finish(control)


def _stored_files(data: Path) -> Iterator[Path]:
    for directory in (data / "global", *sorted(path for path in (data / "base").iterdir() if path.name.isdecimal())):
        unlogged = {path.name.removesuffix("_init") for path in directory.glob("*_init")}
        for path in sorted(directory.iterdir()):
            match = _RELATION_FILE.fullmatch(path.name)
            if path.name == _RELATION_MAP or (match and (match[1] not in unlogged or match[2] == "_init")):
                yield path
    for name in (*keys.SLRU_DIRECTORIES, "pg_twophase"):
        yield from sorted((data / name).iterdir())
    if (data / ORIGINS_FILE).exists():
        yield data / ORIGINS_FILE


class FileImporter:
    """Takes the files in any order. Only a relation's may come in several pieces, one after the other."""

    def __init__(self, pg_version: int, first_lsn: Lsn, last_lsn: Lsn) -> None:
        self._pg_version = pg_version
        self._lsn, self._last_lsn = first_lsn, last_lsn
        self._databases: Databases = {}
        self.sizes: dict[RelTag, int] = {}
        self._segment_blocks: dict[tuple[RelTag, int], int] = {}
        self._slru_segments: list[set[int]] = [set() for _ in keys.SLRU_DIRECTORIES]
        self._prepared: set[int] = set()
        self._rows = RowBuilder(b"")
        self._bytes = 0
        self._seen: dict[bytes, int] = {}  # content of a file -> where it is in the data of this batch

    def add(self, path: str, content: bytes) -> ValueBatch | None:
        """The next piece of the file at this path in the data directory; a batch when one is full. Raises CorruptionError."""
        directory, _, name = path.rpartition("/")
        if directory in keys.SLRU_DIRECTORIES:
            self._slru(keys.SLRU_DIRECTORIES.index(directory), int(name, 16), content, path)
        elif directory == "pg_twophase":
            self._prepared.add(int(name, 16))
            self._rows.put_image(keys.twophase_file(int(name, 16)), self._lsn, content[:-4])  # without its CRC
        elif path == ORIGINS_FILE:
            self._origins(content)
        else:
            self._database_file(directory, name, content)
        return self._take_batch() if self._bytes > _BATCH_BYTES else None

    def resume(self) -> ValueBatch:
        """Prepare to receive all files except the relations again, and return the pending batch.

        The files' new content gets a later LSN than that batch.
        """
        for known in (*self._slru_segments, self._prepared):
            known.clear()
        return self._take_batch()

    def _take_batch(self) -> ValueBatch:
        batch, self._rows, self._bytes, self._seen = self._rows.finish(), RowBuilder(b""), 0, {}
        self._lsn = Lsn(min(self._lsn + 1, self._last_lsn))
        return batch

    def finish(self, control: ControlFile, *more: tuple[keys.Halves, bytes]) -> ValueBatch:
        """The last batch, with ``more`` values."""
        self._lsn = self._last_lsn
        for tag, blocks in self.sizes.items():
            self._rows.put_image(keys.relation_exists(tag), self._lsn, keys.RELATION_EXISTS)
            self._rows.put_image(keys.relation_size(tag), self._lsn, _U32.pack(blocks))
            # A base backup may have copied a segment before the relation grew into the next one.
            for segment in range((blocks - 1) // _SEGMENT_BLOCKS):
                if lacking := _SEGMENT_BLOCKS - self._segment_blocks.get((tag, segment), 0):
                    self._rows.put_zero_pages(*self._columns(tag, (segment + 1) * _SEGMENT_BLOCKS - lacking, lacking))
        for key, value in (
            *((keys.slru_directory(kind), encode_segments(segments)) for kind, segments in enumerate(self._slru_segments)),
            (keys.TWOPHASE_DIRECTORY, encode_prepared(self._prepared, self._pg_version)),
            (keys.DB_DIRECTORY, encode_databases(self._databases)),
            (keys.CONTROL_FILE, control.to_bytes()),
            (keys.CHECKPOINT, control.checkpoint.to_bytes()),
            *more,
        ):
            self._rows.put_image(key, self._lsn, value)
        return self._rows.finish()

    def _database_file(self, directory: str, name: str, content: bytes) -> None:
        place = (keys.GLOBAL_TABLESPACE, 0) if directory == "global" else (keys.DEFAULT_TABLESPACE, int(Path(directory).name))
        self._databases[place] = self._databases.get(place, False) or name == _RELATION_MAP
        if (match := _RELATION_FILE.fullmatch(name)) is None:
            self._rows.put_image(keys.relation_map(*place), self._lsn, content)
            return
        tag, segment = RelTag(*place, int(match[1]), FORK_SUFFIXES.index(match[2] or "")), int(match[3] or 0)
        blocks, rest = divmod(len(content), PAGE_SIZE)
        before = self._segment_blocks.get((tag, segment), 0)
        if rest:
            raise CorruptionError(f"{directory}/{name} has {rest} bytes after its last whole page")
        if before + blocks > _SEGMENT_BLOCKS:
            raise CorruptionError(f"{directory}/{name} is larger than a segment of 1 GiB")
        self.sizes.setdefault(tag, 0)
        if blocks:
            self._segment_blocks[tag, segment] = before + blocks
            self._pages(tag, segment * _SEGMENT_BLOCKS + before, content)

    def _pages(self, tag: RelTag, first_block: int, content: bytes) -> None:
        blocks = len(content) // PAGE_SIZE
        self.sizes[tag] = max(self.sizes[tag], first_block + blocks)
        offset = self._seen.get(content)
        if offset is None:
            offset = self._seen[content] = self._rows.add_data(content)
            self._bytes += len(content)
        offsets = np.arange(offset, offset + len(content), PAGE_SIZE, dtype=np.uint64)
        self._rows.put_columns(*self._columns(tag, first_block, blocks), IMAGE, offsets, PAGE_SIZE)

    def _columns(self, tag: RelTag, first_block: int, blocks: int) -> tuple[U64Array, U64Array, U64Array]:
        hi, lo = keys.relation_block(tag, first_block)
        numbers = np.arange(blocks, dtype=np.uint64)
        return np.full(blocks, hi, np.uint64), np.uint64(lo) + numbers, np.full(blocks, self._lsn, np.uint64)

    def _slru(self, kind: int, segment: int, content: bytes, path: str) -> None:
        if len(content) % PAGE_SIZE:
            raise CorruptionError(f"{path} has {len(content)} bytes, which is not a whole number of pages")
        self._slru_segments[kind].add(segment)
        self._bytes += len(content)
        for block in range(len(content) // PAGE_SIZE):
            page = content[block * PAGE_SIZE : (block + 1) * PAGE_SIZE]
            self._rows.put_image(keys.slru_block(kind, segment, block), self._lsn, page)
        self._rows.put_image(keys.slru_segment_size(kind, segment), self._lsn, _U32.pack(len(content) // PAGE_SIZE))

    def _origins(self, content: bytes) -> None:
        """Import the positions of replication origins.

        Without its position, a subscription would apply again the changes that its publisher has not seen confirmed.
        """
        count, rest = divmod(len(content) - 8, ORIGIN.size)  # between a magic number and a checksum
        if rest or count > 0xFFFF:
            raise CorruptionError(f"{ORIGINS_FILE} has an invalid size")
        for origin, position in ORIGIN.iter_unpack(content[4:-4]):
            self._rows.put_image(keys.replication_origin(origin), self._lsn, position.to_bytes(8, "big"))
