"""A witness on real sockets."""

import asyncio

import pytest

from neon_services.ground.http import make_application, serve
from neon_services.protocols import links
from neon_services.protocols.links import Link, LinkWatch, Question
from tests.harness.ports import free_port
from tests.harness.waiting import eventually


@pytest.fixture(autouse=True)
def fast(monkeypatch):
    for name, value in {"PERIOD_S": 0.02, "BROKEN_S": 0.5, "SETTLE_S": 1000, "_TIMEOUT_S": 5}.items():
        monkeypatch.setattr(links, name, value)


async def test_a_service_must_answer_and_for_a_proxy_its_machine_is_enough(caplog):
    port, closed, watch = free_port(), free_port(), LinkWatch()
    server, mute = await serve(make_application(), "127.0.0.1", port), await asyncio.start_server(lambda *_: None, "127.0.0.1")
    good, hung = f"http://127.0.0.1:{port}", f"127.0.0.1:{mute.sockets[0].getsockname()[1]}"
    addresses = [good, hung, f"127.0.0.1:{closed}", f"tcp://127.0.0.1:{closed}", "no address"]

    def link(address):
        return watch.answer(Question(addresses)).links.get(address, Link(never_answered=True))

    await eventually(lambda: link(hung).silent_s >= links.BROKEN_S and not link(good).never_answered, "the first verdicts")
    assert [link(address).never_answered for address in addresses] == [False, True, True, False, True]
    assert [link(address).refuses for address in addresses[2:]] == [True, False, False]
    await server.cleanup()
    await eventually(lambda: link(good).refuses and link(good).silent_s > links.BROKEN_S, "the end of the service")
    server = await serve(make_application(), "127.0.0.1", port)
    await eventually(lambda: link(good).silent_s < links.BROKEN_S, "its return")
    assert link(good).is_new and not caplog.records
    await server.cleanup()
    mute.close()


async def test_a_witness_passes_on_the_highest_entry_and_forgets_what_no_caller_repeats(monkeypatch):
    monkeypatch.setattr(links, "_MACHINE_KEPT_S", 0.1)
    watch, proxy = LinkWatch(), f"tcp://127.0.0.1:{free_port()}"
    assert [watch.answer(Question([proxy], entry)).entry for entry in (7, 5)] == [7, 7]
    await eventually(lambda: watch._task.done(), "the end of the probes")
    assert watch.answer(Question([], 5)) == links.Answer({}, 5)
