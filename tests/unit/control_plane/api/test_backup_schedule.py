"""Scheduled snapshots: their times, their limits, and several control planes."""

import asyncio
from datetime import datetime
from unittest.mock import AsyncMock, Mock

import pytest

from neon_services.control_plane.api.backup_schedule import take_due
from neon_services.control_plane.api.limits import Limits
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.reconcile.removal import expire_branches
from neon_services.control_plane.state.backup_schedule import check_schedule, last_due
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Branch, Project, Refused, Safekeeper, ScheduleItem, Timeline
from neon_services.ground.remote_storage import LocalFsStorage


def at(text):
    return datetime.fromisoformat(f"{text}+00:00").timestamp()


@pytest.mark.parametrize(
    ("item", "expected"),
    [
        (ScheduleItem("hourly", hour=3), "2028-03-15T10:00"),
        (ScheduleItem("daily"), "2028-03-15T00:00"),
        (ScheduleItem("daily", hour=11, day=9), "2028-03-14T11:00"),
        (ScheduleItem("weekly"), "2028-03-13T00:00"),
        (ScheduleItem("weekly", hour=23, day=7), "2028-03-12T23:00"),
        (ScheduleItem("monthly", day=31), "2028-02-29T00:00"),
        (ScheduleItem("yearly", hour=11, day=15, month=3), "2027-03-15T11:00"),
    ],
)
def test_the_last_due_time(item, expected):
    assert last_due(item, at("2028-03-15T10:30")) == last_due(item, at(expected)) == at(expected)


@pytest.mark.parametrize(
    ("schedule", "message"),
    [
        ([ScheduleItem("often")], "must be one of hourly"),
        ([ScheduleItem("weekly", day=8)], "day must be from 1 to 7"),
        ([ScheduleItem("daily", retention_seconds=0)], "retention_seconds must be from 3600"),
        ([ScheduleItem("hourly", retention_seconds=1000 * 3600)], "lower retention_seconds"),
        ([ScheduleItem("daily")] * 11, "at most 10"),
    ],
)
def test_invalid_schedules(schedule, message):
    with pytest.raises(Refused, match=message):
        check_schedule(schedule, 1000)


def fill(state):
    state.safekeepers.update({i: Safekeeper("sk", i, i) for i in (1, 2, 3)})
    state.projects["p"] = project = Project("p", "tenant", 15, 1, 1, 1, timelines={"t": Timeline([1, 2, 3], ready=True)})
    schedule = [ScheduleItem("hourly", retention_seconds=7200), ScheduleItem("daily", hour=2, retention_seconds=86400)]
    project.branches["br"] = Branch("main", "t", 1, 1, schedule=schedule, scheduled_until=1)


async def run_hours(path, hours, limits):
    logs = [ControlLog(LocalFsStorage(path), writer=name) for name in "abc"]
    planes = [Services(log, None, None, None, AsyncMock(hurry=Mock()), None, None, limits) for log in logs]
    await logs[0].decide("begin", fill)
    for now in (hour * 3600 for hour in hours):
        await logs[0].decide("expiry", lambda state, now=now: expire_branches(state, now))
        await asyncio.gather(*(take_due(plane, "p", "br", now + skew) for skew, plane in enumerate(planes)))
    return (await logs[0].read()).project("p")


async def test_each_due_time_has_one_snapshot_with_the_longest_retention(tmp_path):
    project = await run_hours(tmp_path, [0.5, 1, 1.5, 2, 3, 9, 10], Limits())
    assert len(project.operations) == 5
    assert [snapshot.expires_at // 3600 for snapshot in project.snapshots.values()] == [26, 11, 12]


async def test_at_the_limit_a_failed_operation_says_why(tmp_path):
    project = await run_hours(tmp_path, [1, 2], Limits(branches_limit=2))
    taken, skipped = project.operations.values()
    assert len(project.snapshots) == 1 and not taken.error and "limit of 2 branches" in skipped.error
