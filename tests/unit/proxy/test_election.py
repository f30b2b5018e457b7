"""A candidate's conditions, one at a time. In the failover simulation every host has a proxy, so they hide each other."""

import time
from types import SimpleNamespace

import pytest

from neon_services.proxy.election import Election

HEALTHY = {"reached_most_at": time.monotonic, "hears_quorum": lambda: True, "why_not_ready": lambda: ""}


def takes_the_address(control_plane):
    election = Election("one", ["http://two", "http://three"], SimpleNamespace(**control_plane), is_here=lambda: False)
    for _ in range(100):  # 25 s in which both peers are silent
        election._count_tick()
    return election._lease_of_candidate() > 0


def test_a_healthy_proxy_takes_the_address_although_all_other_proxies_are_silent():
    assert takes_the_address(HEALTHY)


@pytest.mark.parametrize(
    "fault",
    [{"reached_most_at": lambda: time.monotonic() - 3}, {"hears_quorum": lambda: False}, {"why_not_ready": lambda: "a reason"}],
    ids=",".join,
)
def test_each_doubt_about_its_own_links_keeps_a_proxy_from_the_address(fault):
    assert not takes_the_address(HEALTHY | fault)


def test_a_holder_keeps_its_lease_for_a_moment_when_something_else_removes_the_address(monkeypatch):
    """systemd-networkd does that at each restart, and the keeper adds the address again."""
    is_here, now = True, time.monotonic()
    monkeypatch.setattr(time, "monotonic", lambda: now)
    control_plane = SimpleNamespace(**HEALTHY | {"reached_most_at": lambda: now})
    election = Election("two", ["http://one", "http://three"], control_plane, is_here=lambda: is_here)
    assert election._tick() > now
    is_here, now = False, now + 1
    assert election._tick() > now and election.report().holds
    election.is_leaving = True
    assert not election.report().holds, "a proxy that stops has given the address up on purpose"
    election.is_leaving = False
    now += 1.5
    assert election._tick() == 0 and not election.report().holds
