"""Layers that no index names are found, and nothing is deleted that somebody may still name."""

import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from neon_services.ground.ids import TimelineId
from neon_services.pageserver.layers.remote_layout import index_key, timeline_prefix
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.storage_scrubber.unnamed import Unnamed, find_unnamed
from tests.unit.pageserver.engine_fixtures import Engine, new_shard
from tests.unit.pageserver.remote.support import CONF, rewrite, write

DAY_S = 24 * 3600.0


class Scene:
    """A timeline that four attachments have written, of which three have left layers behind."""

    def __init__(self, engine: Engine, timeline: Timeline) -> None:
        self.engine = engine
        self.timeline = timeline
        self.prefix = timeline_prefix(timeline.owner.shard, timeline.timeline_id)
        self.directory = engine.base / "remote" / self.prefix

    async def unnamed(self, grace_s: float = DAY_S) -> list[Unnamed]:
        shard = self.timeline.owner.shard
        return await find_unnamed(self.engine.remote, shard.tenant_id, [shard], grace_s)

    def grow_old(self) -> None:
        for path in self.directory.iterdir():
            os.utime(path, (1, 1))


@pytest.fixture
async def scene(tmp_path: Path) -> AsyncIterator[Scene]:
    shard, main = new_shard(), TimelineId.generate()
    engine = Engine(tmp_path, node_conf=CONF)
    timeline = await (await engine.attach(shard, 1)).create_timeline(main, pg_version=15)
    for generation in range(2, 5):
        timeline = (await engine.attach(shard, generation, "AttachedMulti")).get_timeline(main)
        await write(timeline, 3)
        await rewrite(timeline)
        await timeline.uploads.wait(10)
    made = Scene(engine, timeline)
    made.grow_old()
    yield made
    await engine.crash()


async def test_what_may_go_is_needed_by_nobody(scene: Scene) -> None:
    found = await scene.unnamed()
    free = {each.stored.key for each in found if not each.kept}
    kept = {each.stored.key: each.kept for each in found if each.kept}
    assert free and kept and all("newest attachment" in reason for reason in kept.values())
    assert all(key.endswith("-00000004") for key in kept) and not any(key.endswith("-00000004") for key in free)
    await scene.engine.remote.delete(sorted(free))
    await scene.engine.crash()
    shutil.rmtree(scene.engine.base / "tenants")
    again = Engine(scene.engine.base, node_conf=CONF)
    timeline = (await again.attach(scene.timeline.owner.shard, 5)).get_timeline(scene.timeline.timeline_id)
    assert (await timeline.get(0, 2, timeline.last_record_lsn)).count(b",") == 9
    await again.crash()


async def test_the_young_stay(scene: Scene) -> None:
    free = [each.stored.key for each in await scene.unnamed() if not each.kept]
    os.utime(scene.engine.base / "remote" / free[0])
    assert [each.stored.key for each in await scene.unnamed() if "grace" in each.kept] == free[:1]
    assert not [each for each in await scene.unnamed(grace_s=0) if "grace" in each.kept]


@pytest.mark.parametrize("generation", [1, 4])
async def test_nothing_goes_when_an_index_is_damaged(scene: Scene, generation: int) -> None:
    path = scene.directory / f"index_part.json-{generation:08x}"
    path.write_bytes(path.read_bytes().replace(b'"file_size":', b'"file_size":1'))
    found = await scene.unnamed()
    assert found and all("cannot be read" in each.kept for each in found)


async def test_nothing_goes_without_an_index(scene: Scene) -> None:
    """Its layers are all that is left of it, or somebody is making it; a claim or the mark of a deletion is none either."""
    for path in scene.directory.glob("index_part.json*"):
        path.unlink()
    own = scene.engine.base / "remote" / index_key(scene.timeline.owner)
    for content in (None, b'{"claimed": true}', b'{"deleted": 1}'):
        if content is not None:
            own.write_bytes(content)
        found = await scene.unnamed(grace_s=0)
        assert len(found) == len(list(scene.directory.glob("0*"))) and all("no index" in each.kept for each in found)


async def test_a_claim_is_no_index(scene: Scene) -> None:
    """Whoever has claimed the timeline may still read an index that names more than the present one."""
    await scene.engine.remote.put(f"{scene.prefix}index_part.json-00000005", b'{"claimed": true}')
    found = await scene.unnamed()
    assert found and all(each.kept for each in found if each.stored.key.endswith("-00000004"))


async def test_what_only_an_older_index_names_stays(scene: Scene) -> None:
    """Whoever has to mend a damaged index needs it."""
    before = {each.stored.key for each in await scene.unnamed()}
    for path in scene.directory.glob("index_part.json-0000000[123]"):
        path.unlink()
    assert before < {each.stored.key for each in await scene.unnamed()}
