"""At a shutdown the storage services stay while a compute is stopping, and not for computes that keep running."""

import asyncio
import socket
from types import SimpleNamespace

import pytest

_COMPUTE_HOST, _STORAGE_HOST = "127.0.0.2", "127.0.0.3"


@pytest.fixture
def port():
    with socket.create_server((_COMPUTE_HOST, 0)) as listener:
        return listener.getsockname()[1]


@pytest.fixture
def machine(load):
    """Make a machine with its own copy of the program, whose clock advances by a second whenever the program reads it."""

    def make(system, computes):
        program, made = load("roles/shutdown/files/shutdown.py"), SimpleNamespace(computes=computes, seconds=0)

        def monotonic():
            made.seconds += 1
            return made.seconds

        program._systemctl = lambda command, *_: system if command == "is-system-running" else made.computes
        program.time, program._PERIOD_S = SimpleNamespace(monotonic=monotonic), 0.001
        made.wait, made.is_stopping = program.wait, program._is_stopping
        return made

    return make


def test_storage_stays_for_as_long_as_a_compute_of_another_machine_stops(machine, port):
    compute, storage = machine("stopping\n", "inactive\ndeactivating\n"), machine("stopping\n", "inactive\n")

    async def shut_down():
        own = asyncio.create_task(compute.wait(_COMPUTE_HOST, port, []))
        while not await storage.is_stopping(_COMPUTE_HOST, port):
            assert not own.done()
        other = asyncio.create_task(storage.wait(_STORAGE_HOST, port, ["127.0.0.4", _COMPUTE_HOST]))
        while storage.seconds < 200:
            assert not (await asyncio.wait([own, other], timeout=0.01))[0]
        compute.computes = "inactive\nfailed\n"
        await asyncio.gather(own, other)

    asyncio.run(asyncio.wait_for(shut_down(), 60))


def test_computes_that_keep_running_delay_a_reboot_by_seconds(machine, port):
    compute, storage = machine("running\n", "active\n"), machine("stopping\n", "inactive\n")

    async def reboot():
        await asyncio.gather(compute.wait(_COMPUTE_HOST, port, []), storage.wait(_STORAGE_HOST, port, [_COMPUTE_HOST]))

    asyncio.run(asyncio.wait_for(reboot(), 60))
    assert storage.seconds == 16
