"""The production page store and control plane, each in its simulated world.

A failure prints the command that replays its seed with a trace. ``NEON_SIM_FIRST`` and ``NEON_SIM_SEEDS`` choose other seeds:
of the page store a fifth of the number and of the control plane a twentieth, because their schedules are longer.
"""

import os

import pytest

from neon_services.control_plane.reconcile import rebalance
from simulation.campaign import Subject, run_campaign
from simulation.control_plane.campaign import CONTROL_PLANE
from simulation.control_plane.profile import Profile
from simulation.control_plane.world import World
from simulation.page_store.campaign import PAGE_STORE
from tests.harness import seeds

FIRST = int(os.environ.get("NEON_SIM_FIRST", seeds.requested() or 0))
SEEDS = int(os.environ.get("NEON_SIM_SEEDS", "1000"))
WORLDS = ("page_store", "control_plane")


@pytest.mark.parametrize(("subject", "divisor"), [(PAGE_STORE, 5), (CONTROL_PLANE, 20)], ids=WORLDS)
def test_schedules(subject: Subject, divisor: int) -> None:
    """The invariants hold in every schedule, and enough happens in them."""
    count = max(1, SEEDS // divisor)
    print(f"seeds {FIRST} to {FIRST + count - 1}")
    outcome = run_campaign(FIRST, count, subject=subject)
    print(outcome.table())
    replays = [f"{text}\n  replay: {subject.command} {seed}" for seed, text in outcome.failures]
    assert not replays, "\n".join(replays)
    assert outcome.schedules == count
    assert not outcome.too_little(), "\n".join(outcome.too_little())


def _moves_under_load():
    return [World(seed, draw=Profile.draw_with_load).run().moves_for_wal for seed in range(FIRST, FIRST + 24)]


@pytest.mark.long
def test_busy_projects_move_and_come_to_rest():
    assert sum(map(bool, _moves_under_load())) >= 4


@pytest.mark.long
def test_the_simulation_notices_busy_projects_that_move_back_and_forth(monkeypatch):
    monkeypatch.setattr(rebalance, "STAY_S", 0)
    monkeypatch.setattr(rebalance, "_MARGIN", 1.5)
    with pytest.raises(AssertionError, match=r"back and forth|as it was decided"):
        _moves_under_load()


@pytest.mark.long
@pytest.mark.parametrize(("subject", "count"), [(PAGE_STORE, 5), (CONTROL_PLANE, 3)], ids=WORLDS)
def test_a_seed_is_the_whole_reproduction(subject: Subject, count: int) -> None:
    def trace(seed: int) -> tuple[object, list[str]]:
        lines: list[str] = []
        return subject.run(seed, lines.append), lines

    for seed in range(FIRST + 7, FIRST + 7 + count):
        assert trace(seed) == trace(seed)
        assert trace(seed) != trace(seed + 1)
