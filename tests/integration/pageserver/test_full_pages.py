"""Pages that ingest takes out of full-page records, against Postgres's redo of the same records."""

from dataclasses import replace

import numpy as np
import pytest

from neon_services.pageserver.ingest.wal_ingest import WalIngest
from neon_services.pageserver.keys import RelTag, relation_block
from neon_services.wal.decoder import WalDecoder
from neon_services.wal.full_pages import full_pages
from neon_services.wal.record_kinds import are_page_images
from neon_services.wal.redo import RedoPool, RedoRequest
from tests.support.wal_end import find_end_of_wal
from tests.unit.pageserver.ingest.wal_builder import empty_timeline
from tests.unit.wal.stock_postgres import bin_dir, stock_postgres

pytestmark = pytest.mark.postgres
_HOLE_OFFSET_AT = 8 + 24 + 6  # the LSN of the entry, the record's header, and the first block's up to its image's length


@pytest.fixture(scope="module")
def batch():
    """GIN logs 32 pages in a record, a hash index begins with empty pages, and the last index has compressed images."""
    with stock_postgres() as server:
        server.initdb()
        server.start()
        server.psql(
            "create table t as select g from generate_series(1, 20000) g; create index on t (g);"
            "create index on t using gin ((array[g])); create index on t using hash (g);"
            "set wal_compression = pglz; create index on t (g desc)"
        )
        server.stop()
        start, data = server.wal()
    end = find_end_of_wal(lambda lsn, n: data[lsn - start : lsn - start + n], start)
    return WalDecoder(start, 15).feed(data[: end - start])


def place(ref):
    return [int(ref[name]) for name in ("spc", "db", "rel", "fork", "blk")]


def request(batch, ref):
    at, length = (int(batch.records[name][ref["rec"]]) for name in ("blob_off", "tot_len"))
    return RedoRequest(*place(ref), None, batch.blob[at : at + (length + 15 & ~7)], 1)


async def test_pages_are_those_of_redo(batch):
    numbers, pages = full_pages(batch, batch.refs)
    pool = RedoPool(bin_dir(), 15)
    try:
        results = await pool.apply([request(batch, ref) for ref in batch.refs[numbers]])
    finally:
        await pool.close()
    assert [n for n, result in enumerate(results) if result.page != pages[n * 8192 : (n + 1) * 8192]] == []
    assert {1, 32} <= set(batch.records["nref"][batch.refs["rec"][numbers]].tolist())
    left = batch.records[np.delete(batch.refs, numbers)["rec"]]
    lengths = left["tot_len"][are_page_images(left)]
    assert lengths.min() < 200 and lengths.max() > 2048, "empty and compressed pages stay records"


@pytest.mark.parametrize("hole_offset", [8192, 65535])
def test_a_hole_outside_of_the_page_is_left_to_redo(batch, hole_offset):
    refs = batch.refs[full_pages(batch, batch.refs)[0]]
    refs, blob = refs[refs["block_id"] == 0], bytearray(batch.blob)
    for at in batch.records["blob_off"][refs["rec"]] + _HOLE_OFFSET_AT:
        blob[at : at + 2] = hole_offset.to_bytes(2, "little")
    assert len(refs) > 50 and full_pages(replace(batch, blob=bytes(blob)), refs)[1] == b""


async def test_ingest_keeps_the_pages_and_not_their_record(batch):
    number = np.flatnonzero(batch.records["nref"] == 32)[0]
    records, refs = batch.records[[number]], batch.refs[batch.refs["rec"] == number]
    records["first_ref"], refs["rec"] = 0, 0
    one, timeline = replace(batch, records=records, refs=refs), empty_timeline()
    before = timeline.in_memory_layers()[0].data_bytes
    await WalIngest(timeline).ingest(one)
    keys = [relation_block(RelTag(*place(ref)[:4]), int(ref["blk"])) for ref in refs]
    assert b"".join([await timeline.get(*key, timeline.last_record_lsn) for key in keys]) == full_pages(one, refs)[1]
    assert timeline.in_memory_layers()[0].data_bytes - before < 34 * 8192
