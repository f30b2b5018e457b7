"""An idle timeline keeps on the disk only the blocks that hold WAL, and no descriptor."""

import threading
from pathlib import Path

import pytest

from neon_services.ground.lsn import WAL_SEGMENT_SIZE, Lsn
from neon_services.safekeeper import manager as manager_module
from neon_services.safekeeper.connections import WalReceiverState
from neon_services.safekeeper.log.segments import SegmentDirectory
from neon_services.safekeeper.manager import Manager
from tests.unit.safekeeper import timeline_support
from tests.unit.safekeeper.timeline_support import TTID, Leader, loaded, state
from tests.unit.safekeeper.walmaker import WalMaker

START = Lsn(WAL_SEGMENT_SIZE + (6 << 20) + 0x28)  # as after initdb


def allocated(directory: Path) -> int:
    return sum(path.stat().st_blocks * 512 for path in directory.iterdir())


@pytest.fixture
def idle(tmp_path, monkeypatch):
    monkeypatch.setattr(timeline_support, "START", START)
    monkeypatch.setattr(manager_module, "SHRINK_AFTER_S", 0)
    timelines, wal = loaded(tmp_path), WalMaker(START, WAL_SEGMENT_SIZE).until(START + 600_000, 5000)
    timeline = timelines.create(TTID, state())
    middle = wal.record_ends[len(wal.record_ends) // 2]
    Leader(timeline).elect().append(wal, middle, middle)
    yield timelines, Manager(timelines, save_interval_s=300, walsenders_keep_horizon=False), timeline, wal
    timelines.close()


@pytest.mark.parametrize("wake", ["with a thread", "without", "after a restart"])
def test_it_shrinks_and_takes_wal_again(idle, tmp_path, wake):
    timelines, manager, timeline, wal = idle
    (segment,) = timeline.store.segments.existing().values()
    content = segment.read_bytes()
    timeline.receivers[1] = WalReceiverState(send=print, close=print, pack=print)
    manager.tend(timeline)
    assert allocated(timeline.directory) >= WAL_SEGMENT_SIZE and timeline.store.file_open
    timeline.receivers.clear()
    manager.tend(timeline)
    assert allocated(timeline.directory) < 1 << 20 and not timeline.store.file_open
    assert segment.read_bytes() == content

    if wake == "after a restart":
        timelines.close()
        timeline = loaded(tmp_path).get(TTID)
    elif wake == "with a thread":
        timeline.store.fill().result()
    leader = Leader(timeline, term=2).elect()
    assert segment.stat().st_blocks * 512 >= 10 << 20, "an append into a hole would also write the journal"
    assert leader.append(wal, wal.end, wal.end).flush_lsn == wal.end
    timeline.close("done")
    assert segment.read_bytes()[START % WAL_SEGMENT_SIZE : wal.end % WAL_SEGMENT_SIZE] == bytes(wal.slice(START, wal.end))


def test_an_election_waits_for_the_zeros_that_would_overwrite_its_wal(idle, monkeypatch):
    _, manager, timeline, _ = idle
    began, may_go_on, fill_holes = threading.Event(), threading.Event(), SegmentDirectory.fill_holes

    def slowly(*arguments):
        began.set()
        may_go_on.wait()
        fill_holes(*arguments)

    monkeypatch.setattr(SegmentDirectory, "fill_holes", slowly)
    manager.tend(timeline)
    filling = timeline.store.fill()
    began.wait()
    threading.Timer(0.2, may_go_on.set).start()
    Leader(timeline, term=2).elect()
    assert filling.done()


@pytest.mark.parametrize("is_finished", [True, False])
def test_a_thread_makes_the_first_segment_of_a_new_timeline(tmp_path, monkeypatch, is_finished):
    """In the event loop, its zeros would hold up the commits of all other timelines."""
    began, may_go_on, writers, fill = threading.Event(), threading.Event(), [], SegmentDirectory._fill_with_zeros

    def slowly(self, descriptor, offset):
        if offset < WAL_SEGMENT_SIZE:
            writers.append(threading.current_thread())
            began.set()
            may_go_on.wait(30)
        fill(self, descriptor, offset)

    monkeypatch.setattr(timeline_support, "START", START)
    monkeypatch.setattr(SegmentDirectory, "_fill_with_zeros", slowly)
    timelines, wal = loaded(tmp_path), WalMaker(START, WAL_SEGMENT_SIZE).until(START + 10_000, 500)
    timeline = timelines.create(TTID, state())
    filling = timeline.store.fill()
    assert filling and began.wait(30)
    threading.Timer(0 if is_finished else 0.2, may_go_on.set).start()
    if is_finished:
        filling.result()
    leader = Leader(timeline).elect()
    assert filling.done() and len(writers) == 1 and writers != [threading.current_thread()]
    assert leader.append(wal, wal.end, wal.end).flush_lsn == wal.end and timeline.store.fill() is None
    (segment,) = timeline.store.segments.existing().values()
    assert segment.read_bytes()[START % WAL_SEGMENT_SIZE : wal.end % WAL_SEGMENT_SIZE] == bytes(wal.slice(START, wal.end))
    timelines.close()
