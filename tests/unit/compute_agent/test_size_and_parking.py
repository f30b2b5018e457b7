"""An endpoint's share of its host, and the files that it leaves there."""

import os
import shutil
from types import SimpleNamespace

import pytest

from neon_services.compute_agent import parking as parking_module
from neon_services.compute_agent.cgroups import guarantees
from neon_services.compute_agent.directory import Directory, Trash
from neon_services.compute_agent.parking import PARKED, Parking
from neon_services.compute_agent.sizing import Machine
from neon_services.compute_host.writeback import WritebackWatch
from tests.harness.waiting import until

LARGE = Machine(64, 256 << 30)


@pytest.mark.parametrize(
    ("machine", "low", "high", "expected"),
    [
        (LARGE, 0, 0.25, ("128MB", "112", "9", "8")),
        (LARGE, 2, 8, ("2048MB", "3600", "21", "16")),
        (LARGE, 16, 56, ("4096MB", "4000", "117", "112")),
        (Machine(2, 2 << 30), 8, 8, ("512MB", "225", "9", "8")),
    ],
)
def test_settings_follow_the_units_as_far_as_the_host_has_them(machine, low, high, expected):
    settings = machine.start_settings(low, high) | machine.live_settings(high)
    assert (
        tuple(settings[n] for n in ("shared_buffers", "max_connections", "max_worker_processes", "max_parallel_workers"))
        == expected
    )


@pytest.mark.parametrize(
    ("low", "high", "expected"), [(0, 8, "128MB"), (2, 2, "2730MB"), (2, 8, "5461MB"), (28, 56, "76458MB")]
)
def test_an_endpoint_without_cold_starts_gets_more_shared_buffers(low, high, expected):
    assert LARGE.start_settings(low, high, is_always_on=True)["shared_buffers"] == expected


def test_an_endpoint_leaves_memory_to_the_other_services():
    assert [Machine(8, 16 << 30).memory_limit_mb(units) for units in (1, 8)] == [4096, 14336]


def test_guarantees():
    assert (Machine(8, int(15.6 * 2**30)).units, Machine(2, 64 << 30).units) == (4, 2)
    assert guarantees(0) == {"cpu.weight": "11", "memory.low": "0"}
    assert guarantees(56) == {"cpu.weight": "9856", "memory.low": str(224 << 30)}


def park(parking, workdir, name, on_stale=lambda: None):
    directory = Directory(workdir / name)
    directory.make(os.geteuid())
    (directory.path / PARKED).mkdir()
    parking.park(directory, "timeline", on_stale)
    return directory


@pytest.fixture
async def parking(tmp_path, monkeypatch):
    monkeypatch.setattr(parking_module, "_LOOK_EVERY_S", 0.01)
    monkeypatch.setattr(WritebackWatch, "_sync", lambda _: 0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=100, free=100))
    return Parking(tmp_path, Trash(tmp_path / "_trash"))


async def test_files_go_back_to_their_timeline_only_and_a_link_is_not_kept(parking, tmp_path):
    assert parking.restore(park(parking, tmp_path, "same"), "timeline")
    assert not parking.restore(park(parking, tmp_path, "moved"), "another")
    linked = Directory(tmp_path / "linked")
    linked.make(os.geteuid())
    (linked.path / PARKED).symlink_to(tmp_path / "same")
    parking.park(linked, "timeline", lambda: None)
    assert len(parking) == 0


async def test_the_oldest_files_give_way_when_the_disk_is_short(parking, tmp_path, monkeypatch):
    older, newer = park(parking, tmp_path, "older"), park(parking, tmp_path, "newer")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=100, free=100 - 30 * len(parking)))
    await until(lambda: len(parking) == 1, "one to go")
    assert (parking.restore(older, "timeline"), parking.restore(newer, "timeline")) == (False, True)


async def test_a_failed_writeback_drops_the_files_and_stops_who_has_adopted_them(parking, tmp_path, monkeypatch):
    stale = []
    monkeypatch.setattr(WritebackWatch, "_sync", lambda _: 5)
    asleep = park(parking, tmp_path, "asleep")
    assert parking.restore(park(parking, tmp_path, "awake", lambda: stale.append("awake")), "timeline")
    await until(lambda: stale == ["awake"], "the failure to be noticed")
    assert not parking.restore(asleep, "timeline")
