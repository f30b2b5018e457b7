"""The control log: decisions of several control planes, failing writes, damage."""

import asyncio
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neon_services.control_plane.state import log as control_log
from neon_services.control_plane.state.log import ControlLog, Undecided, check_store, entry_key
from neon_services.control_plane.state.merge_patch import apply_patch, make_patch
from neon_services.control_plane.state.model import ComputeHost, Refused, State
from neon_services.ground.errors import ConfigError, CorruptionError
from neon_services.ground.remote_storage import LocalFsStorage, RemoteStorageError
from tests.harness.s3_store import slow_bucket
from tests.harness.waiting import eventually
from tests.unit.control_plane.support import counting

_values = st.recursive(
    st.booleans() | st.integers() | st.text(max_size=3) | st.lists(st.integers(), max_size=2),
    lambda inner: st.dictionaries(st.text(max_size=2), inner, max_size=4),
)
_documents = st.dictionaries(st.text(max_size=2), _values, max_size=4)


@pytest.mark.long
@given(_documents, _documents)
def test_a_patch_makes_the_new_document_of_the_old_one(old: dict[str, object], new: dict[str, object]) -> None:
    patch = make_patch(old, new)
    assert apply_patch(old, patch) == new
    assert (patch == {}) == (old == new)


async def test_of_decisions_made_at_once_none_is_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_log, "SNAPSHOT_EVERY", 7)
    storages = [LocalFsStorage(tmp_path) for _ in range(4)]
    logs = [ControlLog(storage, writer=f"cp{i}") for i, storage in enumerate(storages)]
    counted = await asyncio.gather(*(log.decide("count", counting) for _ in range(10) for log in logs))
    assert sorted(counted) == list(range(1, 41))
    states = [await log.read() for log in [*logs, ControlLog(storages[0], writer="new")]]
    assert all(state == states[0] for state in states)
    assert len(await storages[0].list_keys("control/snapshot/")) <= 4
    for storage in storages:
        await storage.close()


class _Unreliable(LocalFsStorage):
    """Writes land and say that they failed, or fail."""

    def __init__(self, root: Path, outcomes: list[str]) -> None:
        super().__init__(root)
        self.outcomes = outcomes

    async def put_new(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> bool:
        outcome = self.outcomes.pop(0) if self.outcomes else "well"
        if outcome == "fails":
            raise RemoteStorageError("no answer")
        stored = await super().put_new(key, content)
        if outcome == "lands":
            raise RemoteStorageError("no answer")
        return stored


@pytest.mark.parametrize("outcomes", [["lands"], ["fails"], ["fails", "lands", "fails"]])
async def test_a_write_without_an_answer_counts_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, outcomes: list[str]
) -> None:
    monkeypatch.setattr(control_log, "_RETRY_S", 0)
    log = ControlLog(_Unreliable(tmp_path, outcomes), writer="cp")
    assert [await log.decide("count", counting), await log.decide("count", counting)] == [1, 2]
    assert log.number == 2


async def test_when_the_bucket_stays_silent_nobody_says_that_it_was_decided(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control_log, "_WRITE_PATIENCE_S", 0)
    log = ControlLog(_Unreliable(tmp_path, ["lands"]), writer="cp")
    with pytest.raises(Undecided):
        await log.decide("count", counting)
    assert await log.decide("count", counting) == 2  # the first had landed


async def test_damage_is_named(tmp_path: Path) -> None:
    storage = LocalFsStorage(tmp_path)
    await ControlLog(storage, writer="cp").decide("count", counting)
    content = await storage.get(entry_key(1))
    await storage.put(entry_key(1), content.replace(b"compute1", b"compute2"))
    with pytest.raises(CorruptionError, match=r"000000000001.json is corrupt \(its checksum is wrong\): restore"):
        await ControlLog(storage, writer="cp").read()


async def test_a_store_that_overlooks_conditions_is_refused(tmp_path: Path) -> None:
    class Careless(LocalFsStorage):
        async def put_new(self, key: str, content: bytes, *, metadata: dict[str, str] | None = None) -> bool:
            await self.put(key, content)
            return True

    await check_store(LocalFsStorage(tmp_path))
    await check_store(LocalFsStorage(tmp_path))
    with pytest.raises(ConfigError, match="If-None-Match"):
        await check_store(Careless(tmp_path))


async def test_what_nobody_could_read_is_not_written(tmp_path: Path) -> None:
    """A list of texts where numbers belong, as a client of the operator's API may send it."""
    log = ControlLog(LocalFsStorage(tmp_path), writer="cp")
    await log.decide("count", counting)

    def spoil(state: State) -> None:
        state.compute_hosts["compute1"].pg_versions = ["15"]  # type: ignore[list-item]

    with pytest.raises(ValueError, match="pg_versions"):
        await log.decide("spoil", spoil)
    for reader in (log, ControlLog(LocalFsStorage(tmp_path), writer="new")):
        assert (await reader.read()).compute_hosts["compute1"].pg_versions == [15]
        assert await reader.decide("count", counting) > 1


class _Slow(LocalFsStorage):
    """Counts how often somebody looks for an entry."""

    looks = 0

    async def get(self, key: str, start: int = 0, end: int | None = None) -> bytes:
        self.looks += 1
        await asyncio.sleep(0.01)
        return await super().get(key, start, end)


async def test_a_flood_of_readers_shares_what_is_read(tmp_path: Path) -> None:
    storage, other = _Slow(tmp_path), ControlLog(LocalFsStorage(tmp_path), writer="other")
    log = ControlLog(storage, writer="cp")
    await log.read()
    storage.looks = 0
    early = [asyncio.create_task(log.read()) for _ in range(100)]
    await asyncio.sleep(0.005)  # the first look is under way, and may come too early for what follows
    await other.decide("count", counting)
    late = [asyncio.create_task(log.read()) for _ in range(100)]
    assert all(len(state.compute_hosts) == 1 for state in await asyncio.gather(*late))
    await asyncio.gather(*early)
    assert storage.looks <= 10, "and not 200"


@pytest.mark.parametrize("kept", [0, 2])
async def test_who_has_read_another_log_decides_nothing(tmp_path: Path, kept: int) -> None:
    """The bucket is emptied, or an older copy of it restored, while a control plane runs."""
    storage = LocalFsStorage(tmp_path)
    old = ControlLog(storage, writer="old")
    for _ in range(4):
        await old.decide("count", counting)
    await storage.delete([entry_key(number) for number in range(kept + 1, 5)])
    new = ControlLog(storage, writer="new")
    for number in range(kept + 1, 9):
        with pytest.raises(CorruptionError, match="Restart this control plane"):
            await old.decide("count", counting)
        assert await new.decide("count", counting) == number


async def test_a_stalled_deletion_of_snapshots_holds_up_no_decision(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_log, "SNAPSHOT_EVERY", 2)
    monkeypatch.setattr(control_log, "_PRUNING_PATIENCE_S", 0.01)
    async with slow_bucket() as (store, storage):
        store.stalled = {"DeleteObjects"}
        log = ControlLog(storage, writer="cp")
        async with asyncio.timeout(20):
            assert [await log.decide("count", counting) for _ in range(14)] == list(range(1, 15))
        await eventually(lambda: store.requests["DeleteObjects"], "the deletion")
        assert len(await storage.list_keys("control/snapshot/")) == 7
        store.resume()
        await eventually(lambda: sum("/snapshot/" in key for key in list(store.objects)) < 7, "old snapshots to go")


async def test_two_control_planes_decide_on_a_store_that_takes_one_write_a_second_to_a_key() -> None:
    async with slow_bucket() as (store, storage):
        store.write_interval_s = 1.0
        await check_store(storage)
        logs = [ControlLog(storage, writer=name) for name in "ab"]
        assert sorted(await asyncio.gather(*(log.decide("count", counting) for log in logs))) == [1, 2]
        assert store.throttled


async def test_concurrent_decisions_share_an_entry_and_fail_alone():
    def refuse(state):
        counting(state)
        raise Refused(409, "no")

    def spoil(state):
        state.compute_hosts["compute1"].pg_versions = ["15"]

    def replace(state):
        assert log.state.compute_hosts.keys() == {"compute1"}
        state.compute_hosts["compute2"] = ComputeHost(url="http://127.0.0.1:1", pg_versions=[17])

    async with slow_bucket() as (store, storage):
        log = ControlLog(storage, writer="cp")
        await log.decide("count", counting)
        changes = [counting, refuse, spoil, lambda state: state.compute_hosts.pop("compute2").url, replace, *[counting] * 95]
        store.requests.clear()
        first, refused, spoilt, _, replaced, *rest = await asyncio.gather(
            *(log.decide("change", change) for change in changes), return_exceptions=True
        )
        assert (first, type(refused), type(spoilt), replaced, rest) == (2, Refused, ValueError, None, list(range(3, 98)))
        # Two of the writes check the store's conditions, on a key that is new.
        assert log.number == 2 and store.requests["PutObject"] == 3 and store.requests.total() <= 6
        assert await ControlLog(storage, writer="new").read() == log.state
        assert log.state.compute_hosts["compute2"].pg_versions == [17]
        await asyncio.gather(*(log.decide("count", counting, alone=alone) for alone in (False, True, False, False)))
        assert log.number == 5


async def test_a_refusal_that_rests_on_an_unwritten_change_is_not_reported(tmp_path, monkeypatch):
    def take_name(state):
        if state.compute_hosts:
            raise Refused(409, "taken")
        counting(state)

    monkeypatch.setattr(control_log, "_WRITE_PATIENCE_S", 0)
    log = ControlLog(_Unreliable(tmp_path, ["fails"]), writer="cp")
    outcomes = await asyncio.gather(log.decide("a", take_name), log.decide("b", take_name), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [Undecided, Undecided]


async def test_neither_a_read_nor_another_decision_depends_on_a_stalled_caller():
    async with slow_bucket() as (store, storage):
        log, store.stalled = ControlLog(storage, writer="cp"), {"PutObject"}
        impatient, patient = (asyncio.create_task(log.decide("count", counting)) for _ in range(2))
        await eventually(lambda: store.requests["PutObject"], "the write")
        assert (await log.read()).compute_hosts == {}
        impatient.cancel()
        store.resume()
        assert await patient == 2


@pytest.mark.parametrize(("what", "change"), [("next", lambda _: next(iter(()))), ("\ud800", counting)], ids=["stop", "text"])
async def test_a_faulty_decision_does_not_fail_its_batch(tmp_path, what, change):
    log = ControlLog(LocalFsStorage(tmp_path), writer="cp")
    async with asyncio.timeout(20):
        faulty, good = await asyncio.gather(log.decide(what, change), log.decide("count", counting), return_exceptions=True)
    assert isinstance(faulty, RuntimeError | ValueError) and good == 1


async def test_nothing_is_decided_while_a_store_has_stopped_obeying_conditions() -> None:
    async with slow_bucket() as (store, storage):
        log = ControlLog(storage, writer="a")
        await log.decide("count", counting)
        store.conditions = "overlook"
        with pytest.raises(Undecided, match="versioning"):
            await log.decide("count", counting)
        assert log.store_problem and await storage.list_keys("control/log/") == [entry_key(1)]
        store.conditions = "honour"
        assert await log.decide("count", counting) == 2 and not log.store_problem


async def test_the_check_of_the_store_survives_a_conflict(tmp_path: Path) -> None:
    conflicts = [RemoteStorageError("ConditionalRequestConflict")]

    class Contended(LocalFsStorage):
        async def put_new(self, *arguments):
            if conflicts:
                raise conflicts.pop()
            return await super().put_new(*arguments)

    await check_store(Contended(tmp_path))
    assert (tmp_path / "control/conditional-writes").exists()
