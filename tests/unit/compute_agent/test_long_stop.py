"""At a shutdown the agent waits for its computes, so systemd must wait for the agent while they make progress."""

import asyncio
import os
import socket
from contextlib import closing
from unittest.mock import Mock

from neon_services.compute_agent.compute import STOP_TIMEOUT_S, Compute
from neon_services.compute_agent.directory import Directory
from neon_services.compute_agent.processes import NotifySocket


async def test_the_progress_of_a_compute_extends_the_timeout_of_the_agent(tmp_path_factory, monkeypatch):
    directory, told = Directory(tmp_path_factory.mktemp("a") / "ep"), asyncio.Queue()
    directory.make(os.geteuid())
    systemd, compute = directory.path.with_name("systemd"), Compute(directory, Mock())
    monkeypatch.setenv("NOTIFY_SOCKET", str(systemd))
    with closing(NotifySocket(systemd, os.geteuid(), told.put_nowait)), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as own:
        own.sendto(b"EXTEND_TIMEOUT_USEC=1", compute.environment()["NOTIFY_SOCKET"])
        try:
            message = await asyncio.wait_for(told.get(), 10)
        finally:
            compute.detach()
    assert int(message["EXTEND_TIMEOUT_USEC"]) > STOP_TIMEOUT_S * 1e6
