"""The check of whole layer files finds every damage, and says truly what is lost with it."""

import random
from pathlib import Path

import numpy as np
import pytest

from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.pageserver import keys
from neon_services.pageserver.layers.check import Damage, find_damage
from neon_services.pageserver.layers.delta import write_level0
from neon_services.pageserver.layers.format import FOOTER_SIZE, HEADER_SIZE
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.maintenance.describe_loss import describe
from tests.unit.pageserver.layers.support import OWNER, THREADS, open_layer, random_layer, small_files


async def damage_of(
    content: bytes | bytearray, name: LayerName, size: int | None = None, timeline: TimelineId = OWNER.timeline_id
) -> list[Damage]:
    async def read(start: int, end: int) -> bytes:
        return bytes(content[start:end])

    return await find_damage(read, name, timeline, len(content) if size is None else size)


async def test_every_flipped_bit_and_every_other_length_is_found(tmp_path: Path) -> None:
    for name, path in small_files(tmp_path):
        good = path.read_bytes()
        assert await damage_of(good, name) == []
        for at in range(0, len(good), 1 if len(good) < 3000 else 7):
            bad = bytearray(good)
            bad[at] ^= 1 << at % 8
            (found,) = await damage_of(bad, name)
            whole = at < HEADER_SIZE or at >= len(good) - FOOTER_SIZE or "directory" in found.what
            assert whole == (found.lost == name and "block" not in found.what)
            assert await damage_of(good[:at], name, len(good))
        assert "longer" in (await damage_of(good + b"x", name, len(good)))[0].what


async def test_an_object_that_was_swapped_is_found(tmp_path: Path) -> None:
    (one, path), (other, _) = small_files(tmp_path)
    (found,) = await damage_of(path.read_bytes(), other)
    assert str(one) in found.what and found.lost == other
    (found,) = await damage_of(path.read_bytes(), one, timeline=TimelineId.generate())
    assert str(OWNER.timeline_id) in found.what


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
async def test_what_is_not_reported_as_lost_can_be_read(tmp_path: Path, seed: int) -> None:
    """Some bytes go bad; every value is either read as it was written or covered by what the check says."""
    rng = random.Random(seed)
    layer, rows = random_layer(rng, 9000, 3000)
    name, _ = write_level0(layer, tmp_path, OWNER, sync=False)
    path = tmp_path / name.local(1)
    content = bytearray(path.read_bytes())
    for _ in range(rng.choice((1, 3))):
        content[rng.randrange(HEADER_SIZE, len(content) * 99 // 100)] ^= 1
    path.write_bytes(content)
    damage = await damage_of(content, name)
    assert damage
    file, unread = open_layer(path, name), 0
    for hi, lo, lsn, _, _ in rng.sample(rows, 1000):
        key, at = np.array([hi], np.uint64), np.array([lsn], np.uint64)
        lost = any(
            each.lost.key_start <= hi << 64 | lo < each.lost.key_end and each.lost.lsn_start <= lsn < each.lost.lsn_end
            for each in damage
        )
        try:
            hits = await file.find(key, np.array([lo], np.uint64), at, at + np.uint64(1), THREADS)
            await file.fetch(hits.position, hits.length, THREADS)
        except CorruptionError:
            unread += 1
            assert lost
    assert unread < 1000, "the rest is still there"


def test_what_is_lost_is_said_in_words() -> None:
    def key(halves: tuple[int, int]) -> int:
        return halves[0] << 64 | halves[1]

    table = keys.RelTag(1663, 5, 16384, 0)
    blocks = key(keys.relation_block(table, 7)), key(keys.relation_block(table, 10))
    assert describe(LayerName.image(*blocks, 0x1_0000_0010)) == "relation 1663/5/16384 from block 7 to 9, as of 1/10"
    size = key(keys.relation_size(table))
    assert "from block 7 to its end" in describe(LayerName.image(blocks[0], size + 1, 1))
    assert describe(LayerName.delta(blocks[0], blocks[0] + 1, 16, 32)) == (
        "changes of block 7 of relation 1663/5/16384, from 0/10 to 0/1F"
    )
    assert describe(LayerName.level0(16, 32)) == "changes of all pages, from 0/10 to 0/1F"
    xact, checkpoint = key(keys.slru_page(keys.CLOG, 3)), key(keys.CHECKPOINT)
    assert describe(LayerName.image(xact, checkpoint + 1, 1)) == "everything from pg_xact to the checkpoint, as of 0/1"
