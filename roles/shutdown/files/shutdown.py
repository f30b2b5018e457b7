#!/usr/bin/python3 -IS
"""Delays the shutdown of this machine's storage services while computes, here or on other machines, are stopping.

    neon-shutdown LISTEN_ADDRESS PORT [OTHER_COMPUTE_HOST ...]

A compute that loses its storage during its stop loses its unlogged tables. A machine accepts connections at PORT only while
it is shutting down and still has computes, so computes that keep running delay no other machine. The unit sets the time limit.
"""

import asyncio
import subprocess
import sys
import time
from collections.abc import Sequence

#: Machines do not begin to shut down at the same instant, and a busy one can miss a probe.
QUIET_S = 15.0
_PERIOD_S, _CONNECT_S = 0.2, 2.0
_COMPUTES = ("compute_agent.service", "compute@*.service")


def _systemctl(*arguments: str) -> str:
    """Return the output of systemctl, whose exit code only repeats the state."""
    return subprocess.run(["systemctl", *arguments], stdout=subprocess.PIPE, text=True, check=False).stdout


async def _has_computes() -> bool:
    states = await asyncio.to_thread(_systemctl, "is-active", *_COMPUTES)
    return bool(set(states.split()) - {"inactive", "failed"})


async def _wait_for_own_computes(address: str, port: int) -> None:
    if await _has_computes():
        async with await asyncio.start_server(lambda _, writer: writer.close(), address, port):
            while await _has_computes():  # noqa: ASYNC110 - systemctl cannot wait for the stop of a unit
                await asyncio.sleep(_PERIOD_S)


async def _is_stopping(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), _CONNECT_S)
    except OSError:  # the machine keeps running, has stopped its computes, or is off
        return False
    writer.close()
    return True


async def _wait_for_other_computes(hosts: Sequence[str], port: int) -> None:
    deadline = time.monotonic() + QUIET_S
    while hosts and time.monotonic() < deadline:
        if any(await asyncio.gather(*(_is_stopping(host, port) for host in hosts))):
            deadline = time.monotonic() + QUIET_S
        await asyncio.sleep(_PERIOD_S)


async def wait(address: str, port: int, hosts: Sequence[str]) -> None:
    """Return when the storage services may stop, which is at once unless this machine is shutting down."""
    if _systemctl("is-system-running").strip() == "stopping":
        await asyncio.gather(_wait_for_own_computes(address, port), _wait_for_other_computes(hosts, port))


if __name__ == "__main__":
    asyncio.run(wait(sys.argv[1], int(sys.argv[2]), sys.argv[3:]))
