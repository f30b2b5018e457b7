"""How many messages a safekeeper sends for a timeline, in simulated time."""

from types import SimpleNamespace

import pytest

from neon_services.ground.lsn import WAL_SEGMENT_SIZE
from neon_services.safekeeper import broker_loops
from neon_services.safekeeper.config import SafekeeperConfig
from tests.unit.safekeeper.timeline_support import START, TTID, Leader, loaded, state
from tests.unit.safekeeper.walmaker import WalMaker


@pytest.mark.parametrize(("peer_lags", "repeats"), [(False, 5), (True, 45)])
async def test_a_timeline_with_nothing_to_do_falls_quiet(tmp_path, monkeypatch, peer_lags, repeats):
    timelines, wal = loaded(tmp_path), WalMaker(START, WAL_SEGMENT_SIZE).records(5)
    timeline, config = timelines.create(TTID, state()), SafekeeperConfig(tmp_path, 1, ("", 1), ("", 2), "pg", "http")
    leader, now, times = Leader(timeline).elect(), [0], []
    leader.append(wal, wal.record_ends[0], wal.record_ends[0])
    timeline.active, peer = True, broker_loops.peer_of(broker_loops.timeline_info(config, timeline))
    peer.flush_lsn -= peer_lags
    timeline.peers[2] = peer

    async def pass_time(seconds):
        now[0] += seconds
        if now[0] == 89:
            leader.append(wal, wal.end, wal.end)

    monkeypatch.setattr(broker_loops, "time", SimpleNamespace(perf_counter=lambda: now[0]))
    monkeypatch.setattr(broker_loops, "asyncio", SimpleNamespace(sleep=pass_time))
    async for info in broker_loops.BrokerLoops(config, timelines, None)._infos():
        if info.commit_lsn == wal.end:
            break
        times.append(now[0])
    assert len(times) == repeats and now[0] == 89
    timelines.close()
