"""The note of running endpoints in the bucket."""

import asyncio
from types import SimpleNamespace

import pytest

from neon_services.control_plane.nodes.observations import Probed
from neon_services.control_plane.reconcile import running_notes
from neon_services.control_plane.reconcile.running_notes import KEY, keep_running, read_running
from neon_services.control_plane.state.log import encode_object
from neon_services.ground.remote_storage import LocalFsStorage
from tests.harness.waiting import eventually


@pytest.mark.parametrize("ports", [{}, {"e": 1}])
async def test_a_corrupt_note_is_repaired_and_a_silent_host_keeps_its_part(tmp_path, monkeypatch, ports):
    async def becomes(expected):
        async def is_noted():
            return await read_running(storage) == expected

        await eventually(is_noted, f"the note {expected}", 30)

    monkeypatch.setattr(running_notes, "PERIOD_S", 0.001)
    storage, recalled = LocalFsStorage(tmp_path), []
    await storage.put(KEY, encode_object({"up": ["old"], "silent": ["s"], "removed": ["r"]}))
    hosts = {"up": Probed(ports=ports, clock_ahead_s=0), "silent": Probed(down_s=9)}
    own = {"up": ["e"]} if ports else {}
    keeping = asyncio.create_task(keep_running(storage, SimpleNamespace(hosts=hosts, recall=recalled.append)))
    await becomes(own | {"silent": ["s"]})
    await storage.put(KEY, b"junk")
    await becomes(own)
    keeping.cancel()
    await asyncio.wait([keeping])
    assert [note["silent"] for note in recalled] == [["s"]] and await storage.get(KEY) == encode_object(own)
