"""What a thread answers without Python is what a read of the timeline gives, and everything else comes back unanswered."""

import asyncio
import contextlib
import ctypes
import gc
import random
import resource
import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from neon_services.pageserver.compaction.compact_and_gc import forget_history
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.keys import PAGE_SIZE, RelTag
from neon_services.pageserver.layers.values import WAL, ValueBatch
from neon_services.pageserver.page_service.server import PageService
from neon_services.pageserver.timeline import stored_pages
from neon_services.pageserver.timeline.stored_pages import PagesAtLsn
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols import pagestream
from neon_services.protocols.pagestream import GET_PAGE, V3, Request
from neon_services.protocols.pgwire import copy_data
from tests.unit.pageserver.engine_fixtures import Engine
from tests.unit.pageserver.page_service.test_page_reads import BLOCKS, FIRST_LO, HI, make_timeline, write_pages
from tests.waiting import eventually

_TAG = RelTag(1663, 5, 16384, 0)
_ANSWER_BYTES = 5 + 42 + PAGE_SIZE
_KNOWN = range(1, BLOCKS)  # the first one shares its block of the file with the value in front of it


@pytest.fixture(autouse=True)
def several_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stored_pages, "_PART_BLOCKS", BLOCKS // 3)


def _message(block: int, lsn: int, tag: RelTag = _TAG) -> bytes:
    return copy_data(pagestream.encode_request(Request(GET_PAGE, lsn, lsn, (*tag, block), 7000 + block), V3))


async def _ask(pages: PagesAtLsn, messages: Sequence[bytes], *, idle_ms: int = 50) -> tuple[list[bytes], bytes]:
    """The answers of a thread to these messages, and what it leaves."""
    ours, theirs = socket.socketpair()
    served = ctypes.c_uint64()
    with ours, theirs:
        theirs.setblocking(False)  # as an event loop has it
        thread = asyncio.get_running_loop().run_in_executor(None, pages.serve, theirs, idle_ms, served)
        ours.settimeout(10)
        await asyncio.to_thread(ours.sendall, b"".join(messages))
        reading = asyncio.to_thread(_read_all, ours)
        task = asyncio.ensure_future(reading)
        left = await thread
        theirs.shutdown(socket.SHUT_WR)
        received = await task
    assert len(received) == served.value * _ANSWER_BYTES
    return [received[at : at + _ANSWER_BYTES] for at in range(0, len(received), _ANSWER_BYTES)], left


def _read_all(connection: socket.socket) -> bytes:
    received = b""
    while data := connection.recv(1 << 20):
        received += data
    return received


async def _stored(directory: Path, seed: int) -> tuple[Engine, Timeline]:
    """A timeline whose pages are all in an image layer."""
    engine = Engine(directory)
    timeline = await make_timeline(engine)
    write_pages(timeline, random.Random(seed), range(BLOCKS))
    await create_image_layers(timeline)
    return engine, timeline


async def _know(timeline: Timeline, lsn: int) -> PagesAtLsn:
    await timeline.get(HI, FIRST_LO, lsn)  # as a client's first request does, which opens the file
    pages = timeline.stored_pages.at(lsn)
    assert not pages.asked_for(_TAG, 3) and pages.asked_for(_TAG, 4)
    await pages.look_up()
    return pages


async def _check(timeline: Timeline, pages: PagesAtLsn, blocks: Sequence[int], lsn: int) -> int:
    """Ask for these pages; how many the thread answered before it came to one that it does not know."""
    expected = await timeline.get_many(np.full(len(blocks), HI, np.uint64), np.array(blocks, np.uint64) + FIRST_LO, lsn)
    messages = [_message(block, lsn) for block in blocks]
    answers, left = await _ask(pages, messages)
    assert left == b"".join(messages[len(answers) :])
    for answer, message, value in zip(answers, messages, expected, strict=False):
        response = pagestream.parse_response(answer[5:], V3)
        assert response.payload == value and response.request == pagestream.parse_request(message[5:], V3)
    return len(answers)


async def test_a_thread_answers_what_a_read_gives(tmp_path: Path):
    rng = random.Random(4)
    engine = Engine(tmp_path)
    timeline = await make_timeline(engine)
    write_pages(timeline, rng, range(BLOCKS))
    await create_image_layers(timeline)
    lsn = timeline.last_record_lsn
    pages = await _know(timeline, lsn)
    assert await _check(timeline, pages, _KNOWN, lsn) == len(_KNOWN)
    changed = sorted(rng.sample(range(100, BLOCKS), 20))
    write_pages(timeline, rng, changed)
    for _ in range(20):  # of the old LSN, whatever has happened since
        assert await _check(timeline, pages, rng.choices(_KNOWN, k=rng.choice((1, 5, 100))), lsn) > 0
    now = await _know(timeline, timeline.last_record_lsn)
    assert await _check(timeline, now, _KNOWN, timeline.last_record_lsn) == changed[0] - 1
    assert await _check(timeline, now, changed, timeline.last_record_lsn) == 0
    await timeline.freeze_and_flush()
    await create_image_layers(timeline)
    assert await _check(timeline, pages, _KNOWN, lsn) == 0, "the files that were replaced are let go"
    assert await _check(timeline, await _know(timeline, lsn), _KNOWN, lsn) == len(_KNOWN)
    await engine.crash()


async def test_what_is_not_for_a_thread_comes_back(tmp_path: Path):
    engine, timeline = await _stored(tmp_path, 5)
    lsn = timeline.last_record_lsn
    pages = await _know(timeline, lsn)
    good = _message(1, lsn)
    for other in (
        _message(BLOCKS, lsn),  # behind the end
        _message(1, lsn - 8),
        _message(1, lsn + 8),
        _message(1, lsn, RelTag(1663, 5, 16385, 0)),
        _message(1, lsn, RelTag(1663, 5, 16384, 1)),
        copy_data(pagestream.encode_request(Request(pagestream.NBLOCKS, lsn, lsn, _TAG, 1), V3)),
        copy_data(b""),
        copy_data(bytes(100_000))[:1000],
        b"c\0\0\0\4",
        b"X\0\0\0\4",
    ):
        answers, left = await _ask(pages, [good, good, other, good])
        assert (len(answers), left) == (2, other + good)
    for cut in (1, 4, 5, 30, len(good) - 1):  # the rest may still come: the event loop waits for it, too
        answers, left = await _ask(pages, [good, good[:cut]])
        assert (len(answers), left) == (1, good[:cut])
    await engine.crash()


async def test_nothing_is_known_of_a_timeline_that_stops(tmp_path: Path):
    engine, timeline = await _stored(tmp_path, 6)
    lsn = timeline.last_record_lsn
    pages = await _know(timeline, lsn)
    timeline.stored_pages.forget()
    assert await _check(timeline, pages, [1], lsn) == 0
    pages = await _know(timeline, lsn)
    assert await _check(timeline, pages, [1], lsn) == 1
    timeline.stored_pages.close()
    assert await _check(timeline, pages, [1], lsn) == 0
    assert not pages.asked_for(_TAG, 1) and not pages.asked_for(_TAG, 1)
    assert not timeline.stored_pages.at(lsn + 8).asked_for(_TAG, 1)
    await engine.crash()


async def test_a_thread_sends_nothing_damaged(tmp_path: Path):
    engine = Engine(tmp_path)
    timeline = await make_timeline(engine)
    write_pages(timeline, random.Random(7), range(BLOCKS))
    (layer, *_) = await create_image_layers(timeline)
    await timeline.uploads.wait()
    lsn = timeline.last_record_lsn
    pages = await _know(timeline, lsn)
    content = bytearray(layer.path.read_bytes())
    content[300_000] ^= 1
    layer.path.write_bytes(content)
    answered = await _check(timeline, pages, _KNOWN, lsn)
    assert 30 < answered < 80  # up to the damaged one, which the read replaces
    await engine.crash()


class _Client:
    """A connection to the page service, and what it has answered."""

    def __init__(self, service: PageService, timeline: Timeline) -> None:
        self.socket = socket.create_connection(("127.0.0.1", service.port), timeout=10)
        startup = b"\0\3\0\0user\0test\0\0"
        query = f"pagestream_v3 {timeline.tenant_id} {timeline.timeline_id}\0".encode()
        self.socket.sendall((len(startup) + 4).to_bytes(4, "big") + startup)
        self.socket.sendall(b"Q" + (len(query) + 4).to_bytes(4, "big") + query)
        received = b""
        while not received.endswith(b"W\0\0\0\7\0\0\0"):
            received += self.socket.recv(65536)

    def read(self, block: int, lsn: int) -> bytes:
        self.socket.sendall(_message(block, lsn))
        received = b""
        while len(received) < _ANSWER_BYTES:
            received += self.socket.recv(65536)
        return pagestream.parse_response(received[5:], V3).payload


async def _serve(timeline: Timeline) -> PageService:
    async def find(_tenant: object, _timeline: object) -> Timeline:
        return timeline

    service = PageService(find)
    await service.start("127.0.0.1", 0)
    return service


async def test_threads_end_with_the_service(tmp_path: Path):
    engine, timeline = await _stored(tmp_path, 8)
    lsn = timeline.last_record_lsn

    service = await _serve(timeline)
    client, silent = [await asyncio.to_thread(_Client, service, timeline) for _ in range(2)]
    for block in (5, 6, 7, 8, 0, 9, 0):  # by a thread from the third on, except the one that only Python finds
        page = await asyncio.to_thread(client.read, block, lsn)
        assert page == await timeline.get(HI, FIRST_LO + block, lsn)
        if block == 6:
            await eventually(lambda: service.threads.busy == 1, "a thread to go on")
        if block in (7, 8):
            assert service.threads.busy == 1
    for block in (5, 6):
        await asyncio.to_thread(silent.read, block, lsn)
    silent.socket.settimeout(0.3)
    with contextlib.suppress(TimeoutError):  # until neither side takes any more
        while True:
            await asyncio.to_thread(silent.socket.sendall, _message(7, lsn) * 1000)
    assert service.threads.busy
    await asyncio.wait_for(service.stop(), 5)
    await eventually(lambda: service.threads.busy == 0, "the threads to end")
    for connection in (client, silent):
        connection.socket.close()
    await engine.crash()


async def test_forgotten_history_is_not_taken_from_what_is_older(tmp_path: Path):
    engine, rng = (
        Engine(tmp_path, node_conf={"gc_horizon": 0, "pitr_interval": "0s", "lsn_lease_length": "0s"}),
        random.Random(9),
    )
    timeline = await make_timeline(engine)
    lsns = []
    for _ in range(3):
        write_pages(timeline, rng, range(BLOCKS))
        lsns.append(timeline.last_record_lsn)
        await timeline.relations.size(_TAG, lsns[0])  # known from here on
        if len(lsns) != 2:
            await create_image_layers(timeline)
    timeline.retention.grant_lease(lsns[0], now_ms=time.time_ns() // 1_000_000, length_ms=600_000)
    assert await forget_history(timeline)
    assert timeline.retention.keeps(lsns[0]) and not timeline.retention.keeps(lsns[1])
    for lsn, known in ((lsns[0], len(_KNOWN)), (lsns[1], 0)):
        pages = timeline.stored_pages.at(lsn)
        assert not pages.asked_for(_TAG, 3) and pages.asked_for(_TAG, 4)
        assert await pages.look_up() == (known > 0)
        answers, _ = await _ask(pages, [_message(block, lsn) for block in _KNOWN])
        assert len(answers) == known
    await engine.crash()


def _descriptors() -> int:
    return len([*Path("/proc/self/fd").iterdir()])


async def test_many_lsns_do_not_take_all_descriptors(tmp_path: Path):
    engine, timeline = await _stored(tmp_path, 10)
    lsns = [timeline.last_record_lsn + 8 * n for n in range(150)]
    timeline.ingest(ValueBatch.build([]), lsns[-1], lsns[0])
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    await timeline.get(HI, FIRST_LO, lsns[0])  # opens the file
    gc.collect()  # engines of earlier tests have files open until they are collected
    before = _descriptors()
    resource.setrlimit(resource.RLIMIT_NOFILE, (1000, hard))
    try:
        known = [await _know(timeline, lsn) for lsn in lsns]
        await eventually(lambda: _descriptors() <= before + 1000 // 8, "all but the pages' descriptors to be closed")
        assert [pages.asked_for(_TAG, 5) for pages in (known[0], known[-1])] == [True, False]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    timeline.stored_pages.forget()
    assert _descriptors() <= before
    await engine.crash()


async def test_many_relations_do_not_crowd_each_other_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    engine, timeline = await _stored(tmp_path, 14)
    lsn = timeline.last_record_lsn
    pages = await _know(timeline, lsn)
    for limit in (stored_pages._MOST_PAGES, 0):  # also when there is no room for more
        monkeypatch.setattr(stored_pages, "_MOST_PAGES", limit)
        for rel in range(1000):
            other = RelTag(1663, 5, 20_000 + rel + limit, 0)
            assert not pages.asked_for(other, 0) and pages.asked_for(other, 0)
        assert not await pages.look_up()
        assert await _check(timeline, pages, _KNOWN, lsn) == len(_KNOWN)
    await engine.crash()


async def test_nobody_waits_for_a_bucket_that_he_does_not_need(tmp_path: Path):
    engine, timeline = await _stored(tmp_path, 11)
    write_pages(timeline, random.Random(12), [5], WAL)
    lsn, answers = timeline.last_record_lsn, asyncio.Event()

    async def look_up(*_: object) -> bool:
        await answers.wait()
        return False

    service = await _serve(timeline)
    client = await asyncio.to_thread(_Client, service, timeline)
    pages = timeline.stored_pages.at(lsn)
    pages._look_up = look_up  # type: ignore[method-assign]
    for block in (6, 7, 5, 5):  # records must be applied to the last one, so it takes more than one step
        assert await asyncio.to_thread(client.read, block, lsn) == await timeline.get(HI, FIRST_LO + block, lsn)
    answers.set()
    client.socket.close()
    await service.stop()
    await engine.crash()


async def test_without_a_thread_the_event_loop_goes_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    engine, timeline = await _stored(tmp_path, 13)
    lsn, refused = timeline.last_record_lsn, asyncio.Event()
    service = await _serve(timeline)
    client = await asyncio.to_thread(_Client, service, timeline)

    def refuse(_: ThreadPoolExecutor) -> None:
        refused.set()
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(service.threads._threads, "_adjust_thread_count", refuse.__get__(service.threads._threads))
    for block in (5, 6):
        await asyncio.to_thread(client.read, block, lsn)
    await asyncio.wait_for(refused.wait(), 10)
    assert await asyncio.to_thread(client.read, 7, lsn) == await timeline.get(HI, FIRST_LO + 7, lsn)
    assert not service.threads.busy
    client.socket.close()
    await service.stop()
    await engine.crash()
