"""Bulk writes pause for a start: only on a busy host, not with reserved units, and for at most half of the time."""

from types import SimpleNamespace

import pytest

from neon_services.compute_agent import start_precedence
from neon_services.compute_agent.start_precedence import FIRST_QUERY_S, LINK, PAUSE_MAX_S, StartPrecedence


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = SimpleNamespace(now=4e9, busy=True, endpoint=tmp_path / "ep")
    monkeypatch.setattr(start_precedence, "time", SimpleNamespace(time=lambda: host.now))
    host.endpoint.mkdir()
    host.precedence = StartPrecedence(tmp_path, lambda: host.now, lambda: host.busy)
    host.precedence.enrol(host.endpoint, 0)
    host.left_s = lambda: round(max(0, (host.endpoint / LINK).stat().st_mtime - host.now), 3)
    return host


@pytest.mark.parametrize("busy", [False, True])
def test_a_pause_covers_the_start_and_the_first_query(host, busy):
    host.busy = busy
    with host.precedence.taken():
        assert host.left_s() == PAUSE_MAX_S * busy
        host.now += 0.1
    assert host.left_s() == FIRST_QUERY_S * busy


@pytest.mark.parametrize("ticks_per_start", [1, 30, 100, 500])
def test_starts_without_end_leave_writers_half_of_the_time(host, ticks_per_start):
    paused = []
    while len(paused) < 6000:
        with host.precedence.taken():
            for _ in range(ticks_per_start):
                paused.append(host.left_s() > 0)
                host.now += 0.01
    assert 0.15 < sum(paused) / len(paused) < 0.51


def test_an_endpoint_that_gets_a_minimum_no_longer_pauses(host):
    host.precedence.enrol(host.endpoint, 0.5)
    assert list(host.endpoint.iterdir()) == []


def test_what_a_superuser_puts_in_place_of_the_link_does_no_harm(host, tmp_path, caplog):
    link, victim = host.endpoint / LINK, tmp_path / "victim"
    link.unlink()
    link.symlink_to(victim)
    host.precedence.enrol(host.endpoint, 0)
    assert not victim.exists() and not link.is_symlink()
    link.unlink()
    link.mkdir()
    host.precedence.enrol(host.endpoint, 0)
    assert "cannot set whether" in caplog.text
