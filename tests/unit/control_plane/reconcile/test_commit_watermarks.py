"""What was committed before a loss is still known after it, whatever the cluster does meanwhile."""

import asyncio
from pathlib import Path

import pytest

from neon_services.control_plane.nodes.client import NodeClient, Tokens
from neon_services.control_plane.nodes.heartbeats import NodeWatch, Seen
from neon_services.control_plane.reconcile import commit_watermarks
from neon_services.control_plane.reconcile.commit_watermarks import KEY, Note, Notes, keep_notes, read_notes
from neon_services.control_plane.state.model import Project, State, Timeline
from neon_services.ground.remote_storage import LocalFsStorage
from tests.harness.waiting import eventually


def state(lost_at: float = 0) -> State:
    timeline = Timeline([1, 2, 3], ready=True, lost_at=lost_at)
    return State(projects={"p": Project("shop", "tenant", 15, 1, 1, pageserver=1, timelines={"t": timeline})})


def told(*lsns: str) -> list[dict[str, str]]:
    return [{"t": lsn} if lsn else {} for lsn in lsns]


BEFORE = Notes().after(state(), told("0/800", "0/900", ""), now=5)
LOST = Note(lost_at=0, lsn=0x900, at=5)


@pytest.mark.parametrize("lsns", [(), ("", "", ""), ("0/300", "0/300"), ("0/900", "0/900")])
def test_safekeepers_that_are_silent_empty_behind_or_idle_change_nothing(lsns: tuple[str, ...]) -> None:
    assert BEFORE.after(state(), told(*lsns), now=6) == BEFORE


def test_the_history_after_a_loss_does_not_hide_it() -> None:
    notes = BEFORE
    for lsn in ("0/300", "0/400", "0/A00"):
        assert notes.before("t", 7) == LOST
        notes = notes.after(state(7), told(lsn, lsn), now=8)
    assert notes.before("t", 7) == LOST


def test_nor_does_a_recovery_that_finds_more_in_a_second_step() -> None:
    notes = BEFORE.after(state(7), told("0/500"), now=8).after(state(9), told("0/500", "0/500"), now=10)
    assert notes.before("t", 9) == LOST


def test_nor_a_control_plane_that_has_not_heard_of_the_loss() -> None:
    notes = BEFORE.after(state(7), told("0/400", "0/400"), now=8)
    assert notes.after(state(), told("0/900", "0/900"), now=9).before("t", 7) == LOST


def test_the_next_loss_is_not_charged_with_the_one_before() -> None:
    notes = BEFORE.after(state(7), told("0/400", "0/400"), now=8)
    assert notes.before("t", 9) == notes.after(state(9), told("0/400", "0/400"), now=10).before("t", 9) == Note(7, 0x400, 8)


def test_deleted_timelines_are_forgotten() -> None:
    assert BEFORE.after(State(), told("0/900", "0/900"), now=6) == Notes()


async def test_a_damaged_object_is_written_anew(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit_watermarks, "PERIOD_S", 0.01)
    storage, watch = LocalFsStorage(tmp_path), NodeWatch(NodeClient(Tokens()), patience_s=10)
    await storage.put(KEY, b"{")
    assert await read_notes(storage) == Notes()
    watch.latest = (state(), Seen({}, {}, {1: {"t": "0/900"}, 2: {"t": "0/900"}}))
    keeping = asyncio.create_task(keep_notes(storage, watch))
    try:
        await eventually(lambda: (tmp_path / KEY).read_bytes() != b"{", "a note")
    finally:
        keeping.cancel()
    assert (await read_notes(storage)).latest["t"].lsn == 0x900
    await storage.close()
