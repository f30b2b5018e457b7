"""A damaged copy of a layer is mended from the other one, wherever the damage is, and two damaged ones are left to a person."""

import asyncio
from pathlib import Path

import pytest

from neon_services.pageserver.layers.remote_layout import index_key
from neon_services.pageserver.maintenance import scrubber
from neon_services.pageserver.maintenance.repair import scrub_layer, scrub_timeline
from neon_services.pageserver.maintenance.scrubber import Pace, Position, Scrubber
from neon_services.pageserver.remote.index_part import IndexPart
from neon_services.pageserver.timeline.timeline import Timeline
from tests.unit.pageserver.engine_fixtures import Engine
from tests.unit.pageserver.maintenance.support import DAMAGES, copies, flip, newest, some_timeline


@pytest.mark.long
@pytest.mark.parametrize("kind", DAMAGES)
async def test_one_damaged_copy_is_mended_from_the_other(tmp_path: Path, kind: str) -> None:
    engine = Engine(tmp_path)
    timeline = await some_timeline(engine)
    assert await scrub_timeline(timeline) == (len(timeline.layer_map.layers), [])
    layer, other = newest(timeline)
    good = layer.path.read_bytes()
    for number, name in enumerate(("local", "object")):
        DAMAGES[kind](copies(engine, layer)[number], copies(engine, other)[number])
        _, (found,) = await scrub_timeline(timeline)
        assert (found.copy, found.mended) == (name, True)
        assert [path.read_bytes() for path in copies(engine, layer)] == [good, good]
    assert await scrub_timeline(timeline) == (len(timeline.layer_map.layers), [])
    await engine.crash()


async def test_two_damaged_copies_are_left_alone(tmp_path: Path) -> None:
    engine = Engine(tmp_path)
    timeline = await some_timeline(engine)
    _, layer = newest(timeline)
    paths = copies(engine, layer)
    flip(300)(paths[0], paths[0])
    flip(900)(paths[1], paths[1])
    before = [path.read_bytes() for path in paths]
    (found,) = await scrub_layer(timeline, layer.name)
    assert not found.mended and "corrupt, too" in found.then and "Lost data: changes of" in found.then
    assert [path.read_bytes() for path in paths] == before
    layer.evict()
    (found,) = await scrub_layer(timeline, layer.name)
    assert not found.mended and "no local copy" in found.then and paths[1].read_bytes() == before[1]
    await engine.crash()


async def test_an_index_is_written_anew(tmp_path: Path) -> None:
    engine = Engine(tmp_path)
    timeline = await some_timeline(engine)
    key = index_key(timeline.owner)
    path = engine.base / "remote" / key
    for damage in (flip(200), DAMAGES["empty"], DAMAGES["missing"]):
        damage(path, path)
        _, (found,) = await scrub_timeline(timeline)
        assert found.copy == "index" and found.mended
        await timeline.uploads.wait(10)
        assert IndexPart.parse(path.read_bytes(), key).layers.keys() == set(timeline.layer_map.view.layers)
    for each in path.parent.iterdir():
        each.unlink()  # somebody has deleted the tenant
    assert await scrub_timeline(timeline) == (len(timeline.layer_map.layers), [])
    assert not await engine.remote.list_keys("")
    await engine.crash()


async def test_an_older_attachment_brings_nothing_back(tmp_path: Path) -> None:
    older, newer = Engine(tmp_path / "older"), None
    timeline = await some_timeline(older)
    newer = Engine(tmp_path / "newer", older.remote)
    await newer.attach(timeline.owner.shard, 2)
    gone = copies(older, newest(timeline)[0])[1]
    gone.unlink()
    assert await scrub_timeline(timeline) == (len(timeline.layer_map.layers), [])
    assert not gone.exists()
    await older.crash()
    await newer.crash()


async def test_restarts_do_not_keep_a_pass_from_its_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each start checks at least one layer, though the process never lives until the next one is due."""
    monkeypatch.setattr(scrubber, "_FIRST_DELAY_S", 0.0)
    engine = Engine(tmp_path)
    timelines = [await some_timeline(engine, layers=2) for _ in range(2)]
    seen: list[tuple[Timeline, str]] = []
    checked = asyncio.Event()

    async def check(timeline: Timeline, name: object, pace: object) -> None:
        seen.append((timeline, str(name)))
        checked.set()

    monkeypatch.setattr(scrubber, "scrub_layer", check)
    everything = [(t, str(name)) for t in sorted(timelines, key=str) for name in sorted(t.layer_map.view.layers, key=str)]
    for _ in everything:
        checked.clear()
        running = asyncio.create_task(Scrubber(lambda: timelines, tmp_path / "scrub.json", 1e6, Pace(1 << 30)).run())
        await checked.wait()
        while Position.load(tmp_path / "scrub.json").layer != seen[-1][1]:  # noqa: ASYNC110 - a file says so
            await asyncio.sleep(0.001)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    assert seen == everything and len(seen) >= 4
    await engine.crash()


async def test_a_pass_follows_the_last_one_when_its_time_has_come(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrubber, "_FIRST_DELAY_S", 0.0)
    monkeypatch.setattr(scrubber, "_LOOK_INTERVAL_S", 0.01)
    engine = Engine(tmp_path)
    timeline = await some_timeline(engine)
    _, layer = newest(timeline)
    good = layer.path.read_bytes()
    running = asyncio.create_task(Scrubber(lambda: [timeline], tmp_path / "scrub.json", 0.2, Pace(1 << 30)).run())
    for _ in range(3):
        flip(300)(layer.path, layer.path)
        async with asyncio.timeout(20):
            # opened, too: damage that comes before that seems to be the object's
            while layer._file is None or layer.path.read_bytes() != good:  # noqa: ASYNC110 - a file says so
                await asyncio.sleep(0.01)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await engine.crash()


async def test_the_pace_is_kept() -> None:
    pace, loop = Pace(100_000), asyncio.get_running_loop()
    started = loop.time()
    for _ in range(10):
        await pace(2000)
    assert loop.time() - started >= 0.19
