"""Ingest waits for a cold start, but only when that helps, and for at most half of the time."""

import asyncio
from types import SimpleNamespace

import pytest

from neon_services.pageserver.layers.precedence import WINDOW_S, Precedence


@pytest.fixture
def host() -> SimpleNamespace:
    host = SimpleNamespace(now=100.0, busy=False)
    host.precedence = Precedence(lambda: host.now, lambda: host.busy)
    return host


@pytest.mark.parametrize("busy", [False, True])
def test_ingest_waits_after_the_basebackup_only_on_a_busy_host(host, busy):
    host.busy = busy
    assert not host.precedence.is_taken()
    with host.precedence.taken():
        assert host.precedence.is_taken()
    assert host.precedence.is_taken() == busy
    host.now += WINDOW_S
    assert not host.precedence.is_taken()


def test_starts_without_end_leave_ingest_half_of_the_time(host):
    host.busy, waits = True, []
    with host.precedence.taken():  # this one hangs
        for _ in range(6000):
            with host.precedence.taken():
                waits.append(host.precedence.is_taken())
            host.now += 0.01
    assert 0.4 < sum(waits) / len(waits) < 0.51


def test_a_start_soon_after_another_gets_a_shorter_window(host):
    host.busy = True
    for _ in range(2):
        host.now += 1.75 * WINDOW_S
        with host.precedence.taken():
            assert host.precedence.is_taken()
    host.now += 0.7 * WINDOW_S
    assert host.precedence.is_taken()
    host.now += 0.1 * WINDOW_S
    assert not host.precedence.is_taken()


async def test_a_read_that_needs_the_wal_ends_the_wait(host):
    awaited = asyncio.Event()
    with host.precedence.taken():
        ingest = asyncio.create_task(host.precedence.give_way(awaited.is_set))
        assert not (await asyncio.wait([ingest], timeout=0.05))[0]
        awaited.set()
        await asyncio.wait_for(ingest, 30)


def test_the_load_of_this_host_can_be_read():
    with (precedence := Precedence(lambda: 10.0)).taken():
        assert precedence.is_taken()
