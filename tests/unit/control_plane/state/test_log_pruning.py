"""Old entries of the control log are deleted, and no control plane mistakes the gap for the log's end."""

import os
import time

import pytest

from neon_services.control_plane.state import log as control_log
from neon_services.control_plane.state.log import ENTRIES, KEPT_S, SNAPSHOTS, ControlLog, Undecided, entry_key, number_of
from neon_services.control_plane.state.log_pruning import prune, refuse_unreadable
from neon_services.control_plane.state.log_repair import LogRepair
from neon_services.ground.errors import CorruptionError
from neon_services.ground.remote_storage import LocalFsStorage
from tests.unit.control_plane.support import counting


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(control_log, "SNAPSHOT_EVERY", 4)
    return ControlLog(LocalFsStorage(tmp_path), writer="running")


async def grow(log, tmp_path, last, old):
    while len((await log.read()).compute_hosts) < last:
        await log.decide("count", counting)
    for number in range(1, old + 1):
        os.utime(tmp_path / entry_key(number), (0, time.time() - KEPT_S - 1))
    await prune(log.storage)
    return [number_of(key) for key in await log.storage.list_keys(ENTRIES)]


@pytest.mark.parametrize(("last", "old", "first"), [(7, 7, 1), (22, 22, 12), (22, 5, 6)])
async def test_only_old_entries_behind_all_snapshots_go(log, tmp_path, last, old, first):
    assert await grow(log, tmp_path, last, old) == list(range(first, last + 1))
    await LogRepair(log).check()
    assert await ControlLog(log.storage, writer="new").decide("count", counting) == last + 1


async def test_a_pruned_log_that_became_shorter_is_only_reported(log, tmp_path):
    await grow(log, tmp_path, 22, 22)
    await log.storage.delete([entry_key(22)])
    with pytest.raises(CorruptionError, match="ends at entry 21"):
        await LogRepair(log).check()


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_pruned_log_without_a_usable_snapshot_is_no_new_cluster(log, tmp_path, is_deleted):
    await refuse_unreadable(log)
    await grow(log, tmp_path, 22, 22)
    for key in await log.storage.list_keys(SNAPSHOTS):
        await refuse_unreadable(ControlLog(log.storage, writer="new"))
        await (log.storage.delete([key]) if is_deleted else log.storage.put(key, b"garbage"))
    with pytest.raises(CorruptionError, match="no snapshot"):
        await refuse_unreadable(ControlLog(log.storage, writer="new"))


@pytest.mark.parametrize("while_writing", [False, True])
async def test_a_control_plane_that_was_suspended_for_a_day_continues_at_the_end(log, tmp_path, while_writing):
    now = [0.0]

    async def suspend():
        await grow(log, tmp_path, 22, 22)
        now[0] += KEPT_S

    class Suspending(LocalFsStorage):
        async def put_new(self, key, content, **options):
            if key == entry_key(2):
                await suspend()
            return await super().put_new(key, content, **options)

    sleeper = ControlLog(Suspending(tmp_path), writer="sleeper", now=lambda: now[0])
    await sleeper.decide("count", counting)
    if while_writing:
        with pytest.raises(Undecided, match="suspended"):
            await sleeper.decide("count", counting)
    else:
        await suspend()
    assert await sleeper.decide("count", counting) == 23
