"""How many requests to the bucket a new branch waits for in sequence.

They are the read for the API key, the entry, the index, the listings of generations, and the entry that says ready.
"""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Refused
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import WAL_SEGMENT_SIZE
from neon_services.ground.remote_storage import LocalFsStorage
from tests.unit.control_plane.support import counting
from tests.unit.pageserver.engine_fixtures import Engine, new_shard
from tests.unit.safekeeper.timeline_support import START, TTID, loaded


class Counting(LocalFsStorage):
    """It answers in rounds: all that wait get their answers together, once nothing else can run."""

    may_ignore_conditions = True

    def __init__(self, path: Path):
        super().__init__(path)
        self.rounds, self._round, self._jobs = 0, None, []

    def watch_threads(self, monkeypatch):
        """A task that waits for a thread can still join the round."""
        submit = ThreadPoolExecutor.submit

        def watched(*arguments, **options):
            self._jobs.append(job := submit(*arguments, **options))
            return job

        monkeypatch.setattr(ThreadPoolExecutor, "submit", watched)

    async def _end_round(self):
        while True:
            for _ in range(100):
                await asyncio.sleep(0)
            if not self._jobs:
                break
            await asyncio.wait([asyncio.wrap_future(self._jobs.pop())])
        self.rounds, self._round = self.rounds + 1, None

    async def _read(self, call, *arguments):
        self._round = self._round or asyncio.create_task(self._end_round())
        await asyncio.shield(self._round)
        return call(*arguments)

    _write = _read


@pytest.fixture
def unhurried(monkeypatch):
    monkeypatch.setattr("neon_services.control_plane.state.log._PREPARED_S", 3600)


@pytest.mark.usefixtures("unhurried")
async def test_a_prepared_decision_needs_only_its_write(tmp_path):
    log = ControlLog(storage := Counting(tmp_path), writer="a")
    for _ in range(17):  # until the keys for the check of the store exist
        await log.decide("count", counting)
    for prepares, rounds in ((True, 1), (False, 2)):
        before = storage.rounds
        if prepares:
            await log.prepare()
            assert storage.rounds == (before := before + 1)
        await log.decide("count", counting)
        assert storage.rounds == before + rounds


@pytest.mark.usefixtures("unhurried")
async def test_a_prepared_decision_sees_what_another_control_plane_has_decided_since(tmp_path):
    def refuse_unless_counted(state):
        if counting(state) == 1:
            raise Refused(404, "nothing has been counted")

    ours, theirs = (ControlLog(Counting(tmp_path), writer=name) for name in "ab")
    await ours.prepare()
    await theirs.decide("count", counting)
    await ours.decide("count", refuse_unless_counted)
    await ours.prepare()
    await theirs.decide("count", counting)
    assert await ours.decide("count", counting) == 4
    await ours.storage.delete(await ours.storage.list_keys("control/log/"))
    await ours.prepare()
    with pytest.raises(CorruptionError, match="is missing or has changed"):
        await ours.decide("count", counting)


async def test_the_pageserver_needs_the_index_and_one_round_of_listings(tmp_path, monkeypatch):
    (tmp_path / "remote").mkdir()
    engine = Engine(tmp_path, storage := Counting(tmp_path / "remote"))
    storage.watch_threads(monkeypatch)
    tenant = await engine.attach(new_shard())
    main = await tenant.create_timeline(TimelineId.generate(), pg_version=15)
    before = storage.rounds
    await tenant.create_timeline(TimelineId.generate(), pg_version=15, ancestor=main.timeline_id)
    assert storage.rounds == before + 2
    await engine.crash()


@pytest.mark.parametrize(("age_s", "rounds"), [(0.5, 0), (-0.5, 0), (10, 1), (-10, 1), (float("nan"), 1)])
async def test_a_safekeeper_searches_for_earlier_wal_unless_the_id_is_new(tmp_path, age_s, rounds):
    (tmp_path / "remote").mkdir()
    timelines = loaded(tmp_path)
    timelines.storage = storage = Counting(tmp_path / "remote")
    await timelines.look_for_history(TTID, START, WAL_SEGMENT_SIZE, age_s)
    assert storage.rounds == rounds
    timelines.close()
