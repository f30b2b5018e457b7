"""The files of a stopped data directory as values at the LSN of its last checkpoint, or a little below.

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
from neon_services.pageserver.layers.values import IMAGE, ValueBatch
from neon_services.pageserver.timeline.relations import Databases, encode_databases
from neon_services.pageserver.timeline.slru import encode_segments
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols.aux_files import ORIGIN, ORIGINS_FILE
from neon_services.wal.control_data import ControlFile

_RELATION_FILE = re.compile(r"(\d+)(_fsm|_vm|_init)?(?:\.(\d+))?")
_SEGMENT_BLOCKS = 131072
_BATCH_BYTES = 16 << 20
_U32 = struct.Struct("<I")


async def import_data_directory(timeline: Timeline, data: Path, control: ControlFile, first_lsn: Lsn) -> None:
    """Ingest all files from ``first_lsn`` to the checkpoint; there is the timeline's last record then."""
    importer = _Importer(timeline.pg_version, data, first_lsn, control)
    batches = importer.batches()
    while True:
        batch = await asyncio.to_thread(next, batches, None)
        if batch is None:
            break
        timeline.ingest(batch, Lsn(int(batch.lsn.max())), INVALID_LSN)
        await timeline.ingest_backpressure()
    timeline.relations.set_all(importer.sizes, control.checkpoint_lsn)


def read_data_directory(data: Path, pg_version: int, control: ControlFile) -> tuple[list[ValueBatch], dict[RelTag, int]]:
    """All values of a small directory, and the sizes of its relations. Blocks."""
    importer = _Importer(pg_version, data, control.checkpoint_lsn, control)
    return list(importer.batches()), importer.sizes


class _Importer:
    def __init__(self, pg_version: int, data: Path, first_lsn: Lsn, control: ControlFile) -> None:
        self._pg_version = pg_version
        self._data = data
        self._lsn = first_lsn
        self._control = control
        self._databases: Databases = {}
        self.sizes: dict[RelTag, int] = {}
        self._rows = RowBuilder(b"")
        self._bytes = 0
        self._seen: dict[bytes, int] = {}  # content of a file -> where it is in the data of this batch

    def batches(self) -> Iterator[ValueBatch]:
        """All rows, in batches of limited size."""
        yield from self._directory(self._data / "global", keys.GLOBAL_TABLESPACE, 0)
        for path in sorted((self._data / "base").iterdir()):
            if path.name.isdecimal():
                yield from self._directory(path, keys.DEFAULT_TABLESPACE, int(path.name))
        foreign = sorted(path.name for path in (self._data / "pg_tblspc").iterdir())
        if foreign:
            raise CorruptionError(f"the cluster to import has tablespace {foreign[0]}: only pg_default can be stored")
        self._lsn = self._control.checkpoint_lsn
        for tag, blocks in self.sizes.items():
            self._rows.put_image(keys.relation_exists(tag), self._lsn, keys.RELATION_EXISTS)
            self._rows.put_image(keys.relation_size(tag), self._lsn, _U32.pack(blocks))
        for kind, directory in enumerate(keys.SLRU_DIRECTORIES):
            self._slru(kind, self._data / directory)
        self._twophase()
        self._origins(self._data / ORIGINS_FILE)
        self._rows.put_image(keys.DB_DIRECTORY, self._lsn, encode_databases(self._databases))
        self._rows.put_image(keys.CONTROL_FILE, self._lsn, self._control.to_bytes())
        self._rows.put_image(keys.CHECKPOINT, self._lsn, self._control.checkpoint.to_bytes())
        yield self._rows.finish()

    def _directory(self, directory: Path, spc: int, db: int) -> Iterator[ValueBatch]:
        self._databases[spc, db] = False
        unlogged = {path.name.removesuffix("_init") for path in directory.glob("*_init")}
        for path in sorted(directory.iterdir()):
            if path.name == "pg_filenode.map":
                self._databases[spc, db] = True
                self._rows.put_image(keys.relation_map(spc, db), self._lsn, path.read_bytes())
                continue
            match = _RELATION_FILE.fullmatch(path.name)
            if match is None:
                continue
            if match[1] in unlogged and match[2] != "_init":
                continue
            tag = RelTag(spc, db, int(match[1]), FORK_SUFFIXES.index(match[2] or ""))
            first_block = int(match[3] or 0) * _SEGMENT_BLOCKS
            self.sizes.setdefault(tag, 0)
            with path.open("rb") as file:
                while content := file.read(_BATCH_BYTES):
                    self._pages(tag, first_block, content, path)
                    first_block += len(content) // PAGE_SIZE
                    if self._bytes > _BATCH_BYTES:
                        yield self._rows.finish()
                        self._rows, self._bytes, self._seen = RowBuilder(b""), 0, {}
                        self._lsn = Lsn(min(self._lsn + 1, self._control.checkpoint_lsn))

    def _pages(self, tag: RelTag, first_block: int, content: bytes, path: Path) -> None:
        blocks, rest = divmod(len(content), PAGE_SIZE)
        if rest:
            raise CorruptionError(f"{path} has {rest} bytes after its last whole page")
        self.sizes[tag] = max(self.sizes[tag], first_block + blocks)
        offset = self._seen.get(content)
        if offset is None:
            offset = self._seen[content] = self._rows.add_data(content)
            self._bytes += len(content)
        hi, lo = keys.relation_block(tag, first_block)
        numbers = np.arange(blocks, dtype=np.uint64)
        self._rows.put_columns(
            np.full(blocks, hi, np.uint64),
            np.uint64(lo) + numbers,
            np.full(blocks, self._lsn, np.uint64),
            IMAGE,
            np.uint64(offset) + numbers * np.uint64(PAGE_SIZE),
            PAGE_SIZE,
        )

    def _slru(self, kind: int, directory: Path) -> None:
        segments: set[int] = set()
        for path in sorted(directory.iterdir()):
            content = path.read_bytes()
            if len(content) % PAGE_SIZE:
                raise CorruptionError(f"{path} has {len(content)} bytes, which is not a whole number of pages")
            segment = int(path.name, 16)
            segments.add(segment)
            for block in range(len(content) // PAGE_SIZE):
                page = content[block * PAGE_SIZE : (block + 1) * PAGE_SIZE]
                self._rows.put_image(keys.slru_block(kind, segment, block), self._lsn, page)
            self._rows.put_image(keys.slru_segment_size(kind, segment), self._lsn, _U32.pack(len(content) // PAGE_SIZE))
        self._rows.put_image(keys.slru_directory(kind), self._lsn, encode_segments(segments))

    def _origins(self, path: Path) -> None:
        """Without its position, a subscription would apply again what its publisher has not seen confirmed."""
        if not path.exists():
            return
        count, rest = divmod(path.stat().st_size - 8, ORIGIN.size)  # between a magic number and a checksum
        if rest or count > 0xFFFF:
            raise CorruptionError(f"{path} has an invalid size")
        for origin, position in ORIGIN.iter_unpack(path.read_bytes()[4:-4]):
            self._rows.put_image(keys.replication_origin(origin), self._lsn, position.to_bytes(8, "big"))

    def _twophase(self) -> None:
        prepared: set[int] = set()
        for path in sorted((self._data / "pg_twophase").iterdir()):
            xid = int(path.name, 16)
            prepared.add(xid)
            self._rows.put_image(keys.twophase_file(xid), self._lsn, path.read_bytes()[:-4])  # without its CRC
        self._rows.put_image(keys.TWOPHASE_DIRECTORY, self._lsn, encode_prepared(prepared, self._pg_version))
