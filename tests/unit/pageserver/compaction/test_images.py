"""Whatever compaction writes, every permitted read gets the same pages."""

import asyncio
import random
from pathlib import Path

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver import keys
from neon_services.pageserver.compaction import compact_and_gc
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.compaction.detach import detach_from_ancestor
from neon_services.pageserver.compaction.image_creation import partitions_of, write_images
from neon_services.pageserver.layers.values import IMAGE, split_key
from neon_services.pageserver.timeline.inherited_settings import are_inherited
from neon_services.protocols.aux_files import ALTER_SYSTEM, encode_aux_file
from tests.harness.waiting import eventually
from tests.unit.pageserver.compaction.support import CONF, PAGE, flushed, put
from tests.unit.pageserver.engine_fixtures import Engine, new_shard

TABLE, PAGES = keys.RelTag(1663, 5, 16384, 0), 8


def block(number):
    high, low = keys.relation_block(TABLE, number)
    return high << 64 | low


def resize(timeline, pages):
    return put(timeline, block(keys.SIZE_BLOCK), pages.to_bytes(4, "little"), IMAGE)


async def image(timeline, partition):
    created = await write_images(timeline, partition.key_start, partition.key_end, partition.last_lsn, partition.size)
    timeline.replace_layers(add=created)


@pytest.mark.parametrize("is_truncated", [False, True])
async def test_a_late_image_keeps_the_pages_of_a_table_whose_size_at_that_lsn_is_collected(tmp_path: Path, is_truncated):
    """The size is in the table's last partition. Reads can make the image of another one due weeks after its last write."""
    engine = Engine(tmp_path, node_conf=CONF | {"compaction_threshold": 2})
    tenant = await engine.attach(new_shard())
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    for number in range(PAGES):
        put(main, block(number), bytes(8192), IMAGE)
    resize(main, PAGES)
    lsn = await main.freeze_and_flush()
    cut = [(0, block(4)), (block(4), 1 << 120)]
    main.replace_layers(add=[layer for start, end in cut for layer in await write_images(main, start, end, lsn, 0)])

    async def merge_two_flushes(key):
        for _ in range(2):
            await flushed(main, b"x" * 8192, key=key)
        assert await maintain(main)

    await merge_two_flushes(block(0))
    reader = main
    if is_truncated:  # then only a branch has the pages
        await flushed(main, b"x")
        reader = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id)
    resize(main, 0 if is_truncated else PAGES)
    await merge_two_flushes(block(7))
    await image(main, partitions_of(main)[1])
    await forget_history(main)
    main.branches.clear()  # as when the branch's index cannot be read for now
    await image(main, partitions_of(main)[0])
    assert await reader.get(*split_key(block(0)), reader.last_record_lsn) == b"x" * 8192
    await engine.crash()


@pytest.mark.parametrize("seed", range(3))
async def test_every_version_is_read_through_wide_deltas(tmp_path: Path, seed):
    """By the C reader, in a tree of several levels."""
    rng, shard = random.Random(seed), new_shard()
    conf = CONF | {"compaction_threshold": 2, "compaction_fanout": 3, "compaction_target_size": 1500}
    engine = Engine(tmp_path, node_conf=conf)
    main = await (await engine.attach(shard)).create_timeline(TimelineId.generate(), pg_version=15)
    pages = {block(number): rng.randbytes(500) for number in range(60)}
    for key, value in pages.items():
        put(main, key, value, IMAGE)
    versions, was_wide = {resize(main, len(pages)): dict(pages)}, False
    for _ in range(24):
        for key in rng.sample(list(pages), 10):
            pages[key] += (record := rng.randbytes(20))
            lsn = put(main, key, record)
        versions[lsn] = dict(pages)
        await main.freeze_and_flush()
        while await maintain(main):
            was_wide |= main.index().has_wide_deltas
    assert was_wide and main.layer_map.view.layers.root.children
    for lsn, expected in versions.items():
        assert await main.get_many(*zip(*map(split_key, expected), strict=True), lsn) == list(expected.values())
    await engine.tenants.shutdown()

    again = Engine(tmp_path, node_conf=conf | {"compaction_fanout": 0})
    again.tenants.start()
    main = (await again.tenant(shard)).get_timeline(main.timeline_id)
    while await maintain(main):
        await forget_history(main)
    assert not main.index().has_wide_deltas
    assert await main.get_many(*zip(*map(split_key, pages), strict=True), lsn) == list(pages.values())
    await again.crash()


async def test_reads_of_a_long_chain_end_at_a_near_ancestor(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(compact_and_gc, "DEPTH_MAX", 4)
    engine = Engine(tmp_path, node_conf=CONF)
    tenant = await engine.attach(new_shard())
    chain = [await tenant.create_timeline(TimelineId.generate(), pg_version=15)]
    for number in range(9):
        await flushed(chain[-1], b"%d" % number, key=PAGE + number)
        chain.append(await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=chain[-1].timeline_id))
    for timeline in chain:
        while await maintain(timeline):
            pass
    assert [any(name.is_image for name in one.layer_map.view.layers) for one in chain[1:]].count(True) == 2
    for timeline in chain[:7]:
        timeline.replace_layers(remove=timeline.layer_map.layers)
    values = [await chain[-1].get(*split_key(PAGE + number), chain[-1].last_record_lsn) for number in range(9)]
    assert values == [b"%d" % number for number in range(9)]
    await engine.crash()


async def test_a_detached_branch_still_knows_the_settings_that_it_inherited(tmp_path: Path):
    """Or it would begin to write into its parent's WAL archive."""
    engine, shard, settings = Engine(tmp_path, node_conf=CONF), new_shard(), b"archive_command = 'cp'"
    tenant = await engine.attach(shard)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    high, low = keys.aux_file(ALTER_SYSTEM)
    await flushed(main, encode_aux_file(ALTER_SYSTEM, settings), key=high << 64 | low)
    branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id)
    await detach_from_ancestor(branch)
    await engine.tenants.shutdown()
    again = Engine(tmp_path, node_conf=CONF)
    again.tenants.start()
    branch = (await again.tenant(shard)).get_timeline(branch.timeline_id)
    assert await are_inherited(branch, settings) and not await are_inherited(branch, b"archive_command = 'mv'")
    assert not await are_inherited(main, settings)
    await again.crash()


async def test_a_second_detach_waits_for_the_index_of_the_first(tmp_path: Path):
    """Its caller goes on to delete the ancestor."""
    engine, may_upload = Engine(tmp_path, node_conf=CONF), asyncio.Event()
    tenant = await engine.attach(new_shard())
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    branch = await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id)
    put_object, order = engine.remote.put, []

    async def put_slowly(key, content):
        if branch.ancestor is None:
            await may_upload.wait()
            order.append("index")
        await put_object(key, content)

    engine.remote.put = put_slowly
    first = asyncio.create_task(detach_from_ancestor(branch))
    await eventually(lambda: branch.ancestor is None, "the first detach")
    asyncio.get_running_loop().call_soon(may_upload.set)
    await detach_from_ancestor(branch)
    assert order == ["index"]
    await first
    await engine.crash()
