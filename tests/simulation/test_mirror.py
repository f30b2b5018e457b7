"""The mirror beside the page store's world. ``python -m simulation.mirror SEED`` replays a failing seed."""

import pytest

from simulation.campaign import run_campaign
from simulation.mirror.world import MIRROR
from tests.harness import seeds


@pytest.mark.long
def test_schedules():
    outcome = run_campaign(seeds.requested() or 0, 50, subject=MIRROR)
    print(outcome.table())
    assert not outcome.failures, "\n".join(f"{text}\n  replay: {MIRROR.command} {seed}" for seed, text in outcome.failures)
    assert not outcome.too_little()
