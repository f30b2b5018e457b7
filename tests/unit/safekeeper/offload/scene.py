"""A safekeeper whose offloading tasks run."""

import asyncio
from pathlib import Path

from neon_services.consensus.acceptor import PeerInfo
from neon_services.ground.lsn import Lsn
from neon_services.safekeeper.config import OffloadConfig
from neon_services.safekeeper.connections import Peer
from neon_services.safekeeper.offload.tasks import Offload
from tests.unit.safekeeper.offload.support import SEGMENT, World
from tests.unit.safekeeper.timeline_support import Clock

CONFIG = OffloadConfig(
    upload_interval_s=10_000,
    partial_backup_timeout_s=100,
    eviction=True,
    delete_offloaded_wal=True,
    eviction_min_resident_s=1000,
)


class Scene:
    """One timeline, and a clock that only the test moves."""

    def __init__(self, base: Path) -> None:
        self.world = World(base)
        self.timeline = self.world.timeline
        self.clock = Clock()
        self.timeline.resident_since = self.clock.now
        self.offload = Offload(CONFIG, 1, clock=self.clock)

    def heard(self, node_id: int) -> None:
        """The broker tells about a member now."""
        lsns = (self.timeline.acceptor.commit_lsn, Lsn(0), Lsn(0), Lsn(0))
        peer = Peer(node_id, 1, lsns[0], Lsn(0), PeerInfo(1, *lsns), "", "", None, self.clock.now)
        self.timeline.peers[node_id] = peer

    def tend(self) -> None:
        self.offload.tend(self.timeline)

    async def idle(self) -> None:
        """Until all work that was begun has ended."""
        async with asyncio.timeout(20):
            while tasks := [t for t in asyncio.all_tasks() if t.get_name().endswith(f"of {self.timeline.ttid}")]:
                await asyncio.wait(tasks)

    async def backed_up(self) -> None:
        """Until backup_lsn has reached the last full segment."""
        moved = asyncio.Event()
        acceptor = self.timeline.acceptor
        end = acceptor.commit_lsn - acceptor.commit_lsn % SEGMENT
        self.timeline.on_change = lambda _: moved.set() if acceptor.backup_lsn >= end else None
        async with asyncio.timeout(20):
            await moved.wait()

    def uploads(self) -> list[str]:
        return sorted(self.world.bucket.objects())
