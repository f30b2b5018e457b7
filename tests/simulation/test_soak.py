"""A page store does not age: the short version of ``make soak``, and the same without what keeps it young."""

import pytest

from simulation.soak.world import Soak
from tests.harness import seeds

pytestmark = pytest.mark.long


def test_a_page_store_does_not_age():
    soak = Soak(seeds.current(), pitr_interval="2 days")
    soak.run(6)
    assert not soak.complaints()


@pytest.mark.parametrize(
    ("settings", "days", "complaint"),
    [
        ({"compaction_period": "0s", "checkpoint_timeout": "1h"}, 2, "layers that a read looks into"),
        ({"gc_period": "0s"}, 3, "bytes in the bucket"),
    ],
)
def test_what_ages_is_noticed(settings: dict[str, str], days: int, complaint: str):
    soak = Soak(1, pitr_interval="1 day", settings=settings)
    soak.run(days)
    assert any(text.startswith(complaint) for text in soak.complaints())
