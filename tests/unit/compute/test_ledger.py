"""The ledger is bounded, and never forgets the outcome of a change that is still due."""

import pytest

from neon_services.compute.catalog.ledger import EVERY_TIMELINE, Ledger, decode_ledger
from neon_services.protocols.catalogs import Outcome

REFUSED = Outcome(status=409, message="exists")


def test_old_changes_count_as_ended():
    ledger = Ledger()
    for number in range(1, 1001):
        ledger = ledger.ended(number, REFUSED, [number])
    assert len(ledger.outcomes) == 256
    assert [ledger.outcome(number) for number in (1, 1000, 1001)] == [Outcome(), REFUSED, None]


def test_the_refusal_of_a_due_change_is_kept():
    ledger = Ledger()
    for number in range(1, 1001):
        ledger = ledger.ended(number, REFUSED, [1, number])
    assert ledger.outcome(1) == REFUSED


@pytest.mark.parametrize(
    ("stored", "meaning"),
    [
        ('{"unpaused": [5]}', Ledger(unpaused=[5])),
        ('{"unpaused": [5], "paused": []}', Ledger(unpaused=[5], is_copy=True)),
        ('{"paused": [1, 2], "paused_on": {"2": "t"}}', Ledger(is_copy=True, paused_on={1: "", 2: "t"})),
        ('{"paused": [1], "own_timelines": ["t"]}', Ledger(is_copy=True, paused_on={1: ""}, own_timelines=["t"])),
        ('{"paused": [1], "resumes": true}', Ledger(paused_on={1: ""}, own_timelines=[EVERY_TIMELINE])),
    ],
)
def test_a_ledger_of_an_earlier_release_keeps_its_meaning(stored, meaning):
    assert decode_ledger(stored) == meaning
