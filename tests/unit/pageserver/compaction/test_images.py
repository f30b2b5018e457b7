"""An image has every page that a permitted read can ask for."""

from pathlib import Path

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver import keys
from neon_services.pageserver.compaction.compact_and_gc import forget_history, maintain
from neon_services.pageserver.compaction.image_creation import partitions_of, write_images
from neon_services.pageserver.layers.values import IMAGE, split_key
from tests.unit.pageserver.compaction.test_garbage_collection import CONF, flushed, put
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
    await image(main, partitions_of(main)[0])
    assert await reader.get(*split_key(block(0)), reader.last_record_lsn) == b"x" * 8192
    await engine.crash()
