"""Signatures of the simulation in release 0.1.0. It is not installed with the services, so it is imported late."""

from collections.abc import Iterable
from importlib import import_module
from typing import Any

from neon_services.compat.adapters.arguments import Current, by_keywords

disk = by_keywords("platters=file_system weather=faults later")
power_lost = by_keywords("", "power=power_lost")
lose_power = by_keywords("weather=faults")
real_storage = by_keywords("ttid state weather=faults later")
outcome = by_keywords("", "schedules totals happened failures cpu_seconds")
kinds = by_keywords("", "proposer acceptor controller node storage lane removal_horizon")
stats = by_keywords(
    "",
    "events real elections commits committed_bytes unruly_commits=commits_under_faults truncations short_ways=c_appends crashes"
    " kills deposed broken migrations pulls pulls_given_up removals clock_jumps disk_operations disk_failures disk_full"
    " power_losses torn",
)


def run_schedules(current: Current, seeds: Iterable[int]) -> Any:
    return current(import_module("simulation.campaign").CONSENSUS, seeds)
