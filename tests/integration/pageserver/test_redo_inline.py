"""Inline redo against Postgres's own, byte for byte: after each record of a workload, and with damaged pages and records."""

import asyncio
import ctypes
import random
import subprocess
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace

import pytest

from neon_services.ground.libraries import load_waldec
from neon_services.ground.postgres_majors import MAJORS
from neon_services.local.services import POSTGRES
from neon_services.wal.redo import RedoHelper, RedoPool
from neon_services.wal.redo_frames import encode_requests
from tests.fuzz.conftest import REPOSITORY
from tests.harness import seeds
from tests.support.redo_histories import FSM_FORK, VM_FORK
from tests.support.redo_verification import Verification, make_cluster
from tests.unit.wal.stock_postgres import stock_postgres

pytestmark = pytest.mark.postgres

HEAP2, HEAP, BTREE = 9, 10, 11
ALWAYS_INLINE = {
    "insert": (HEAP, 0x00),
    "insert on a new page": (HEAP, 0x80),
    "delete": (HEAP, 0x10),
    "update": (HEAP, 0x20),
    "update to a new page": (HEAP, 0xA0),
    "HOT update": (HEAP, 0x40),
    "lock": (HEAP, 0x60),
    "prune": (HEAP2, 0x10),
    "multi-insert": (HEAP2, 0x50),
    "multi-insert on a new page": (HEAP2, 0xD0),
    "B-tree insert": (BTREE, 0x00),
}
SAMPLES_PER_KIND = 100


def bin_dir(major):
    return POSTGRES / str(major) / "bin"


def inline(major, request):
    frame, page = b"".join(encode_requests([request])), ctypes.create_string_buffer(8192)
    redo = load_waldec(major).inline_redo
    redo.restype = ctypes.c_bool
    return page.raw if redo(frame[:32], frame[32:], page) else None


@dataclass
class Replay:
    major: int
    equal: Counter = field(default_factory=Counter)
    refused: Counter = field(default_factory=Counter)
    different: list = field(default_factory=list)
    samples: dict = field(default_factory=lambda: defaultdict(list))

    def compare(self, kind, request, wanted):
        page = inline(self.major, request)
        if page is None:
            self.refused[kind] += 1
        elif page != wanted:
            self.different.append((kind, request.describe()))
        else:
            self.equal[kind] += 1
            self.samples[kind].insert(self.equal[kind] * 7919 % (len(self.samples[kind]) + 1), request)
            del self.samples[kind][SAMPLES_PER_KIND:]

    async def run(self, server, before):
        helper = await RedoHelper.start(server.programs, self.major)
        try:
            verification = Verification(server, before, self.major, helper)
            for key in [key for key in verification.histories.pages if key.fork != FSM_FORK]:
                base, indexes = await verification.history(key)
                page = base = base or (bytes(8192) if key.fork == VM_FORK else None)  # as ingest extends a map
                for index in indexes:
                    record, request = verification.histories.records[index], verification.request(key, page, [index])
                    (result,) = await helper.apply([request])
                    page = result.page
                    assert page, result.error
                    kind = int(record["rmid"]), int(record["info"]) & 0xF0
                    self.compare((*kind, key.fork) if key.fork else kind, request, page)
                self.compare("whole history", verification.request(key, base, indexes), page)
        finally:
            await helper.kill()

    @property
    def requests(self):
        return [request for requests in self.samples.values() for request in requests]


@pytest.fixture(scope="module", params=[major for major in MAJORS if (bin_dir(major) / "postgres").exists()])
def replay(request):
    replay = Replay(request.param)
    with stock_postgres(bin_dir(replay.major)) as server:
        before = make_cluster(server, 400, wal_consistency_checking="''", full_page_writes="off")
        asyncio.run(replay.run(server, before))
    print("equal", replay.equal, "refused", replay.refused)
    return replay


def test_pages_are_those_of_postgres(replay):
    assert replay.different == []
    assert replay.equal["whole history"] > 30


def test_frequent_records_need_no_helper(replay):
    kinds = ALWAYS_INLINE | {"vacuum": (HEAP2, 0x30 if replay.major >= 17 else 0x20)}
    visible = 0x30 if replay.major >= 19 else 0x40  # the pruning record has taken that over
    kinds |= {"all visible": (HEAP2, visible), "all visible, in the map": (HEAP2, visible, VM_FORK)}
    assert [name for name, kind in kinds.items() if replay.refused[kind] or not replay.equal[kind]] == []


def damaged(rng, request):
    """Mostly in the page's header and line pointers, or in a record's flags and offsets, which are at its end."""
    part = "base" if request.base and rng.random() < 0.4 else "entries"
    data = bytearray(getattr(request, part))
    near = rng.randrange(64) if part == "base" else -1 - rng.randrange(24)
    data[rng.choice((near, near, rng.randrange(len(data))))] ^= 1 << rng.randrange(8)
    return replace(request, **{part: bytes(data)})


async def test_no_damage_gives_another_page_than_postgres(replay):
    rng = random.Random(seeds.current())
    requests = [damaged(rng, request) for request in replay.requests * 5]
    applied = [(request, page) for request in requests if (page := inline(replay.major, request))]
    pool = RedoPool(bin_dir(replay.major), replay.major, 2, 5.0)  # damage can make a helper hang
    try:
        results = await pool.apply([request for request, _ in applied])
    finally:
        await pool.close()
    # Postgres also rejects damage that concerns only a record's other pages
    pairs = [(request, ours, result.page) for (request, ours), result in zip(applied, results, strict=True) if result.page]
    assert [request.entries[:400].hex() for request, ours, theirs in pairs if ours != theirs] == []
    assert len(requests) / 2 < 0.99 * len(applied) < len(pairs) <= len(applied) < len(requests)


def test_sanitizers_find_nothing(replay, tmp_path):
    fuzzer, inputs = tmp_path / "inline_redo_fuzz", 300_000
    options = [f"PG_CONFIG={bin_dir(replay.major) / 'pg_config'}", f"OUT={tmp_path}"]
    subprocess.run(["make", "-s", "-C", REPOSITORY / "tests/fuzz", *options, fuzzer], check=True)
    corpus = b"".join(encode_requests(replay.requests))
    fuzzed = subprocess.run([fuzzer, str(seeds.current()), str(inputs)], input=corpus, capture_output=True, timeout=300)
    assert fuzzed.returncode == 0, fuzzed.stderr.decode()[-5000:]
    assert inputs / 10 < int(fuzzed.stdout) < inputs
