"""A compaction step that hangs or waits for the bucket does not stop the compaction of other timelines."""

import asyncio

import pytest

from neon_services.pageserver.compaction import compact_and_gc
from neon_services.pageserver.layers import merge
from neon_services.pageserver.maintenance import scheduler
from tests.harness.waiting import eventually
from tests.unit.pageserver.compaction.support import CONF, due_for_a_merge, is_merged, merge_without_end
from tests.unit.pageserver.engine_fixtures import Engine, new_shard


@pytest.fixture
async def tenant(tmp_path, monkeypatch):
    monkeypatch.setattr(scheduler, "_SLOW_STEP_S", 0.01)
    engine = Engine(tmp_path, node_conf=CONF)
    attached = await engine.attach(new_shard())
    housekeeping = asyncio.create_task(scheduler.Housekeeper(lambda: [attached]).run())
    yield attached
    housekeeping.cancel()
    with pytest.raises(asyncio.CancelledError):
        await housekeeping
    await engine.crash()


@pytest.mark.long
async def test_other_timelines_pass_a_merge_that_hangs(tenant, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(compact_and_gc, "_OWN_PROCESS_BYTES", 0)
        patch.setattr(merge, "carry_out", merge_without_end)
        stuck = await due_for_a_merge(tenant)
        await eventually(lambda: [*stuck.layer_map.directory.glob("*.___temp")], "the merge to hang", 50)
    other = await due_for_a_merge(tenant)
    await eventually(lambda: is_merged(other), "the other timeline's merge", 50)
    assert stuck.is_being_rewritten and not is_merged(stuck)


@pytest.mark.parametrize(("cores", "at_once"), [(2, 2), (32, 4)])
async def test_slow_steps_do_not_pile_up(tenant, monkeypatch, cores, at_once):
    """Each merge needs memory."""
    monkeypatch.setenv("NEON_CORES", str(cores))
    running, counts, served = set(), [], set()

    async def slow_step(timeline, _):
        assert timeline not in running
        running.add(timeline)
        counts.append(len(running))
        await asyncio.sleep(20 * scheduler._SLOW_STEP_S)
        running.remove(timeline)
        served.add(timeline)
        return True

    monkeypatch.setattr(scheduler, "maintain", slow_step)
    timelines = {await due_for_a_merge(tenant) for _ in range(at_once + 2)}
    await eventually(lambda: served == timelines and max(counts) >= at_once, "every timeline's turn", 50)
    assert max(counts) == at_once


@pytest.mark.parametrize(("cores", "at_once"), [(2, 1), (32, 3)])
async def test_only_the_last_slot_is_kept_for_passing_a_slow_step(tenant, monkeypatch, cores, at_once):
    monkeypatch.setenv("NEON_CORES", str(cores))
    monkeypatch.setattr(scheduler, "_SLOW_STEP_S", 3600)
    running, may_end, counts = set(), asyncio.Event(), []

    async def step(timeline, _):
        running.add(timeline)
        counts.append(len(running))
        await may_end.wait()
        running.remove(timeline)
        return True

    monkeypatch.setattr(scheduler, "maintain", lambda *_: asyncio.sleep(0, True))
    for _ in range(at_once + 2):
        await due_for_a_merge(tenant)
    monkeypatch.setattr(scheduler, "maintain", step)
    await eventually(lambda: len(running) == at_once, "the steps to run side by side", 50)
    may_end.set()
    await eventually(lambda: len(counts) > 20, "further steps", 50)
    assert max(counts) == at_once
