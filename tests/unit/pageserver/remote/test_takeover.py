"""A tenant attached twice: the older attachment lives on and knows nothing of the newer one."""

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest

from neon_services.ground.errors import NeonError
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TimelineId
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.pageserver.compaction import compact_and_gc
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import index_key, layer_key, timeline_prefix
from neon_services.pageserver.layers.remote_writes import RemoteWrites
from neon_services.pageserver.maintenance.orphans import delete_unnamed_objects
from neon_services.pageserver.remote import takeover
from neon_services.pageserver.remote.index_part import find_indexes, newest_generation
from neon_services.pageserver.tenants import tenant as tenant_module
from neon_services.pageserver.tenants import timeline_creation
from tests.support.planted import plant
from tests.unit.pageserver.engine_fixtures import INITDB_LSN, Engine, deletion_done, new_shard
from tests.unit.pageserver.remote.support import CONF, rewrite, write


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
async def test_what_the_older_one_deletes_the_newer_one_does_not_need(tmp_path: Path, seed: int):
    rng, shard, main = random.Random(seed), new_shard(), TimelineId.generate()
    older = Engine(tmp_path / "older", node_conf=CONF)
    newer = Engine(tmp_path / "newer", older.remote, CONF)
    timeline = await (await older.attach(shard, 1)).create_timeline(main, pg_version=15)
    await write(timeline, rng.randrange(1, 8))
    if rng.random() < 0.5:
        await timeline.uploads.wait(10)
    if rng.random() < 0.5:
        await rewrite(timeline)
    taken = (await newer.attach(shard, 2)).get_timeline(main)
    told = timeline.uploads.remote_consistent_lsn_visible
    assert taken.last_record_lsn >= told, "safekeepers may have dropped this WAL"
    expected = "".join(f"{lsn}," for lsn in range(INITDB_LSN + 16, taken.last_record_lsn + 1, 8)).encode()
    await write(timeline, 3)
    assert await rewrite(timeline) > 0
    await timeline.uploads.wait(10)
    assert timeline.uploads.remote_consistent_lsn_visible == told
    if expected:
        assert await taken.get(0, 2, taken.last_record_lsn) == expected
    await older.crash()
    await newer.crash()


async def test_a_takeover_that_is_cut_off_is_made_good_by_the_next(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    shard, main = new_shard(), TimelineId.generate()
    first = Engine(tmp_path / "first", node_conf=CONF)
    await write(await (await first.attach(shard, 1)).create_timeline(main, pg_version=15), 2)
    await first.tenants.shutdown()
    second = Engine(tmp_path / "second", first.remote, CONF)
    original = takeover.written_generations

    async def fails(*_: object) -> None:
        raise RemoteStorageError("away")

    monkeypatch.setattr(takeover, "written_generations", fails)  # the claim of generation 2 is there, its index is not
    with pytest.raises(Exception, match="try again"):
        await second.attach(shard, 2)
    await second.crash()
    monkeypatch.setattr(takeover, "written_generations", original)
    for generation in (2, 3):
        again = Engine(tmp_path / f"again{generation}", first.remote, CONF)
        timeline = (await again.attach(shard, generation)).get_timeline(main)
        assert await timeline.get(0, 2, timeline.last_record_lsn) == b"1016,1024,"
        await again.crash()


async def test_a_takeover_that_fails_has_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Or it would write an old index over the one of the next attempt."""
    shard, main, other = new_shard(), TimelineId.generate(), TimelineId.generate()
    engine = Engine(tmp_path, node_conf=CONF)
    attached = await engine.attach(shard, 1)
    for timeline in (main, other):
        await attached.create_timeline(timeline, pg_version=15)
    await engine.crash()
    slow, ended, written_generations = asyncio.Event(), list[TimelineId](), takeover.written_generations

    async def uneven(remote: Any, tenant_shard: Any, timeline: TimelineId) -> Any:
        if timeline == main:
            asyncio.get_running_loop().call_later(0.05, slow.set)
            raise RemoteStorageError("away")
        await slow.wait()
        ended.append(timeline)
        return await written_generations(remote, tenant_shard, timeline)

    monkeypatch.setattr(takeover, "written_generations", uneven)
    keys = await find_indexes(engine.remote, shard, 2)
    owners = {LayerOwner(shard, timeline, 2): key for timeline, key in keys.items()}
    with pytest.raises(RemoteStorageError):
        await takeover.read_indexes(engine.remote, RemoteWrites(), owners, may_write=True)
    assert ended == [other]


async def test_a_deletion_that_ends_during_the_takeover_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    shard, main, branch = new_shard(), TimelineId.generate(), TimelineId.generate()
    older = Engine(tmp_path / "older", node_conf=CONF)
    newer = Engine(tmp_path / "newer", older.remote, CONF)
    old = await older.attach(shard, 1)
    await old.create_timeline(main, pg_version=15)
    await old.create_timeline(branch, pg_version=15, ancestor=main)
    looked, claimed, written_generations = asyncio.Event(), asyncio.Event(), takeover.written_generations

    async def looks_before_the_claim(*arguments: Any) -> int:
        found = await newest_generation(*arguments)
        looked.set()
        await claimed.wait()
        return found

    async def after_the_deletion(remote: Any, tenant_shard: Any, timeline: TimelineId) -> Any:
        if timeline == branch:
            claimed.set()
            await deletion_done(old, branch)
        return await written_generations(remote, tenant_shard, timeline)

    monkeypatch.setattr(tenant_module, "newest_generation", looks_before_the_claim)
    monkeypatch.setattr(takeover, "written_generations", after_the_deletion)
    await old.delete_timeline(branch)
    await looked.wait()
    new = await newer.attach(shard, 2)
    assert new.timelines.keys() == {main} and not new.damaged
    prefix = timeline_prefix(shard, branch)
    assert await older.remote.list_keys(prefix) == [prefix + "index_part.json-00000001"], "the mark"
    await older.crash()
    await newer.crash()


async def test_an_attachment_that_knows_of_a_newer_one_makes_and_deletes_no_timelines(tmp_path: Path):
    shard, main, branch = new_shard(), TimelineId.generate(), TimelineId.generate()
    older = Engine(tmp_path / "older", node_conf=CONF)
    newer = Engine(tmp_path / "newer", older.remote, CONF)
    old = await older.attach(shard, 1)
    await old.create_timeline(main, pg_version=15)
    await old.create_timeline(branch, pg_version=15, ancestor=main)
    await newer.attach(shard, 2)
    with pytest.raises(ApiError, match="attached elsewhere"):
        await old.delete_timeline(branch)
    await write(old.get_timeline(main), 1)
    await old.get_timeline(main).uploads.wait(10)
    with pytest.raises(ApiError, match="attached elsewhere"):
        await old.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main)
    await older.crash()
    await newer.crash()
    again = Engine(tmp_path / "again", older.remote, CONF)
    assert (await again.attach(shard, 3)).timelines.keys() == {main, branch}
    await again.crash()


async def test_an_older_attachment_does_not_bring_a_deleted_timeline_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    shard, main, branch = new_shard(), TimelineId.generate(), TimelineId.generate()
    older = Engine(tmp_path / "older", node_conf=CONF)
    newer = Engine(tmp_path / "newer", older.remote, CONF)
    old = await older.attach(shard, 1)
    await old.create_timeline(main, pg_version=15)
    timeline = await old.create_timeline(branch, pg_version=15, ancestor=main)
    new = await newer.attach(shard, 2)
    await new.delete_timeline(branch)
    await deletion_done(new, branch)
    await write(timeline, 1)
    await timeline.uploads.wait(10)
    prefix = timeline_prefix(shard, branch)
    assert len(await older.remote.list_keys(prefix)) == 3, "a layer, an index and the mark"
    await older.crash()
    await newer.crash()
    for generation, kept_s, left in ((3, 3600, [prefix + "index_part.json-00000002"]), (4, -3600, [])):
        monkeypatch.setattr(takeover, "_MARK_KEPT_S", kept_s)
        again = Engine(tmp_path / str(generation), older.remote, CONF)
        attached = await again.attach(shard, generation)
        assert attached.timelines.keys() == {main} and not attached.damaged
        assert await older.remote.list_keys(prefix) == left
        await again.crash()


async def test_the_older_one_makes_no_branch_of_what_the_newer_one_may_forget(tmp_path: Path):
    shard = new_shard()
    older = Engine(tmp_path / "older", node_conf=CONF)
    newer = Engine(tmp_path / "newer", older.remote, CONF)
    tenant = await older.attach(shard, 1)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    await write(main, 1)
    await main.uploads.wait(10)
    await newer.attach(shard, 2)
    with pytest.raises(ApiError, match="attached elsewhere with generation 2"):
        await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id)
    await older.crash()
    await newer.crash()
    third = Engine(tmp_path / "third", older.remote, CONF)
    again = await third.attach(shard, 3)
    assert set(again.timelines) == {main.timeline_id} and not again.damaged
    await third.crash()


async def test_a_branch_whose_creation_failed_after_its_upload_keeps_its_history(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    async def no_answer(*_: Any) -> int:
        raise RemoteStorageError("the bucket does not answer")

    shard, branch = new_shard(), TimelineId.generate()
    first = Engine(tmp_path / "first", node_conf=CONF)
    tenant = await first.attach(shard, 1)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    await write(main, 2)
    lsn = main.last_record_lsn
    expected = await main.get_many([0], [2], lsn)
    monkeypatch.setattr(timeline_creation, "newest_generation", no_answer)
    with pytest.raises(RemoteStorageError):
        await tenant.create_timeline(branch, pg_version=15, ancestor=main.timeline_id, start_lsn=lsn)
    await write(main, 3)
    await rewrite(main)
    assert main.retention.cutoff_lsn > lsn
    await main.uploads.wait(10)
    await first.crash()
    second = Engine(tmp_path / "second", first.remote, CONF)
    again = await second.attach(shard, 2)
    repeated = await again.create_timeline(branch, pg_version=15, ancestor=main.timeline_id, start_lsn=lsn)
    assert await repeated.get_many([0], [2], lsn) == expected
    await second.crash()


async def test_the_check_of_a_garbage_collection_protects_an_unconfirmed_branch(tmp_path, monkeypatch):
    engine = Engine(tmp_path, node_conf=CONF)
    main = await (await engine.attach(new_shard())).create_timeline(TimelineId.generate(), pg_version=15)
    await write(main, 2)
    main.unconfirmed_branches[TimelineId.generate()] = {main.last_record_lsn}
    await write(main, 3)
    plant(monkeypatch, compact_and_gc._forget, "timeline.branch_points()", "[one.ancestor_lsn for one in timeline.branches]")
    with pytest.raises(NeonError, match="needs a layer"):
        await rewrite(main)
    await engine.crash()


@pytest.mark.parametrize("is_collected", [True, False])
async def test_a_branch_that_only_a_superseded_attachment_knew_is_whole_or_absent(tmp_path, monkeypatch, is_collected):
    """The older attachment uploads its index, and fails before it learns of the newer one and marks the branch as deleted."""

    async def no_answer(*_):
        raise RemoteStorageError("the bucket does not answer")

    shard, branch = new_shard(), TimelineId.generate()
    older = Engine(tmp_path / "older", node_conf=CONF)
    tenant = await older.attach(shard, 1)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    await write(main, 2)
    await main.uploads.wait(10)
    lsn = main.last_record_lsn
    expected = await main.get_many([0], [2], lsn)
    newer = Engine(tmp_path / "newer", older.remote, CONF)
    successor = (await newer.attach(shard, 2)).get_timeline(main.timeline_id)
    with monkeypatch.context() as patch, pytest.raises(RemoteStorageError):
        patch.setattr(timeline_creation, "newest_generation", no_answer)
        await tenant.create_timeline(branch, pg_version=15, ancestor=main.timeline_id, start_lsn=lsn)
    await older.crash()
    await write(successor, 3)
    if is_collected:
        await rewrite(successor)
    await successor.uploads.wait(10)
    await newer.crash()

    for generation in (3, 4):
        third = Engine(tmp_path / str(generation), older.remote, CONF)
        again = await third.attach(shard, generation)
        repeated = again.create_timeline(branch, pg_version=15, ancestor=main.timeline_id, start_lsn=lsn)
        if is_collected:
            with pytest.raises(ApiError, match="less than latest GC cutoff"):
                await repeated
        else:
            assert await (await repeated).get_many([0], [2], lsn) == expected
        assert again.may_forget
        await third.crash()


async def test_a_branch_that_appears_during_the_takeover_is_taken_over(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    shard = new_shard()
    older = Engine(tmp_path / "older", node_conf=CONF)
    newer = Engine(tmp_path / "newer", older.remote, CONF)
    tenant = await older.attach(shard, 1)
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    original, branches = takeover.read_indexes, []

    async def read_indexes(*arguments: Any, **options: Any) -> Any:
        if not branches:
            branches.append(await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id))
        return await original(*arguments, **options)

    monkeypatch.setattr(tenant_module, "read_indexes", read_indexes)
    assert set((await newer.attach(shard, 2)).timelines) == {main.timeline_id, branches[0].timeline_id}
    await older.crash()
    await newer.crash()


async def test_a_claim_is_no_index_for_who_may_not_write_either(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    shard, main = new_shard(), TimelineId.generate()
    engine = Engine(tmp_path, node_conf=CONF)
    timeline = await (await engine.attach(shard, 1)).create_timeline(main, pg_version=15)
    await timeline.uploads.wait(10)
    await engine.remote.put(index_key(LayerOwner(shard, main, 2)), b'{"claimed": true}')
    assert set((await engine.attach(shard, 2, "AttachedStale")).timelines) == {main}
    await engine.crash()


async def test_what_an_earlier_process_left_behind_is_deleted(tmp_path: Path):
    """It had the same generation: without a control plane that never changes."""
    shard, main = new_shard(), TimelineId.generate()
    engine = Engine(tmp_path, node_conf=CONF)
    timeline = await (await engine.attach(shard, 1)).create_timeline(main, pg_version=15)
    await write(timeline, 3)
    await timeline.uploads.wait(10)
    left = layer_key(timeline.owner, LayerName.level0(5000, 6000))
    await engine.remote.put(left, b"an upload whose index never came")
    await engine.crash()
    again = Engine(tmp_path, node_conf=CONF)
    again.tenants.start()
    timeline = (await again.tenant(shard)).get_timeline(main)
    await write(timeline, 2)
    await delete_unnamed_objects(timeline)
    await timeline.uploads.wait(10)
    prefix = timeline_prefix(shard, main)
    index = {f"{prefix}index_part.json-00000001"}
    assert set(await engine.remote.list_keys(prefix)) == index | {layer.remote_key for layer in timeline.layer_map.layers}
    assert (await timeline.get(0, 2, timeline.last_record_lsn)).count(b",") == 5
    await again.crash()


async def test_what_earlier_attachments_left_behind_is_deleted(tmp_path: Path):
    """Deletions that are not done when a node ends, or that it may not do."""
    shard, main = new_shard(), TimelineId.generate()
    engine = Engine(tmp_path, node_conf=CONF)
    timeline = await (await engine.attach(shard, 1)).create_timeline(main, pg_version=15)
    for generation in range(2, 5):
        timeline = (await engine.attach(shard, generation, "AttachedMulti")).get_timeline(main)
        await write(timeline, 3)
        await rewrite(timeline)
        await timeline.uploads.wait(10)
    timeline = (await engine.attach(shard, 5)).get_timeline(main)
    await write(timeline, 1)
    await delete_unnamed_objects(timeline)
    await timeline.uploads.wait(10)
    prefix = timeline_prefix(shard, main)
    indexes = {f"{prefix}index_part.json-{generation:08x}" for generation in (4, 5)}
    assert set(await engine.remote.list_keys(prefix)) == indexes | {layer.remote_key for layer in timeline.layer_map.layers}
    assert (await timeline.get(0, 2, timeline.last_record_lsn)).count(b",") == 10
    await engine.crash()
