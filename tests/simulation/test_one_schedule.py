"""One schedule of each world: the tests under which kept_seeds.toml lists the schedules that have failed in long runs."""

from simulation.campaign import CONSENSUS, Subject, run_campaign
from simulation.control_plane.campaign import CONTROL_PLANE
from simulation.failover.world import FAILOVER
from simulation.page_store.campaign import PAGE_STORE
from tests.harness import seeds


def check_schedule(subject: Subject) -> None:
    outcome = run_campaign(seeds.current(), 1, subject=subject, processes=1)
    assert (outcome.schedules, outcome.failures) == (1, []), f"replay: {subject.command} {seeds.current()}"


def test_consensus() -> None:
    check_schedule(CONSENSUS)


def test_page_store() -> None:
    check_schedule(PAGE_STORE)


def test_control_plane() -> None:
    check_schedule(CONTROL_PLANE)


def test_failover() -> None:
    check_schedule(FAILOVER)
