"""Which LSNs of a timeline can be read."""

import pytest

from neon_services.pageserver.timeline.retention import GarbageCollected, Retention
from neon_services.pageserver.timeline.wal_arrivals import WalArrivals


def test_leases_outlive_the_cutoff_and_end():
    retention = Retention(100, [40], valid_until_ms=1000)
    assert retention.keeps(100) and retention.keeps(40) and not retention.keeps(96)
    assert retention.grant_lease(96, now_ms=0, length_ms=10) is None, "it may be gone"
    assert retention.grant_lease(40, now_ms=900, length_ms=500) == 1400
    assert retention.grant_lease(40, now_ms=900, length_ms=5) == 1400, "never shortened"
    assert retention.grant_lease(160, now_ms=900, length_ms=600) == 1500
    assert retention.leased_lsns() == [40]
    assert retention.advance(200, 1399) == [40, 160]
    assert retention.advance(150, 1400) == [160] and retention.cutoff_lsn == 200, "the cutoff never goes back"
    assert not retention.keeps(40) and retention.advance(200, 1500) == []


def test_what_is_being_read_stays():
    retention = Retention(100)
    with retention.reading(120), retention.reading(120):
        assert retention.advance(200, 0) == [120] and retention.keeps(120)
    assert retention.advance(200, 0) == [] and not retention.keeps(120)
    with pytest.raises(GarbageCollected, match="requested at 0/78 gc cutoff 0/C8"), retention.reading(120):
        pass


@pytest.mark.parametrize("interval_h", [24, 24 * 90])
def test_when_wal_arrived_is_known_well_enough_from_few_notes(interval_h: int):
    arrivals = WalArrivals()
    for hour in range(1, 2 * interval_h):  # as many LSNs
        arrivals.note(hour, hour * 3600, interval_h * 3600)
        known = arrivals.arrived_by((hour - interval_h) * 3600)
        assert hour - 1.03 * interval_h - 2 <= known <= max(0, hour - interval_h)
        assert len(arrivals.notes) < 110


@pytest.mark.parametrize("wrong_h", [10, 9 * 24, 20 * 24])
@pytest.mark.parametrize("idle", [False, True])
def test_a_clock_that_was_years_ahead_does_not_keep_history_for_years(wrong_h: int, idle: bool):
    arrivals, day_s, cutoff = WalArrivals(), 86_400, 0
    for hour in range(wrong_h + 15 * 24):
        ahead_s = hour * 3600 + (3650 * day_s if hour < wrong_h else 0)
        arrivals.note(min(hour, wrong_h - 1) if idle else hour, ahead_s, 7 * day_s)
        cutoff = max(cutoff, arrivals.arrived_by(hour * 3600 - 7 * day_s))
        assert cutoff <= max(0, hour - 7 * 24)
    assert cutoff >= (wrong_h - 1 if idle else hour - 7.2 * 24)


def test_the_clock_of_a_compute_goes_on_while_no_commit_tells_it():
    arrivals = WalArrivals()
    assert arrivals.clocks(own_s=1000, newest_commit_s=None, monotonic_s=0) == (1000, 1000)
    assert arrivals.clocks(own_s=1000, newest_commit_s=990, monotonic_s=0) == (990, 1000)
    assert arrivals.clocks(own_s=9000, newest_commit_s=None, monotonic_s=60) == (1050, 9000)


def test_notes_of_arrivals_are_few_when_none_gets_old():
    arrivals = WalArrivals()
    for hour in range(1000):
        arrivals.note(hour, hour * 3600, 24 * 3600)
    assert len(arrivals.notes) == 200 and arrivals.noted_lsn == 999
