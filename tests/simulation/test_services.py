"""The production page store and control plane, each in its simulated world.

A failure prints the command that replays its seed with a trace. ``NEON_SIM_FIRST`` and ``NEON_SIM_SEEDS`` choose other seeds:
of the page store a fifth of the number and of the control plane a twentieth, because their schedules are longer.
"""

import os

import pytest

from simulation.campaign import Subject, run_campaign
from simulation.control_plane.campaign import CONTROL_PLANE
from simulation.page_store.campaign import PAGE_STORE
from tests import seeds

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


@pytest.mark.long
@pytest.mark.parametrize(("subject", "count"), [(PAGE_STORE, 5), (CONTROL_PLANE, 3)], ids=WORLDS)
def test_a_seed_is_the_whole_reproduction(subject: Subject, count: int) -> None:
    def trace(seed: int) -> tuple[object, list[str]]:
        lines: list[str] = []
        return subject.run(seed, lines.append), lines

    for seed in range(FIRST + 7, FIRST + 7 + count):
        assert trace(seed) == trace(seed)
        assert trace(seed) != trace(seed + 1)
