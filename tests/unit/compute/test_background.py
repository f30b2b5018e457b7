"""What a compute does beside serving is begun anew when it fails."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from neon_services.compute.node import node as compute_node
from neon_services.ground import supervision


async def test_a_failure_does_not_end_the_watch_of_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compute_node.os, "geteuid", lambda: 1000)
    monkeypatch.setattr(compute_node, "server_version", lambda _: 150020)
    monkeypatch.setattr(compute_node, "library_path", lambda *_: tmp_path)
    monkeypatch.setattr(compute_node, "DISK_POLL_S", 0.0)
    monkeypatch.setattr(supervision, "FIRST_DELAY_S", 0.0)
    looks, stopped = iter([OSError("the disk does not answer"), False, True]), asyncio.Event()

    def look(_: Path) -> bool:
        found = next(looks)
        if isinstance(found, OSError):
            raise found
        return found

    async def stop(_: str) -> None:
        stopped.set()

    monkeypatch.setattr(compute_node, "has_filled_disk", look)
    options: Any = SimpleNamespace(pgbin=tmp_path, pgdata=tmp_path, pooler_port=None)
    node = compute_node.ComputeNode(options, options)
    monkeypatch.setattr(node._postgres, "stop", stop)
    node.watch_disk()
    async with asyncio.timeout(60):
        await stopped.wait()
