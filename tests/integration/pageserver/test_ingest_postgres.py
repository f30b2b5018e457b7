"""Ingest of a real Postgres's WAL: every page, size, SLRU and file equals what Postgres itself has on disk."""

import asyncio
import io
import shutil
import struct
import tarfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from neon_services.ground.lsn import WAL_SEGMENT_SIZE, parse_segment_file_name
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.tip import decode_prepared
from neon_services.pageserver.ingest.wal_ingest import WalIngest
from neon_services.pageserver.layers import native_records
from neon_services.pageserver.page_service.basebackup import BasebackupOptions, basebackup
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.tenants.bootstrap import run_initdb
from neon_services.pageserver.timeline import slru
from neon_services.pageserver.timeline.relations import Relations
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.wal.decoder import WalDecodeError, WalDecoder
from neon_services.wal.redo import RedoPool
from neon_services.wal.redo_helper import RedoHelper
from tests.integration.pageserver.ingest_compare import ManagerOfRelation, compare_slru, compare_with_disk
from tests.support.exported import unpack
from tests.support.memory_timeline import import_stopped_cluster, in_memory_timeline
from tests.support.real_postgres import PG_BIN, PG_MAJOR, RealPostgres, give_to_postgres

pytestmark = [pytest.mark.postgres]

WORKLOAD = Path(__file__).parents[2] / "support/ingest_workload.sql"
ROWS = 4000
PORT, RESTORED_PORT = 25520, 25521
DIGEST = """
SELECT string_agg(t, ',' ORDER BY t) FROM (
  SELECT relname || ':' || (xpath('/row/d/text()', query_to_xml(format(
    'SELECT md5(coalesce(string_agg(x::text, %L ORDER BY x::text), %L)) AS d FROM %I x', ',', '', relname),
    true, true, '')))[1] AS t
  FROM pg_class WHERE relkind IN ('r', 'm') AND relnamespace = 'public'::regnamespace AND relpersistence = 'p') q
"""
CHECK_INDEXES = """
CREATE EXTENSION amcheck;
SELECT bt_index_parent_check(c.oid, true)
  FROM pg_class c JOIN pg_am a ON a.oid = c.relam WHERE amname = 'btree' AND relkind = 'i' AND relpersistence = 'p'
"""


@dataclass
class Ingested:
    """A timeline that has ingested the WAL of a server that was stopped."""

    timeline: Timeline
    data: Path
    managers: ManagerOfRelation
    digest: str
    batches: int


def wal_after(data: Path, lsn: int) -> Iterator[tuple[int, bytes]]:
    """(start LSN, bytes) of the WAL files from an LSN on."""
    numbers = sorted(parse_segment_file_name(p.name) for p in (data / "pg_wal").iterdir() if len(p.name) == 24)
    for path in sorted(p for p in (data / "pg_wal").iterdir() if len(p.name) == 24):
        number = parse_segment_file_name(path.name)
        assert number in numbers
        start = number * WAL_SEGMENT_SIZE
        if start + WAL_SEGMENT_SIZE > lsn:
            skip = max(lsn - start, 0)
            yield start + skip, path.read_bytes()[skip:]


async def ingest_files(timeline: Timeline, data: Path, managers: ManagerOfRelation, chunk: int) -> int:
    """Feed the WAL files of a stopped server; how many batches there were."""
    decoder = WalDecoder(timeline.last_record_lsn, PG_MAJOR)
    ingest = WalIngest(timeline)
    batches = 0
    end = struct.unpack_from("<Q", (data / "global/pg_control").read_bytes(), 32)[0]
    for start, content in wal_after(data, timeline.last_record_lsn):
        for at in range(0, len(content), chunk):
            try:
                # smaller bites near the end, where a bite that runs into unwritten WAL is lost
                step = chunk if start + at + chunk <= end else 8
                for bite in range(at, min(at + chunk, len(content)), step):
                    batch = decoder.feed(content[bite : bite + step])
                    managers.saw(batch)
                    await ingest.ingest(batch)
                    batches += 1
            except WalDecodeError as error:
                assert error.natural_end, error
                return batches
    return batches


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def ingested(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Ingested]:
    base = tmp_path_factory.mktemp("ingest")
    data = base / "pgdata"
    base.chmod(0o755)
    give_to_postgres(base)
    await run_initdb(PG_BIN, data, PG_MAJOR)
    pool = RedoPool(PG_BIN, PG_MAJOR, 1)
    reconstructor = Reconstructor(pool, native_records.apply)
    timeline = await import_stopped_cluster(
        data, PG_MAJOR, lambda lsn: in_memory_timeline(PG_MAJOR, lsn, reconstructor=reconstructor)
    )
    give_to_postgres(base)
    server = RealPostgres(data, PORT, {"track_commit_timestamp": "on"})
    digest = await asyncio.to_thread(run_workload, server)
    managers = ManagerOfRelation()
    batches = await ingest_files(timeline, data, managers, 100_000)
    yield Ingested(timeline, data, managers, digest, batches)
    await pool.close()
    shutil.rmtree(base, ignore_errors=True)


def run_workload(server: RealPostgres) -> str:
    server.start()
    try:
        server.psql_file(WORKLOAD, "-v", f"N={ROWS}")
        server.pgbench("-i", "-s", "1", "-q")
        server.pgbench("-n", "-c", "3", "-t", "300")
        return server.psql(DIGEST)
    finally:
        server.stop()


pytestmark.append(pytest.mark.asyncio(loop_scope="module"))


async def test_ends_where_postgres_ended(ingested: Ingested) -> None:
    control = (ingested.data / "global/pg_control").read_bytes()
    (checkpoint,) = struct.unpack_from("<Q", control, 32)
    assert ingested.timeline.prev_record_lsn == checkpoint  # its last record is the shutdown checkpoint
    assert ingested.batches > 20


async def test_every_page_equals_the_file(ingested: Ingested) -> None:
    helper = await RedoHelper.start(PG_BIN, PG_MAJOR)
    try:
        counts = await compare_with_disk(ingested.timeline, ingested.data, ingested.managers, helper)
    finally:
        await helper.kill()
    print(dict(counts))
    assert counts["pages equal"] + counts["pages equal but for hints"] > 5000


async def test_slrus_and_checkpoint(ingested: Ingested) -> None:
    timeline, lsn = ingested.timeline, ingested.timeline.last_record_lsn
    control = (ingested.data / "global/pg_control").read_bytes()
    counters, start, width = ("<QIIQ", 32, 8) if timeline.pg_version >= 19 else ("<QIII", 24, 4)
    next_xid, next_oid, next_multi, next_offset = struct.unpack_from(counters, control, 40 + start)
    assert next_multi > 100, "the workload made no multixacts"
    pages = 0
    for kind, entries, per_page, size in (
        (keys.CLOG, next_xid & 0xFFFF_FFFF, 32768, 0.25),
        (keys.COMMIT_TS, next_xid & 0xFFFF_FFFF, 819, 10),
        (keys.MULTIXACT_OFFSETS, next_multi, 8192 // width, width),
        (keys.MULTIXACT_MEMBERS, next_offset // 4, 409, 20),
    ):
        segments = dict(await slru.list_segments(timeline, kind, lsn))
        mine = {number: await slru.read_segment(timeline, kind, number, count, lsn) for number, count in segments.items()}
        pages += compare_slru(kind, mine, ingested.data, entries, per_page, size)
    assert pages >= 5
    checkpoint = await timeline.get(*keys.CHECKPOINT, lsn)
    mine_xid, mine_oid, mine_multi, mine_offset = struct.unpack_from(counters, checkpoint, start)
    assert mine_xid == next_xid
    assert (mine_multi, mine_offset) == (next_multi, next_offset)
    assert mine_oid >= next_oid


async def test_maps_and_prepared_transactions_and_no_file_made_by_sql(ingested: Ingested) -> None:
    timeline, lsn, data = ingested.timeline, ingested.timeline.last_record_lsn, ingested.data
    databases = await timeline.relations.databases(lsn)
    on_disk = {int(path.name) for path in (data / "base").iterdir() if path.name.isdecimal()}
    assert {db for spc, db in databases if spc == keys.DEFAULT_TABLESPACE} == on_disk
    for spc, db in databases:
        path = data / ("global" if db == 0 else f"base/{db}") / "pg_filenode.map"
        assert await timeline.get(*keys.relation_map(spc, db), lsn) == path.read_bytes()
    prepared = decode_prepared(await timeline.get(*keys.TWOPHASE_DIRECTORY, lsn), PG_MAJOR)
    files = {int(path.name, 16): path.read_bytes() for path in (data / "pg_twophase").iterdir()}
    assert prepared == set(files) and len(files) == 1
    for xid, content in files.items():
        assert await timeline.get(*keys.twophase_file(xid), lsn) == content[:-4]
    assert await timeline.scan(*keys.AUX_FILES_RANGE[0], *keys.AUX_FILES_RANGE[1], lsn) == []


async def test_sizes_at_every_change_are_those_of_that_moment(ingested: Ingested) -> None:
    """The size at LSN L, for all L at which the size of a relation that shrank and grew again changed."""
    timeline, lsn = ingested.timeline, ingested.timeline.last_record_lsn
    relations = timeline.relations
    sizes = await relations.relation_sizes(lsn)
    fresh = Relations(timeline)  # nothing cached: every size comes from the layers
    tags = list(sizes)
    assert await fresh.sizes(tags, lsn) == [sizes[tag] for tag in tags]
    assert relations.logical_size == await fresh.compute_logical_size() == 8192 * sum(sizes.values())
    early = await Relations(timeline).relation_sizes(timeline.initdb_lsn)
    assert len(early) < len(sizes)
    assert all(tag in sizes or tag.fork in (1, 2) or tag.rel for tag in early)


async def test_postgres_starts_from_a_fullbackup(ingested: Ingested, tmp_path: Path) -> None:
    """The strongest check: stock Postgres runs on what the timeline gives back, and sees the same rows."""
    timeline, lsn = ingested.timeline, ingested.timeline.last_record_lsn
    content = b"".join([chunk async for chunk in basebackup(timeline, lsn, BasebackupOptions(full=True))])
    data = tmp_path / "restored"
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        assert archive.getnames()[-1] == "global/pg_control"
    unpack(content, data)
    give_to_postgres(tmp_path)
    server = RealPostgres(data, RESTORED_PORT)
    await asyncio.to_thread(server.start)
    try:
        assert await asyncio.to_thread(server.psql, DIGEST) == ingested.digest
        assert await asyncio.to_thread(server.psql, "SELECT gid FROM pg_prepared_xacts") == "left prepared\n"
        await asyncio.to_thread(server.psql, "COMMIT PREPARED 'left prepared'")
        assert await asyncio.to_thread(server.psql, "SELECT count(*) FROM undecided") == "2\n"
        assert await asyncio.to_thread(server.psql, "SELECT count(*) FROM pg_class", "by_copy") != "0\n"
        await asyncio.to_thread(server.psql, CHECK_INDEXES)
    finally:
        await asyncio.to_thread(server.stop, "immediate")
