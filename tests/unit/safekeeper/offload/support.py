"""A timeline with a few small segments of committed WAL, and a bucket that can be told to fail."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

from neon_services.consensus.acceptor import AcceptorState
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn
from neon_services.ground.remote_storage import LocalFsStorage, RemoteStorageError
from neon_services.protocols.safekeeper_messages import NO_MEMBERSHIP, ProposerElected, TermLsn, VoteRequest
from neon_services.safekeeper.offload.eviction import evict
from neon_services.safekeeper.offload.partial_backup import collect_garbage, send_partial
from neon_services.safekeeper.offload.removal import remove_wal
from neon_services.safekeeper.offload.wal_backup import WalBackup
from neon_services.safekeeper.timeline import Timeline
from neon_services.safekeeper.timelines import Timelines
from tests.unit.safekeeper.timeline_support import TTID, Leader
from tests.unit.safekeeper.walmaker import PG_VERSION, SYSTEM_ID, WalMaker

SEGMENT = 1 << 20
START = Lsn(SEGMENT + 0x2028)


class Bucket(LocalFsStorage):
    """Objects in a directory. ``before`` is called with every operation and may raise; ``puts`` are the keys stored."""

    def __init__(self, root: Path) -> None:
        super().__init__(root)
        self.root = root
        self.puts: list[str] = []
        self.largest_read = 1 << 30
        self.before: Callable[[str, str], None] = lambda operation, key: None
        self.after: Callable[[str, str], None] = lambda operation, key: None

    async def put_new(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> bool:
        self.before("put", key)
        stored = await super().put_new(key, content, metadata=metadata)
        self.puts.append(key)
        self.after("put", key)
        return stored

    async def put(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> None:
        self.before("put", key)
        await super().put(key, content, metadata=metadata)
        self.puts.append(key)
        self.after("put", key)

    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        self.before("get", key)
        content = await super().get(key, start, end)
        return content[: self.largest_read]

    async def delete(self, keys: list[str]) -> None:
        self.before("delete", " ".join(keys))
        await super().delete(keys)
        self.after("delete", " ".join(keys))

    def objects(self) -> dict[str, bytes]:
        """Everything in the bucket, by the last part of its key."""
        return {path.name: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}


def failing(times: int, *operations: str) -> Callable[[str, str], None]:
    """For ``before``: the first so many of these operations fail."""
    left = [times]

    def before(operation: str, key: str) -> None:
        if operation in operations and left[0]:
            left[0] -= 1
            raise RemoteStorageError(f"{operation} {key}: the store is broken")

    return before


class World:
    """One safekeeper's timeline, its leader and its WAL."""

    def __init__(self, base: Path, segments: int = 4, bucket: Any = None, start: Lsn = START) -> None:
        self.base = base
        self.bucket = bucket or Bucket(base / "bucket")
        self.wal = WalMaker(start, SEGMENT).until(start + segments * SEGMENT, 60_000)
        self.datadir = base / "data"
        self.datadir.mkdir()
        self.timelines = self._timelines()
        state = AcceptorState.create(
            NO_MEMBERSHIP, pg_version=PG_VERSION, system_id=SYSTEM_ID, wal_seg_size=SEGMENT, start_lsn=start
        )
        self.timeline = self.timelines.create(TTID, state)
        self.lead(1)
        self.append(self.wal.end)

    def _timelines(self) -> Timelines:
        timelines = Timelines(self.datadir, 1, sync=False)
        timelines.storage = self.bucket
        return timelines

    def reboot(self) -> Timeline:
        """As after a crash of the process: only what is on the disk is left."""
        self.timelines = self._timelines()
        self.timelines.load()
        self.timeline = self.timelines.get(TTID)
        return self.timeline

    def lead(self, term: int, start: int = 0) -> None:
        """A proposer is elected and streams from ``start``, or from the end of the log."""
        self.leader = Leader(self.timeline, term)
        self.leader.connection.greeted = True
        self.leader.say(VoteRequest(0, term))
        acceptor = self.timeline.acceptor
        start = start or acceptor.flush_lsn
        self.leader.say(ProposerElected(0, term, start, (*acceptor.state.term_history, TermLsn(term, start))))

    def append(self, upto: int) -> None:
        """The WAL up to here, committed."""
        while self.timeline.store.write_lsn < upto:
            end = min(upto, self.timeline.store.write_lsn + 100_000)
            self.leader.append(self.wal, end, end)

    def segments(self) -> list[int]:
        """Numbers of the segments on the disk."""
        return sorted(self.timeline.store.segments.existing())

    def save(self) -> None:
        self.timeline.run(self.timeline.acceptor.persist_volatile())


def new_host(world: World, name: str = "new") -> Timelines:
    """Everything is gone but the bucket."""
    datadir = world.base / name
    datadir.mkdir(exist_ok=True)
    timelines = Timelines(datadir, 2, sync=False)
    timelines.storage = world.bucket
    return timelines


async def wal_of(timeline: Timeline, begin: int, end: int) -> bytes:
    reader = timeline.reader()
    found = b""
    while begin + len(found) < end:
        found += await reader.read(begin + len(found), end - begin - len(found))
    reader.close()
    return found


async def idle_world(base: Path) -> World:
    """Everything is in the bucket, and the last segment also on the disk."""
    world = World(base)
    world.wal.records(30)
    world.append(world.wal.end)
    await back_up(world, 5 * SEGMENT)
    world.timeline.acceptor.remote_consistent_lsn = world.timeline.acceptor.commit_lsn
    world.save()
    await remove_wal(world.timeline, 5)
    await back_up_partial(world.timeline)
    return world


async def evicted(world: World, *, delete_file: bool = True) -> bool:
    return await evict(world.timeline, min_resident_s=0.0, delete_file=delete_file, clock=lambda: 1e18)


async def back_up(world: World, upto: int) -> None:
    """Send until backup_lsn is there."""
    task = asyncio.create_task(WalBackup(world.timeline, asyncio.Semaphore(5), 5).run())
    arrived = asyncio.Event()
    world.timeline.on_change = lambda timeline: arrived.set() if timeline.acceptor.backup_lsn >= upto else None
    try:
        async with asyncio.timeout(20):
            await arrived.wait()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def back_up_partial(timeline: Timeline) -> None:
    """Send the log's end, then delete what that replaces. Raises NeonError, OSError. See Timeline.unbroken()."""
    try:
        await send_partial(timeline)
    except NeonError:
        await collect_garbage(timeline)
        raise
    await collect_garbage(timeline)
