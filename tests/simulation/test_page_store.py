"""The production page store in its simulated world.

A failing seed is replayed with a trace by ``python -m simulation.page_store SEED``. ``NEON_SIM_FIRST`` and
``NEON_SIM_SEEDS`` choose others: of the page store a fifth of the number, because its schedules are longer.
"""

import os

import pytest

from simulation.campaign import run_campaign
from simulation.page_store.campaign import PAGE_STORE
from simulation.page_store.profile import Stats
from tests import seeds

FIRST = int(os.environ.get("NEON_SIM_FIRST", seeds.requested() or 0))
SEEDS = max(1, int(os.environ.get("NEON_SIM_SEEDS", "1000")) // 5)


def test_schedules() -> None:
    """Every read is right in every schedule, and enough happens in them."""
    print(f"seeds {FIRST} to {FIRST + SEEDS - 1}")
    outcome = run_campaign(FIRST, SEEDS, subject=PAGE_STORE)
    print(outcome.table())
    replays = [f"{text}\n  replay: {PAGE_STORE.command} {seed}" for seed, text in outcome.failures]
    assert not replays, "\n".join(replays)
    assert outcome.schedules == SEEDS
    assert not outcome.too_little(), "\n".join(outcome.too_little())


@pytest.mark.long
def test_a_seed_is_the_whole_reproduction() -> None:
    def trace(seed: int) -> tuple[Stats, list[str]]:
        lines: list[str] = []
        return PAGE_STORE.run(seed, lines.append), lines

    for seed in range(FIRST + 7, FIRST + 12):
        assert trace(seed) == trace(seed)
        assert trace(seed) != trace(seed + 1)
