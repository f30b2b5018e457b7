"""A compute host keeps the query history within its limits, whatever a compute sends."""

import time
from types import SimpleNamespace

import msgspec
import pytest

from neon_services.compute_agent.queries import collector, excerpts, store
from neon_services.compute_agent.queries.collector import QueryHistory, fair_share
from neon_services.protocols.query_history import (
    KEPT_S,
    TEXTS_KEPT_S,
    Counters,
    Excerpt,
    Question,
    Reading,
    Records,
    Run,
    Statement,
)

_NOW = 1_800_000_000
_WANTED = SimpleNamespace(is_transient=False, is_standby=False, moves=0)


def records(at, names=("a" * 12,), text="select $1"):
    waits, reading = [(at, "CPU", name, 1) for name in names], Reading(at, at + 10, [Counters(n, 1, 1, 1, 1) for n in names])
    return Records([(at, at + 10)], waits, [], [reading], counted=[Statement(name, "db", "app", text) for name in names])


def test_samples_stay_for_a_week_and_texts_for_35_days(tmp_path):
    with store.opened(tmp_path / "ep") as opened:
        store.add(opened, [Run(_NOW, _NOW + 10, 0)], records(_NOW), _NOW)

        def left(age_s):
            is_used = store.expire(opened, _NOW + age_s)
            found = [excerpts.answer(opened, Question(kind, 0, 2 * _NOW, database="db")) for kind in ("activity", "recorded")]
            return len(found[0].covered), len(found[0].waits), len(found[1].counters), len(found[1].statements), is_used

        assert left(KEPT_S - 1) == (1, 1, 1, 1, True)
        assert left(KEPT_S + 10) == (0, 0, 0, 1, True)
        assert left(TEXTS_KEPT_S + 11) == (0, 0, 0, 0, False)


def test_a_file_that_is_too_large_loses_its_oldest_part_which_becomes_a_gap(tmp_path):
    names = [f"{number:012x}" for number in range(100)]
    with store.opened(path := tmp_path / "ep") as opened:
        for at in range(_NOW - 3000, _NOW, 10):
            store.add(opened, [Run(_NOW - 3000, None, 0)], records(at, names), at)
        store.shrink(opened, 500_000, _NOW)
        found = excerpts.answer(opened, Question("activity", 0, _NOW))
    ((start, end),) = found.covered
    assert 300_000 < path.stat().st_size <= 500_000 and _NOW - 3000 < start < end == _NOW
    assert 0 <= found.series[0][0] - start < 10


def test_the_largest_files_give_way_to_the_limit_of_the_host():
    assert fair_share([10, 20, 500, 900], 430) == 200
    assert fair_share([10, 20], 430) == collector.ENDPOINT_BYTES


async def collect(history, content):
    async def answer(*_, **__):
        return content if isinstance(content, bytes) else msgspec.json.encode(content)

    await history.collect("ep", SimpleNamespace(has_served=True, serves=True, started_at=1, records=answer), _WANTED, "read")
    await history.settle()


async def read(history):
    return msgspec.json.decode(await history.excerpt("ep", Question("activity", 0, 1 << 50)), type=Excerpt)


@pytest.mark.parametrize("forged", [b"", b"[", b'{"waits": [[1, "CPU", "../x", 1]]}', b'{"sampled": [[-1, 1e99]]}', b"\xff"])
async def test_invalid_records_cost_only_a_gap(tmp_path, forged):
    await collect(history := QueryHistory(tmp_path), forged)
    await collect(history, records(now := int(time.time())))
    assert (await read(history)).covered == [(now, now + 10)]


async def test_records_of_the_future_cannot_fill_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(collector, "ENDPOINT_BYTES", 100_000)
    await collect(QueryHistory(tmp_path), records(1 << 47, [f"{number:012x}" for number in range(100)], "x" * 5000))
    assert (tmp_path / "ep").stat().st_size <= 100_000


async def test_a_corrupt_file_is_begun_again(tmp_path):
    (tmp_path / "ep").write_bytes(b"torn" * 2000)
    await collect(history := QueryHistory(tmp_path), records(now := int(time.time())))
    await collect(history, records(now + 10))
    assert (await read(history)).covered == [(now + 10, now + 20)]


async def test_a_run_that_cannot_be_stored_is_still_no_suspension(tmp_path):
    (directory := tmp_path / "queries").write_text("in the way, as a full disk would be")
    await collect(history := QueryHistory(directory), records(int(time.time())))
    assert ((await read(history)).runs, (await read(history)).covered) == ([Run(1, None, 0)], [])
