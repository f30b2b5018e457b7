"""The ledger is bounded, and never forgets the outcome of a change that is still due."""

from neon_services.compute.catalog.ledger import Ledger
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
