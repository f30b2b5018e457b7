from datetime import datetime

import msgspec

from neon_services.control_plane.reconcile.quotas import exceeded
from neon_services.control_plane.state.consumption import DAILY, HOURLY, MONTHLY, History
from neon_services.control_plane.state.model import Quota
from neon_services.control_plane.state.usage import ProjectUsage
from neon_services.protocols.usage import Counters, Meter


def at(text):
    return datetime.fromisoformat(f"{text}Z").timestamp()


def test_a_reading_counts_once_in_the_month_of_its_time():
    usage, quota = ProjectUsage(), Quota(compute_time_seconds=100)
    january, february = at("2028-01-31T23:59:00"), at("2028-02-01T00:00:10")
    for moment, total in ((january, 100), (january, 100), (february, 130), (january, 100)):
        usage.add("meter", Meter("p", "b", Counters(unit_s=total), moment))
        usage = msgspec.convert(msgspec.to_builtins(usage), ProjectUsage)
    assert [usage.history.at(one, february).used.unit_s for one in (HOURLY, DAILY, MONTHLY)] == [30, 30, 30]
    assert (exceeded(quota, usage, january), exceeded(quota, usage, february)) == ("compute_time_seconds", "")
    assert MONTHLY.end_of(february) == at("2028-03-01T00:00:00")


def test_the_history_is_bounded_and_keeps_the_size_of_an_idle_project():
    history, start = History(), at("2027-01-01T00:00:00")
    for hour in range(0, 500 * 24, 5):
        history.add(start + hour * 3600, Counters(active_s=1))
    assert all(len(history.frames[one.name]) <= one.kept + 2 for one in (HOURLY, DAILY, MONTHLY))
    history.set_sizes(start + 500 * 86400, 7, 9)
    before = msgspec.to_builtins(history)
    history.set_sizes(later := start + 900 * 86400, 7, 9)
    assert msgspec.to_builtins(history) == before
    history.add(later, Counters(active_s=1))
    frame = history.at(HOURLY, later - 100 * 3600)
    assert (frame.used, frame.synthetic_bytes, frame.logical_bytes) == (Counters(), 7, 9)
