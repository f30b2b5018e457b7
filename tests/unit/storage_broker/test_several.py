"""What services do when they have several brokers."""

import asyncio
from types import SimpleNamespace

import pytest

from neon_services.ground.errors import ConfigError
from neon_services.pageserver.walreceiver import manager as walreceiver
from neon_services.protocols import broker_messages as bm
from neon_services.protocols.broker_client import broker_endpoints
from neon_services.safekeeper.broker_loops import Announcements
from tests.harness.waiting import eventually
from tests.support.memory_timeline import in_memory_timeline


def test_one_url_or_several():
    assert broker_endpoints("http://a:1", what="x") == ["http://a:1"]
    assert broker_endpoints("http://a:1, https://b:2,http://a:1", what="x") == ["http://a:1", "https://b:2"]


@pytest.mark.parametrize(("text", "bad"), [("", ""), ("http://a:1,", ""), ("http://a:1,http://b", "http://b")])
def test_a_bad_url_is_named(text, bad):
    with pytest.raises(ConfigError, match=f"--broker-endpoint: '{bad}' is not http://HOST:PORT"):
        broker_endpoints(text, what="--broker-endpoint")


def test_a_single_announcement_is_due_at_every_broker():
    class Timeline:
        tell_broker_once, greet_peers_once = True, False

    announcements, timeline = Announcements(), Timeline()
    fast, slow = announcements.add_broker(), announcements.add_broker()
    announcements.collect(timeline)
    assert fast.pop(timeline) is True
    announcements.collect(timeline)
    assert timeline not in fast
    timeline.greet_peers_once = True
    announcements.collect(timeline)
    assert (fast[timeline], slow[timeline]) == (False, True)  # a greeting does not take the address out of what is still due
    del timeline
    assert len(slow) == 0


async def test_a_pageserver_finds_an_idle_safekeeper_while_a_broker_hangs(monkeypatch):
    timeline = in_memory_timeline(15, 0x1000000)
    asked = asyncio.Event()

    async def hang(*_):
        await asyncio.Future()

    async def silence(*_):
        yield await hang()

    async def ask(_):
        asked.set()

    async def answer(*_):
        await asked.wait()
        yield bm.typed(bm.SafekeeperDiscoveryResponse(safekeeper_id=2, commit_lsn=0x2000000, safekeeper_connstr="127.0.0.1:1"))
        await hang()

    monkeypatch.setattr(walreceiver.WalConnection, "run", hang)
    brokers = [SimpleNamespace(subscribe=silence, publish_one=hang), SimpleNamespace(subscribe=answer, publish_one=ask)]
    receiver = walreceiver.WalReceiver(timeline, brokers, 1)
    receiver.start()
    reader = asyncio.create_task(timeline.wait_lsn(0x2000000, 60))
    try:
        await eventually(lambda: receiver.wal_source_connstr == "127.0.0.1:1", "a connection to the safekeeper")
    finally:
        reader.cancel()
        await receiver.stop()
