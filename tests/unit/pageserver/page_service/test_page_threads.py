"""A thread answers a connection as the event loop would, and gives back unanswered what is not for it."""

import asyncio
import contextlib
import ctypes
import random
import socket
from collections.abc import AsyncIterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
from prometheus_client import REGISTRY

from neon_services.pageserver.compaction.compact_and_gc import forget_history
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.keys import PAGE_SIZE, RelTag
from neon_services.pageserver.layers.values import WAL
from neon_services.pageserver.page_service.requests import PageRequests
from neon_services.pageserver.page_service.server import PageService
from neon_services.pageserver.read.thread_stream import ThreadStream
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.protocols import pagestream
from neon_services.protocols.pagestream import GET_PAGE, V2, V3, Request
from neon_services.protocols.pgwire import copy_data
from tests.harness.waiting import eventually
from tests.support.client_messages import encode_request
from tests.unit.pageserver.page_service.thread_fixtures import (
    BLOCKS,
    FORGETFUL,
    TAG,
    by_python,
    by_threads,
    oracle_values,
    row,
    size_row,
    thread_engine,
    write,
)

_ANSWER_BYTES = 5 + 42 + PAGE_SIZE
_LATEST = (1 << 64) - 1


async def open_layers(timeline):
    """Let threads read all local layers, without waiting for a read to need them."""
    for layer in timeline.layer_map.layers:
        if layer.resident:
            await layer.open_for_threads()


def _message(block: int, lsn: int, tag: RelTag = TAG, since: int = 8, version: int = V3) -> bytes:
    return copy_data(encode_request(Request(GET_PAGE, lsn, since, (*tag, block), 7000 + block), version))


async def _ask(stream: ThreadStream, messages: Sequence[bytes]) -> tuple[int, bytes, bytes]:
    """How many of these messages a thread answers, with what, and what it leaves."""
    ours, theirs = socket.socketpair()
    served = ctypes.c_uint64()
    with ours, theirs:
        theirs.setblocking(False)  # as an event loop has it
        ours.settimeout(60)
        ours.sendall(b"".join(messages))
        reading = asyncio.ensure_future(asyncio.to_thread(ours.makefile("rb").read))
        left = await asyncio.to_thread(stream.serve, theirs, 1, served)
        theirs.shutdown(socket.SHUT_WR)
        return served.value, await reading, left


@pytest.mark.parametrize("version", [V2, V3])
async def test_a_thread_answers_as_the_event_loop_does(tmp_path: Path, version: int):
    rng = random.Random(4)
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(rng)
        lsns = [timeline.last_record_lsn, _LATEST]
        await create_image_layers(timeline)
        for size in (BLOCKS, 10, 40):
            lsns.append(write(timeline, [size_row(TAG, size), *(row(rng, TAG, block, WAL) for block in range(0, BLOCKS, 2))]))
        await by_threads(timeline, range(BLOCKS), timeline.last_record_lsn)  # opens the layers, and starts a helper
        await open_layers(timeline)
        tags = [TAG, TAG, TAG._replace(fork=1), TAG._replace(db=6)]
        blocks = [*range(BLOCKS + 2), 0xFFFF_FFFF]
        messages = [_message(rng.choice(blocks), rng.choice(lsns), rng.choice(tags), version=version) for _ in range(300)]
        stream = ThreadStream(timeline.thread_reads, version, b"".join(messages[:50]), (60.0,))
        served, answers, left = await _ask(stream, messages[50:])
        assert (served, left) == (300, b"")

        async def by_oracle(hi, lo, lsn, _pages):
            return dict(enumerate(await oracle_values(timeline, hi, lo, lsn)))

        timeline.thread_reads.fill_pages, timeline.thread_reads.values = by_oracle, partial(oracle_values, timeline)
        assert answers == bytes(await PageRequests(timeline, version, 1).get_pages([message[5:] for message in messages]))
        sizes, times, seconds = stream.take_counts()
        assert sum(size * count for size, count in sizes.items()) == 300 and times == {60.0: sum(sizes.values())}
        assert seconds > 0 and stream.take_counts() == ({}, {}, 0)


async def test_what_is_not_for_a_thread_comes_back(tmp_path: Path):
    rng = random.Random(5)
    async with thread_engine(tmp_path, **FORGETFUL) as engine:
        timeline = await engine.make_timeline(rng)
        forgotten, lsn = timeline.last_record_lsn, write(timeline, [row(rng, TAG, 0, WAL)])
        await create_image_layers(timeline)
        await forget_history(timeline)
        await open_layers(timeline)
        good = _message(1, lsn)
        for other in (
            _message(1, forgotten),
            _message(BLOCKS, forgotten),
            _message(1, 0, since=0),
            _message(1, lsn, since=lsn + 8),
            _message(1, _LATEST, since=lsn + 8),
            _message(1, lsn, TAG._replace(rel=0)),
            _message(1, lsn, TAG._replace(fork=4)),
            _message(1, lsn, TAG._replace(spc=TAG.spc + 0x10000)),
            _message(1, lsn, version=V2),
            copy_data(encode_request(Request(pagestream.NBLOCKS, lsn, lsn, TAG, 1), V3)),
            copy_data(b""),
            copy_data(bytes(100_000))[:1000],
            b"c\0\0\0\4",
            b"X\0\0\0\4",
        ):
            served, answers, left = await _ask(ThreadStream(timeline.thread_reads, V3), [good, good, other, good])
            assert (served, len(answers), left) == (2, 2 * _ANSWER_BYTES, other + good)
        for cut in (1, 4, 5, 30, len(good) - 1):  # the rest may still come: the event loop waits for it, too
            served, _, left = await _ask(ThreadStream(timeline.thread_reads, V3), [good, good[:cut]])
            assert (served, left) == (1, good[:cut])


class _Client:
    """A connection to the page service, and what it has answered."""

    def __init__(self, service: PageService, timeline: Timeline) -> None:
        self.socket = socket.create_connection(("127.0.0.1", service.port), timeout=60)
        startup = b"\0\3\0\0user\0test\0\0"
        query = f"pagestream_v3 {timeline.tenant_id} {timeline.timeline_id}\0".encode()
        self.socket.sendall((len(startup) + 4).to_bytes(4, "big") + startup)
        self.socket.sendall(b"Q" + (len(query) + 4).to_bytes(4, "big") + query)
        received = b""
        while not received.endswith(b"W\0\0\0\7\0\0\0"):
            received += self.socket.recv(65536)

    def read(self, blocks: Sequence[int], lsn: int) -> list[bytes]:
        self.socket.sendall(b"".join(_message(block, lsn) for block in blocks))
        with self.socket.makefile("rb") as answers:
            return [pagestream.parse_response(answers.read(_ANSWER_BYTES)[5:], V3).payload for _ in blocks]


@contextlib.asynccontextmanager
async def _serving(timeline: Timeline) -> AsyncIterator[tuple[PageService, _Client]]:
    async def find(_tenant: object, _timeline: object) -> Timeline:
        return timeline

    service = PageService(find)
    await service.start("127.0.0.1", 0)
    client = await asyncio.to_thread(_Client, service, timeline)
    with client.socket:
        yield service, client
        await asyncio.wait_for(service.stop(), 30)
        await eventually(lambda: service.threads.busy == 0, "the threads to end")


def _counts() -> list[float]:
    names = ("pageserver_page_service_batch_size_sum", "pageserver_slow_path_pages_total")
    return [REGISTRY.get_sample_value(name) for name in names]


async def test_threads_read_all_pages_also_those_of_layers_in_the_bucket(tmp_path: Path):
    rng = random.Random(7)
    async with thread_engine(tmp_path) as engine:
        engine.environment.short_of_disk = True
        timeline = await engine.make_timeline(rng)
        image, *_ = await create_image_layers(timeline)
        write(timeline, [row(rng, TAG, block, WAL) for block in range(20)])
        await timeline.freeze_and_flush()
        lsn = write(timeline, [row(rng, TAG, block, WAL) for block in range(10, 30)])
        await timeline.uploads.wait()
        blocks = rng.choices(range(BLOCKS), k=1000)  # more than a thread takes over at once
        expected, (pages, in_python) = await by_python(timeline, blocks, lsn), _counts()
        async with _serving(timeline) as (_, client):
            assert await asyncio.to_thread(client.read, blocks, _LATEST) == expected
            assert _counts()[1] == in_python
            assert image.evict()
            assert await asyncio.to_thread(client.read, [40, 41], lsn) == await by_python(timeline, [40, 41], lsn)
        assert _counts() == [pages + 1002, in_python]


async def test_a_thread_whose_client_does_not_read_ends_with_the_service(tmp_path: Path):
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(random.Random(8))
        lsn = timeline.last_record_lsn
        async with _serving(timeline) as (service, client):
            assert await asyncio.to_thread(client.read, [5], lsn) == await by_python(timeline, [5], lsn)
            client.socket.settimeout(0.3)
            with contextlib.suppress(TimeoutError):  # until neither side takes any more
                while True:
                    await asyncio.to_thread(client.socket.sendall, _message(7, lsn) * 1000)
            assert service.threads.busy


async def test_without_a_thread_the_event_loop_goes_on(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    async with thread_engine(tmp_path) as engine:
        timeline = await engine.make_timeline(random.Random(9))
        lsn, refused = timeline.last_record_lsn, []

        def refuse(_: ThreadPoolExecutor) -> None:
            refused.append(True)
            raise RuntimeError("can't start new thread")

        async with _serving(timeline) as (service, client):
            monkeypatch.setattr(service.threads._threads, "_adjust_thread_count", refuse.__get__(service.threads._threads))
            for block in (5, 6):
                assert await asyncio.to_thread(client.read, [block], lsn) == await by_python(timeline, [block], lsn)
            assert refused and not service.threads.busy
