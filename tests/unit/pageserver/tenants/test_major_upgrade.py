"""What the pageserver refuses at a major upgrade: the files come from an endpoint's sandbox."""

import dataclasses
import random

import pytest

from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.ids import TimelineId
from neon_services.pageserver.layers.values import WAL
from neon_services.pageserver.read.reconstruct import RedoFailed
from neon_services.pageserver.tenants.major_upgrade import import_upgrade
from neon_services.protocols.major_upgrade import INHERITED
from neon_services.wal.control_data import DBState
from tests.unit.pageserver.page_service.fake_helper import REFUSE
from tests.unit.pageserver.page_service.thread_fixtures import (
    TAG,
    block_keys,
    by_python,
    by_threads,
    record,
    row,
    thread_engine,
    write,
)
from tests.unit.wal.stopped_cluster import CONTROL

STOPPED = b"global/pg_control\0" + dataclasses.replace(CONTROL, state=DBState.SHUTDOWNED).to_bytes()
END = INHERITED.encode() + b"\0"


@pytest.mark.parametrize(
    ("messages", "major", "error"),
    [
        ([b"../outside\0x", STOPPED, END], 16, "'../outside' is not a file of an upgraded data directory"),
        ([b"base/5/../../../outside\0x", STOPPED, END], 16, "is not a file of an upgraded data directory"),
        ([b"postgresql.conf\0x", STOPPED, END], 16, "is not a file of an upgraded data directory"),
        ([STOPPED], 16, "is incomplete"),
        ([STOPPED, END], 17, "no upgrade to Postgres 17"),
        ([STOPPED, END + b"base/5/777\n"], 16, "has no relation base/5/777"),
    ],
)
async def test_a_refused_upgrade_leaves_no_timeline_and_no_file(tmp_path, messages, major, error):
    async def received():
        for message in messages:
            yield message

    async with thread_engine(tmp_path / "engine") as engine:
        old, work = await engine.make_timeline(random.Random(1)), tmp_path / "work"
        lsn = old.last_record_lsn
        with pytest.raises(ProtocolViolation, match=error):
            await engine.last_tenant.upgrade_timeline(
                TimelineId.generate(), old, lsn, lambda make: import_upgrade(received(), work, old, lsn, major, make)
            )
        assert list(engine.last_tenant.timelines.values()) == [old]
        assert not list(work.iterdir())


async def test_a_page_that_the_old_major_cannot_make_is_an_error_in_the_new_one(tmp_path):
    rng = random.Random(2)
    async with thread_engine(tmp_path) as engine:
        old = await engine.make_timeline(rng)
        write(old, [(*row(rng, TAG, 1, WAL)[:-1], record(REFUSE))])
        new = await engine.upgrade(old)
        lsn = write(new, [row(rng, TAG, block, WAL) for block in (0, 1)])
        for route in (by_python, by_threads):
            assert [page is not None for page in await route(new, [0, 1], lsn)] == [True, False]
        (hi,), (lo,) = block_keys([1], TAG)
        with pytest.raises(RedoFailed, match="refused"):
            await new.get(int(hi), int(lo), lsn)
