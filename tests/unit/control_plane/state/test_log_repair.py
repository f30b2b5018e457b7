"""After entries of the control log have vanished, a new control plane reads the whole state, or the loss is reported."""

import asyncio

import pytest

from neon_services.control_plane.state import log as control_log
from neon_services.control_plane.state.log import ControlLog, entry_key
from neon_services.control_plane.state.log_copy import LogCopy
from neon_services.control_plane.state.log_repair import LogRepair
from neon_services.ground.errors import CorruptionError
from neon_services.ground.remote_storage import LocalFsStorage
from tests.harness.waiting import eventually
from tests.unit.control_plane.support import counting


@pytest.fixture
async def log(tmp_path, monkeypatch):
    """With 11 entries, and snapshots at 4 and 8."""
    monkeypatch.setattr(control_log, "SNAPSHOT_EVERY", 4)
    made = ControlLog(LocalFsStorage(tmp_path), writer="running")
    for _ in range(11):
        await made.decide("count", counting)
    return made


@pytest.mark.parametrize("gone", [["control/"], ["control/log/"], [entry_key(9)], [entry_key(8), entry_key(6)]], ids=str)
async def test_missing_entries_are_written_again(log, gone):
    await log.storage.delete([key for prefix in gone for key in await log.storage.list_keys(prefix)])
    await LogRepair(log).check()
    assert await ControlLog(log.storage, writer="new").read() == log.state
    assert await log.decide("count", counting) == 12


@pytest.mark.parametrize("content", [b"", b'{"crc32c":1', b"x" * 200])
@pytest.mark.parametrize("key", [entry_key(8), entry_key(11), "control/snapshot/000000000008.json"])
async def test_corrupt_objects_are_written_again(log, key, content):
    await log.storage.delete([entry_key(1), entry_key(5)])  # so that the snapshot is needed
    repair = LogRepair(log)
    await repair.check()
    await log.storage.put(key, content)
    await repair.check()
    assert await ControlLog(log.storage, writer="new").read() == log.state


async def test_a_decision_that_fails_starts_the_repair(log):
    repair = LogRepair(log)
    repair.problem = "not checked yet"
    running = asyncio.create_task(repair.run())
    await eventually(lambda: repair.problem is None, "the first check")
    await log.storage.delete(await log.storage.list_keys("control/"))
    with pytest.raises(CorruptionError, match="keep it running"):
        await log.decide("count", counting)
    await eventually(lambda: log.storage.list_keys("control/snapshot/"), "the repair")
    assert await log.decide("count", counting) == 12
    running.cancel()


async def test_a_whole_log_is_left_as_it_is(log, caplog):
    await ControlLog(log.storage, writer="other").decide("count", counting)
    before = await log.storage.list_keys("")
    await LogRepair(log).check()
    assert await log.storage.list_keys("") == before
    assert (log.number, caplog.text) == (12, "")


async def test_a_shorter_log_is_only_reported(log):
    await log.storage.delete([entry_key(10), entry_key(11)])
    repair = LogRepair(log)
    with pytest.raises(CorruptionError):
        await repair.run()
    assert "ends at entry 9, and this control plane has read 11" in repair.problem
    assert len(await log.storage.list_keys("control/log/")) == 9


async def test_a_control_plane_that_starts_before_a_gap_reports_it(log):
    await log.storage.delete([entry_key(10)])
    late = ControlLog(log.storage, writer="late")
    await late.read()
    with pytest.raises(CorruptionError, match="entry 10 is missing"):
        await LogRepair(late).check()


async def started(log, directory, bucket="this"):
    made = ControlLog(log.storage, writer="restarted")
    await made.read()
    await LogCopy(made, directory, bucket).restore()
    return made


@pytest.mark.parametrize("gone", ["control/", "control/log/", entry_key(10)])
async def test_a_restart_before_the_repair_restores_the_log_from_the_disk(log, tmp_path, gone):
    await LogCopy(log, tmp_path, "this").save()
    await log.storage.delete(await log.storage.list_keys(gone))
    assert (await started(log, tmp_path, "another bucket")).number < 11
    assert await (await started(log, tmp_path)).decide("count", counting) == 12
    assert await ControlLog(log.storage, writer="elsewhere").decide("count", counting) == 13


async def test_a_restored_bucket_wins_over_the_copy_which_is_kept(log, tmp_path):
    await LogCopy(log, tmp_path, "this").save()
    await log.storage.delete([entry_key(10), entry_key(11)])
    assert (await started(log, tmp_path)).number == 9
    assert [path.suffixes for path in tmp_path.glob("control-log-*")] == [[".11", ".json"]]


async def test_a_torn_copy_stops_no_start(log, tmp_path):
    await LogCopy(log, tmp_path, "this").save()
    (copy,) = tmp_path.glob("control-log-*")
    copy.write_bytes(b"")
    assert (await started(log, tmp_path)).state == log.state
