"""A commit is in the bucket within seconds, by one member's uploads, and an idle timeline causes no requests."""

from dataclasses import replace

import pytest

from neon_services.ground.lsn import Lsn
from neon_services.safekeeper.config import OffloadConfig
from neon_services.safekeeper.copies.restore import read_log
from neon_services.safekeeper.log.remote_wal import Offloaded
from neon_services.safekeeper.offload.tasks import STAND_IN_DELAY_S, Offload
from neon_services.safekeeper.upload_lag import UploadLag
from tests.unit.safekeeper.offload.scene import Scene
from tests.unit.safekeeper.offload.support import SEGMENT, START, failing

INTERVAL_S = 5


class Member(Scene):
    """Safekeeper 1, with the default settings; ``heard_of`` are the members of which a broker tells."""

    def __init__(self, base):
        super().__init__(base)
        self.offload = Offload(OffloadConfig(partial_backup_timeout_s=1e12), 1, clock=self.clock)
        self.heard_of = [1]

    async def after(self, seconds):
        self.clock.now += seconds
        for node_id in self.heard_of:
            self.heard(node_id)
        for _ in range(3):  # the manager looks again when a task has ended
            self.tend()
            if self.timeline.offloading and self.timeline.acceptor.backup_lsn // SEGMENT < self.world.wal.end // SEGMENT:
                await self.backed_up()
            await self.idle()

    async def commit(self, size=1000):
        self.world.append(self.world.wal.record(size).end)
        await self.after(0)

    async def recoverable(self):
        remote = self.timeline.remote
        return (await read_log(remote, Offloaded.of(await remote.names(), SEGMENT), START)).end_lsn

    @property
    def lag_s(self):
        return self.timeline.upload_lag.age_s(self.clock.now)


@pytest.fixture
async def member(tmp_path):
    made = Member(tmp_path)
    await made.after(0)
    await made.after(INTERVAL_S)
    assert await made.recoverable() == made.world.wal.end
    yield made
    await made.offload.stop()


async def test_the_elected_member_uploads_after_the_interval_and_then_rests(member):
    for size in (1000, SEGMENT, 1000):
        await member.commit(size)
        await member.after(INTERVAL_S - 1)
        await member.commit()
        assert await member.recoverable() < member.world.wal.end and member.lag_s == INTERVAL_S - 1
        await member.after(1)
        assert await member.recoverable() == member.timeline.uploaded_lsn == member.world.wal.end and member.lag_s == 0
    requests = []
    member.world.bucket.before = lambda *request: requests.append(request)
    await member.after(86400)
    assert requests == []


async def test_another_member_uploads_only_when_nobody_else_has(member):
    member.heard_of = [2]
    await member.commit()
    member.heard_of, before = [], member.uploads()
    member.timeline.peers[2] = replace(member.timeline.peers[2], uploaded_lsn=member.world.wal.end)
    await member.after(60)
    assert member.uploads() == before and member.lag_s == 0
    member.heard_of = [2]
    await member.commit()
    await member.after(INTERVAL_S)
    assert member.uploads() == before
    await member.after(STAND_IN_DELAY_S)
    assert await member.recoverable() == member.world.wal.end


async def test_without_a_broker_it_uploads_full_segments_too(member):
    member.heard_of = []
    await member.after(60)
    await member.commit(2 * SEGMENT)
    await member.commit()
    await member.after(INTERVAL_S + STAND_IN_DELAY_S)
    assert await member.recoverable() == member.world.wal.end


async def test_the_lag_grows_while_the_bucket_fails_and_ends_soon_after(member):
    member.world.bucket.before = failing(10, "put")
    await member.commit()
    for _ in range(10):
        await member.after(INTERVAL_S)
    assert member.lag_s == 10 * INTERVAL_S
    await member.after(INTERVAL_S)
    assert await member.recoverable() == member.world.wal.end and member.lag_s == 0


def test_the_age_is_never_too_low_however_long_uploads_fail():
    lag = UploadLag()
    for second in range(1, 1000):
        lag.observe(second, Lsn(second), Lsn(0))
    for uploaded in range(999):
        lag.observe(1000, Lsn(999), Lsn(uploaded))
        assert lag.age_s(1000) >= 1000 - (uploaded + 1)
    lag.observe(1000, Lsn(999), Lsn(999))
    assert lag.age_s(1000) == 0
