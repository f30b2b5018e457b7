"""The production control plane in its simulated world.

A failing seed is replayed with a trace by ``python -m simulation.control_plane SEED``. ``NEON_SIM_FIRST`` and
``NEON_SIM_SEEDS`` choose others: of the control plane a twentieth of the number, because its schedules are longer.
"""

import os

import pytest

from simulation.campaign import run_campaign
from simulation.control_plane.campaign import CONTROL_PLANE
from simulation.control_plane.profile import Stats
from tests import seeds

FIRST = int(os.environ.get("NEON_SIM_FIRST", seeds.requested() or 0))
SEEDS = max(1, int(os.environ.get("NEON_SIM_SEEDS", "1000")) // 20)


def test_schedules() -> None:
    """What is decided comes true in every schedule, and enough happens in them."""
    print(f"seeds {FIRST} to {FIRST + SEEDS - 1}")
    outcome = run_campaign(FIRST, SEEDS, subject=CONTROL_PLANE)
    print(outcome.table())
    replays = [f"{text}\n  replay: {CONTROL_PLANE.command} {seed}" for seed, text in outcome.failures]
    assert not replays, "\n".join(replays)
    assert outcome.schedules == SEEDS
    assert not outcome.too_little(), "\n".join(outcome.too_little())


@pytest.mark.long
def test_a_seed_is_the_whole_reproduction() -> None:
    def trace(seed: int) -> tuple[Stats, list[str]]:
        lines: list[str] = []
        return CONTROL_PLANE.run(seed, lines.append), lines

    for seed in range(FIRST + 7, FIRST + 10):
        assert trace(seed) == trace(seed)
        assert trace(seed) != trace(seed + 1)
