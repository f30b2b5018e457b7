"""What a compute does beside serving is begun anew when it fails."""

import asyncio
from pathlib import Path

import pytest

from neon_services.compute.node import watches
from neon_services.ground import supervision


async def test_a_failure_does_not_end_the_watch_of_the_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watches, "DISK_POLL_S", 0.0)
    monkeypatch.setattr(supervision, "FIRST_DELAY_S", 0.0)
    looks, stopped = iter([OSError("the disk does not answer"), False, True]), asyncio.Event()

    def look(_: Path) -> bool:
        found = next(looks)
        if isinstance(found, OSError):
            raise found
        return found

    async def stop() -> None:
        stopped.set()

    monkeypatch.setattr(watches, "has_filled_disk", look)
    reasons: list[str] = []
    watches.Watches(tmp_path, reasons.append, stop).disk()
    async with asyncio.timeout(60):
        await stopped.wait()
    assert len(reasons) == 1 and "has filled the disk" in reasons[0]
