"""The basebackup of a timeline at an LSN: a tar of a data directory without relation data.

Invariant: ``global/pg_control`` comes after everything that a start needs, so a cut-off stream is noticed. All is read at one
LSN, so the directory is one consistent state.

With ``--skeleton`` (ours; for a compute that makes its own start from it) two members are added in front of pg_control,
``neon.relation_sizes`` (``{u32 spcnode, dbnode, relnode, forknum, nblocks}`` little-endian, for every relation fork) and
``neon.catalog_pages`` (see catalog_pages.py), and the WAL segment, 16 MiB of zeros that such a compute replaces, is left out.
A branch also has the empty member ``neon.branched``, and with ``--replica`` there is ``neon.open_transactions``.
With ``full`` (fullbackup) all relation files are in it, and a shutdown checkpoint: a stock Postgres starts on it.
"""

import contextlib
import io
import itertools
import operator
import re
import struct
import tarfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Container, Iterator
from dataclasses import dataclass, replace

import crc32c
import numpy as np

from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import (
    INVALID_LSN,
    WAL_SEGMENT_SIZE,
    XLOG_BLCKSZ,
    Lsn,
    format_lsn,
    page_header_size,
    segment_file_name,
    segment_number,
    skip_page_header,
)
from neon_services.ground.postgres_majors import postgres_major
from neon_services.pageserver import keys
from neon_services.pageserver.catalogs.catalog_pages import catalog_pages
from neon_services.pageserver.catalogs.dumped_files import dumped_files
from neon_services.pageserver.catalogs.shared_catalogs import stand_in_superuser
from neon_services.pageserver.ingest.open_transactions import read_open_transactions
from neon_services.pageserver.ingest.tip import decode_prepared, replication_origins
from neon_services.pageserver.keys import PAGE_SIZE, RelTag
from neon_services.pageserver.layers.values import expand_ranges
from neon_services.pageserver.page_service.gzip_stream import ZEROS, compressed
from neon_services.pageserver.page_service.lazy_slrus import lazy_segments
from neon_services.pageserver.page_service.slru_repair import LAST_MEMBERS_PAGE, UsedXids, with_wrapped_members
from neon_services.pageserver.timeline import slru
from neon_services.pageserver.timeline.inherited_settings import are_inherited
from neon_services.pageserver.timeline.timeline import MissingKey, Timeline
from neon_services.protocols.aux_files import (
    ALTER_SYSTEM,
    BRANCHED,
    CLEAN_STOP,
    HOT_PAGES,
    ORIGIN,
    ORIGINS_FILE,
    SOURCE_STATE,
    STATISTICS,
    UNLOGGED_EPOCH,
    decode_aux_files,
    is_aux_file,
)
from neon_services.protocols.clean_stop import CleanStop
from neon_services.protocols.follow import FOLLOWED, SUPERUSER_FILE
from neon_services.protocols.open_transactions import OPEN_TRANSACTIONS
from neon_services.protocols.packed_statistics import unpack
from neon_services.protocols.slru_pages import LAZY_KIND_FACTOR, LAZY_XACT, SLRU_PAGES_PER_SEGMENT, segment_path
from neon_services.wal.control_data import CheckPoint, ControlFile, DBState
from neon_services.wal.first_checkpoint import make_first_checkpoint
from neon_services.wal.framing import build_page_header

CHUNK_BYTES = 256 * 1024
_ARCHIVING = re.compile(rb"^archive_(mode|command|library) = .*\n", re.MULTILINE | re.IGNORECASE)
_DIRECTORIES = (
    *("global", "pg_wal/archive_status", "pg_commit_ts", "pg_dynshmem", "pg_notify", "pg_serial", "pg_snapshots"),
    *("pg_subtrans", "pg_twophase", "pg_multixact", "pg_multixact/members", "pg_multixact/offsets", "base", "base/1"),
    *("pg_replslot", "pg_tblspc", "pg_stat", "pg_stat_tmp", "pg_xact", "pg_logical", "pg_logical/snapshots"),
    "pg_logical/mappings",
)
_PG_HBA = b"""\
# TYPE  DATABASE        USER            ADDRESS                 METHOD
local   all             all                                     trust
host    all             all             127.0.0.1/32            trust
host    all             all             ::1/128                 trust
local   replication     all                                     trust
host    replication     all             127.0.0.1/32            trust
host    replication     all             ::1/128                 trust
"""
_SEGMENT_BLOCKS = 131072
_READ_BLOCKS = 512
_READ_SEGMENTS = 4
_SMALL_BLOCKS, _READ_FORKS = 16, 64
_ORIGINS_MAGIC = 0x1257DADE


class BasebackupRefused(NeonError):
    """A basebackup cannot be made at the requested LSN."""


@dataclass(frozen=True, slots=True)
class BasebackupOptions:
    """The options that select the contents and the format of a basebackup."""

    gzip: bool = False
    replica: bool = False  #: leave replication slots out
    skeleton: bool = False
    full: bool = False
    previous_lsn: Lsn | None = None  #: fullbackup: what the caller says that the record before was
    lazy_slrus: Container[int] = ()  #: the kinds whose old segments are left out; see slru_pages.LAZY_XACT
    catalog_pages: bool = True  #: whether a skeleton includes them; a compute that adopts its earlier files has them already
    catalogs_only: bool = False  #: limits a full basebackup to the catalogs; see protocols/major_upgrade.py
    packed_statistics: bool = False  #: the client unpacks them (protocols/packed_statistics.py)


async def basebackup(timeline: Timeline, lsn: Lsn, options: BasebackupOptions) -> AsyncGenerator[bytes, None]:
    """The tar in chunks. ``lsn`` has been waited for. Raises BasebackupRefused below the GC cutoff."""
    if timeline.eras and lsn <= timeline.eras[-1].last_lsn:
        raise BasebackupRefused(f"{format_lsn(lsn)} is before the upgrade to Postgres {timeline.pg_version}: use the ancestor")
    if lsn < timeline.consistent_lsn:
        raise BasebackupRefused(f"the first copy of the source is complete only at {format_lsn(timeline.consistent_lsn)}")
    if timeline.origin is not None and not (options.replica or options.full):
        raise BasebackupRefused("the timeline follows an outside Postgres, so no compute may write to it: create a branch")
    retention = timeline.retention_at(lsn)
    if not retention.keeps(lsn):
        raise BasebackupRefused(
            f"invalid basebackup lsn: {format_lsn(lsn)} is below the garbage collection cutoff "
            f"{format_lsn(retention.cutoff_lsn)}"
        )
    ready = bytearray()
    with retention.reading(lsn):
        parts = _Basebackup(timeline, lsn, options).parts()
        async for part in compressed(parts) if options.gzip else parts:
            ready += part
            while len(ready) >= CHUNK_BYTES:
                yield bytes(ready[:CHUNK_BYTES])
                del ready[:CHUNK_BYTES]
    if ready:
        yield bytes(ready)


class _Basebackup:
    def __init__(self, timeline: Timeline, lsn: Lsn, options: BasebackupOptions) -> None:
        self._timeline = timeline
        self._lsn = lsn
        self._options = options
        self._relations = timeline.relations
        self._mtime = int(time.time())
        # the tip may move while we read: what is known of it now belongs to the LSN
        self._previous_lsn = timeline.prev_record_lsn if lsn == timeline.last_record_lsn else INVALID_LSN
        self._files: dict[str, bytes] = {}
        self._clean_stop = CleanStop(lsn, INVALID_LSN, {})
        self._used_xids = UsedXids()

    async def parts(self) -> AsyncIterator[bytes]:
        major = self._timeline.pg_version
        await self._load_aux_files()
        directories = (*_DIRECTORIES, "pg_wal/summaries") if postgres_major(major).has_wal_summaries else _DIRECTORIES
        yield b"".join(self._directory(name) for name in directories)
        yield self._file("pg_hba.conf", _PG_HBA) + self._file("pg_ident.conf", b"")
        # a stock server takes it from there, compute_ctl from the aux file
        yield self._file("postgresql.auto.conf", self._files.pop(ALTER_SYSTEM, b"") if self._options.full else b"")
        async for part in self._slrus():
            yield part
        sizes = await self._relations.relation_sizes(self._lsn)
        async for part in self._databases(sizes):
            yield part
        yield await self._aux_files()
        if FOLLOWED in self._files and (superuser := await stand_in_superuser(self._timeline, self._lsn)):
            yield self._file(SUPERUSER_FILE, superuser.encode())
        yield await self._prepared_transactions()
        yield await self._replication_origins()
        signal = f"PREV LSN: {self._previous()}".encode()
        yield self._file("neon.signal", signal) + self._file("zenith.signal", signal)
        if self._options.skeleton:
            if BRANCHED in self._files or self._timeline.is_at_branch_point(self._lsn):
                yield self._file(BRANCHED, b"")
            if self._options.replica:
                yield self._file(OPEN_TRANSACTIONS, (await read_open_transactions(self._timeline, self._lsn)).encode())
            yield self._file("neon.relation_sizes", _size_rows(sizes))
            if self._options.catalog_pages:
                yield self._file("neon.catalog_pages", await catalog_pages(self._timeline, self._lsn, sizes))
        control = await self._control_file()
        if self._options.full:
            previous = self._options.previous_lsn or self._previous_lsn
            # the same export has the same bytes at any time
            time_s = ControlFile.parse(control).checkpoint.time
            start = make_first_checkpoint(control, self._lsn, previous, major, time_s=time_s)
            yield self._file("postgresql.conf", b"")
            for name, writes in start.segments.items():
                yield self._file(f"pg_wal/{name}", _segment(writes, start.control.xlog_seg_size))
            yield self._file("global/pg_control", start.control.to_bytes())
            yield bytes(2 * tarfile.BLOCKSIZE)
            return
        yield self._file("global/pg_control", control)
        if not self._options.skeleton:
            wal_file = segment_file_name(segment_number(self._lsn))
            yield self._member(f"pg_wal/{wal_file}", tarfile.REGTYPE, 0o600, WAL_SEGMENT_SIZE)
            for part in _first_segment_parts(self._lsn, major, int.from_bytes(control[:8], "little")):
                yield part
        yield bytes(2 * tarfile.BLOCKSIZE)

    # -- members

    def _directory(self, name: str) -> bytes:
        return self._member(name, tarfile.DIRTYPE, 0o755, 0)

    def _file(self, name: str, content: bytes) -> bytes:
        padding = bytes(-len(content) % tarfile.BLOCKSIZE)
        return b"".join((self._member(name, tarfile.REGTYPE, 0o600, len(content)), content, padding))

    def _member(self, name: str, kind: bytes, mode: int, size: int) -> bytes:
        info = tarfile.TarInfo(name)
        info.type, info.mode, info.size, info.mtime = kind, mode, size, self._mtime
        return info.tobuf(tarfile.GNU_FORMAT)

    async def _slrus(self) -> AsyncIterator[bytes]:
        left_out: list[int] = []
        prepared, replica, major = await self._prepared_xids(), self._options.replica, self._timeline.pg_version
        for kind, name in enumerate(keys.SLRU_DIRECTORIES):
            segments, lazy = dict(await slru.list_segments(self._timeline, kind, self._lsn)), set[int]()
            if kind in self._options.lazy_slrus:
                lazy = await lazy_segments(self._timeline, self._lsn, kind, segments, prepared, replica=replica)
                left_out += [kind * LAZY_KIND_FACTOR + segment for segment in sorted(lazy)]
            async for segment, content in self._segments(kind, [item for item in segments.items() if item[0] not in lazy]):
                if kind == keys.CLOG:
                    self._used_xids.note(segment, content)
                elif kind == keys.COMMIT_TS:  # a start skips transaction ids, maybe whole pages, and they may be asked for
                    content = content.ljust(SLRU_PAGES_PER_SEGMENT * PAGE_SIZE, b"\0")
                elif kind == keys.MULTIXACT_MEMBERS and segment == 0 and postgres_major(major).multixact_offset_size == 4:
                    last_segment, last_block = divmod(LAST_MEMBERS_PAGE, SLRU_PAGES_PER_SEGMENT)
                    if segments.get(last_segment, 0) > last_block:
                        last_page = await self._timeline.get(*keys.slru_page(kind, LAST_MEMBERS_PAGE), self._lsn)
                        content = with_wrapped_members(content, last_page)
                yield self._member(segment_path(name, segment, major), tarfile.REGTYPE, 0o600, len(content))
                yield content  # whole pages need no padding
        if left_out:
            yield self._file(LAZY_XACT, np.array(left_out, "<u4").tobytes())

    async def _prepared_xids(self) -> list[int]:
        directory = await self._timeline.get(*keys.TWOPHASE_DIRECTORY, self._lsn)
        return sorted(decode_prepared(directory, self._timeline.pg_version))

    async def _segments(self, kind: int, segments: list[tuple[int, int]]) -> AsyncIterator[tuple[int, bytes]]:
        for first in range(0, len(segments), _READ_SEGMENTS):
            some = segments[first : first + _READ_SEGMENTS]
            contents = await slru.read_segments(self._timeline, kind, some, self._lsn)
            for (segment, _), content in zip(some, contents, strict=True):
                yield segment, content

    async def _databases(self, sizes: dict[RelTag, int]) -> AsyncIterator[bytes]:
        version = str(self._timeline.pg_version).encode() + b"\n"
        by_database: dict[tuple[int, int], list[RelTag]] = {}
        for database, run in itertools.groupby(sizes, operator.itemgetter(0, 1)):
            by_database.setdefault(database, []).extend(run)
        for (spc, db), has_map in sorted((await self._relations.databases(self._lsn)).items()):
            tags = by_database.get((spc, db), [])
            if spc == keys.GLOBAL_TABLESPACE:
                yield self._file("PG_VERSION", version) + self._file("global/pg_filenode.map", await self._map(spc, db))
                directory = "global"
            elif spc != keys.DEFAULT_TABLESPACE:
                raise BasebackupRefused(f"tablespace {spc} of database {db} is not supported")
            elif not has_map and not tags:
                continue
            else:
                directory = f"base/{db}"
                yield self._directory(directory) if db != 1 else b""
                if has_map:
                    yield self._file(f"{directory}/PG_VERSION", version)
                    yield self._file(f"{directory}/pg_filenode.map", await self._map(spc, db))
                if self._options.catalogs_only:
                    dumped = await dumped_files(self._timeline, spc, db, self._lsn) if has_map else set()
                    for rel in sorted({tag.rel for tag in tags} - dumped):
                        yield self._file(f"{directory}/{rel}", b"")
                    tags = [tag for tag in tags if tag.rel in dumped]
            async for part in self._relation_files(directory, tags, sizes):
                yield part

    async def _map(self, spc: int, db: int) -> bytes:
        content = await self._timeline.get(*keys.relation_map(spc, db), self._lsn)
        expected = postgres_major(self._timeline.pg_version).relation_map_size
        if len(content) != expected:
            raise BasebackupRefused(f"the relation map of database {db} has {len(content)} bytes, not {expected}")
        return content

    async def _relation_files(self, directory: str, tags: list[RelTag], sizes: dict[RelTag, int]) -> AsyncIterator[bytes]:
        """Init forks, and unlogged relations as a clean stop has left them, else empty; with ``full`` all other forks."""
        kept = {} if self._options.replica else self._clean_stop.unlogged  # a standby cannot read them
        unlogged = {tag.rel for tag in tags if tag.fork == keys.INIT_FORK}
        together = {tag: sizes[tag] for tag in tags if tag.fork == keys.INIT_FORK}
        others = {fork: blocks for fork, blocks in kept.items() if fork._replace(fork=keys.INIT_FORK) in together}
        others |= {tag: sizes[tag] for tag in tags if tag.rel not in unlogged} if self._options.full else {}
        together |= {tag: blocks for tag, blocks in others.items() if blocks <= _SMALL_BLOCKS}
        async for tag, content in self._small_forks(list(together.items())):
            yield self._file(f"{directory}/{tag.file_name()}", content)
            if tag.fork == keys.INIT_FORK and tag._replace(fork=keys.MAIN_FORK) not in kept:
                yield self._file(f"{directory}/{tag.rel}", content)
        for tag in (tag for tag in others if tag not in together):
            for first in range(0, others[tag], _SEGMENT_BLOCKS):
                last = min(first + _SEGMENT_BLOCKS, others[tag])
                suffix = f".{first // _SEGMENT_BLOCKS}" if first else ""
                yield self._member(f"{directory}/{tag.file_name()}{suffix}", tarfile.REGTYPE, 0o600, (last - first) * PAGE_SIZE)
                for start in range(first, last, _READ_BLOCKS):
                    yield await self._blocks(tag, start, min(start + _READ_BLOCKS, last))

    async def _small_forks(self, forks: list[tuple[RelTag, int]]) -> AsyncIterator[tuple[RelTag, bytes]]:
        """Yield the contents of small forks, reading many at once.

        Most catalogs have a page or two, and a read costs as much as dozens of pages.
        """
        for first in range(0, len(forks), _READ_FORKS):
            some = forks[first : first + _READ_FORKS]
            content = io.BytesIO(await self._runs([(*keys.relation_block(tag, 0), blocks) for tag, blocks in some]))
            for tag, blocks in some:
                yield tag, content.read(blocks * PAGE_SIZE)

    async def _blocks(self, tag: RelTag, first: int, last: int) -> bytes:
        return await self._runs([(*keys.relation_block(tag, first), last - first)])

    async def _runs(self, runs: list[tuple[int, int, int]]) -> bytes:
        """The pages of these runs, each a first key and a count."""
        hi, lo, counts = np.array(runs, np.uint64).T
        run, numbers = expand_ranges(np.zeros(len(runs), np.int64), counts.astype(np.int64))
        pages = await self._timeline.get_many(hi[run], lo[run] + numbers.astype(np.uint64), self._lsn)
        for page in pages:
            if isinstance(page, Exception):
                raise page
        return b"".join(pages)

    async def _load_aux_files(self) -> None:
        start, end = keys.AUX_FILES_RANGE
        for _, _, value in await self._timeline.scan(*start, *end, self._lsn):
            self._files.update(decode_aux_files(value))
        mark = self._files.pop(CLEAN_STOP, b"")
        if mark and (clean_stop := CleanStop.decode(mark)).end_lsn == self._lsn:
            self._clean_stop = clean_stop
        else:
            for name in (*STATISTICS, UNLOGGED_EPOCH):
                self._files.pop(name, None)
        await self._leave_parents_archive_alone()
        await self._inherit_hot_pages()

    async def _inherit_hot_pages(self) -> None:
        """Add the parent's list of hot pages, but only for a branch's first start.

        After that, the pages that the branch has read itself are the better guess.
        """
        parent, (high, low) = self._timeline.ancestor, keys.aux_file(HOT_PAGES)
        if parent is None or not self._options.skeleton or not self._timeline.is_at_branch_point(self._lsn):
            return
        if self._lsn <= parent.last_record_lsn and parent.retention_at(self._lsn).keeps(self._lsn):
            for _, _, value in await parent.scan(high, low, high, low + 1, self._lsn):
                self._files.update(decode_aux_files(value))

    async def _leave_parents_archive_alone(self) -> None:
        """Remove inherited archiving settings.

        A branch's WAL segments have the names of its parent's, and would replace them in the parent's archive.
        """
        settings = self._files.get(ALTER_SYSTEM, b"")
        if _ARCHIVING.search(settings) and await are_inherited(self._timeline, settings):
            self._files[ALTER_SYSTEM] = _ARCHIVING.sub(b"", settings)

    async def _aux_files(self) -> bytes:
        parts, restart_lsns, directories = [], [], set()
        for path, content in sorted(self._files.items()):
            if not is_aux_file(path):  # stored before messages of SQL sessions were refused
                continue
            if path.startswith("pg_replslot/"):
                restart_lsn = int.from_bytes(content[96:104], "little")
                if self._options.replica or 0 < restart_lsn < self._timeline.ancestor_lsn:
                    continue  # a branch has no part in the replication of its parent
                if restart_lsn:
                    restart_lsns.append(restart_lsn)
            if path in (ORIGINS_FILE, SOURCE_STATE):
                continue
            parent = path.rpartition("/")[0]
            if parent and parent not in _DIRECTORIES and parent not in directories:
                directories.add(parent)
                parts.append(self._directory(parent))
            parts.append(self._file(path, content if self._options.packed_statistics else b"".join(unpack(path, content))))
        if restart_lsns:
            parts.append(self._file("restart.lsn", struct.pack("<Q", min(restart_lsns))))
        return b"".join(parts)

    async def _prepared_transactions(self) -> bytes:
        major = self._timeline.pg_version
        width = 2 * postgres_major(major).prepared_xid_size
        parts = []
        for xid in await self._prepared_xids():
            content = await self._timeline.get(*keys.twophase_file(xid), self._lsn)
            parts.append(self._file(f"pg_twophase/{xid:0{width}X}", content + struct.pack("<I", crc32c.crc32c(content))))
        return b"".join(parts)

    async def _replication_origins(self) -> bytes:
        origins = (await replication_origins(self._timeline, self._lsn)).items()
        content = struct.pack("<I", _ORIGINS_MAGIC)
        content += b"".join(ORIGIN.pack(origin, remote) for origin, remote in origins if remote)
        if len(content) == 4:
            return b""
        return self._file(ORIGINS_FILE, content + struct.pack("<I", crc32c.crc32c(content)))

    def _previous(self) -> str:
        previous = self._options.previous_lsn or self._previous_lsn
        if previous:
            return format_lsn(previous)
        return "none" if self._lsn == self._timeline.ancestor_lsn else "invalid"

    async def _control_file(self) -> bytes:
        stored = ControlFile.parse(await self._timeline.get(*keys.CONTROL_FILE, self._lsn))
        checkpoint = CheckPoint.parse(await self._timeline.get(*keys.CHECKPOINT, self._lsn))
        with contextlib.suppress(MissingKey):  # no server has changed them since initdb or the import
            stored = stored.with_parameters(await self._timeline.get(*keys.SERVER_PARAMETERS, self._lsn))
        next_xid = self._used_xids.first_unused(checkpoint.next_full_xid)
        if next_xid != checkpoint.next_full_xid and checkpoint.oldest_commit_ts_xid:
            checkpoint = replace(checkpoint, newest_commit_ts_xid=next_xid & 0xFFFF_FFFF)
        checkpoint = replace(checkpoint, redo=skip_page_header(self._lsn), next_full_xid=next_xid)
        return replace(
            stored,
            checkpoint=checkpoint,
            checkpoint_lsn=INVALID_LSN,
            unlogged_lsn=max(stored.unlogged_lsn, self._clean_stop.unlogged_lsn),
            track_commit_timestamp=checkpoint.oldest_commit_ts_xid != 0,  # a start reports what it changes
            state=DBState.SHUTDOWNED,
        ).to_bytes()


def _size_rows(sizes: dict[RelTag, int]) -> bytes:
    tags = np.fromiter(itertools.chain.from_iterable(sizes), "<u4").reshape(-1, 4)
    return np.column_stack((tags, np.fromiter(sizes.values(), "<u4"))).tobytes()


def _segment(writes: list[tuple[int, bytes]], size: int) -> bytes:
    segment = bytearray(size)
    for at, part in writes:
        segment[at : at + len(part)] = part
    return bytes(segment)


def first_segment(lsn: Lsn, pg_major: int, system_identifier: int) -> bytes:
    """The WAL segment that holds ``lsn``: zeros but for the page headers that lead to a record there."""
    return b"".join(_first_segment_parts(lsn, pg_major, system_identifier))


def _first_segment_parts(lsn: Lsn, pg_major: int, system_identifier: int) -> Iterator[bytes]:
    start, page = lsn - lsn % WAL_SEGMENT_SIZE, lsn - lsn % XLOG_BLCKSZ
    remaining = {start: 0, page: max(lsn % XLOG_BLCKSZ - page_header_size(page), 0)}  # by the page that has the header
    for first in range(start, start + WAL_SEGMENT_SIZE, len(ZEROS)):
        pages = [at for at in remaining if first <= at < first + len(ZEROS)]
        headers = (
            (
                at - first,
                build_page_header(at, pg_major=pg_major, system_identifier=system_identifier, remaining_len=remaining[at]),
            )
            for at in pages
        )
        yield _segment(list(headers), len(ZEROS)) if pages else ZEROS
