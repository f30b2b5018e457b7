"""Failover under partial faults. ``python -m simulation.failover SEED`` replays a schedule with its trace.

The parts ``link-states`` and ``link-schedules`` of the shards run all states of the links, and many drawn schedules.
"""

import itertools
import time

import pytest

from neon_services.control_plane.nodes import observations, verdicts, witnesses
from neon_services.proxy.control_plane import ControlPlane
from neon_services.proxy.election import Election
from simulation.checker import InvariantViolation
from simulation.failover.scenarios import ENUMERATED, KINDS, Scenario, isolated
from simulation.failover.world import World
from tests.harness import seeds

FIRST = ENUMERATED + (seeds.requested() or 0)
ONE_WAY, ISOLATED = 0b1, 0b10111  # seeds: host1 cannot send to host2; host1 has only the bucket
HOSTS = ["host1", "host2", "host3"]
ALONE_WITH_THE_CONTROL_PLANE = Scenario("few", HOSTS, isolated("host3", HOSTS), control_planes=1)


@pytest.mark.long
@pytest.mark.parametrize("kind", sorted(set(KINDS) - {"long"}))
def test_a_drawn_schedule(kind):
    World(next(seed for seed in itertools.count(FIRST) if KINDS[seed % len(KINDS)] == kind)).run()


def test_one_broken_link_is_named_and_costs_one_move():
    world, said, unready = World(ONE_WAY), [], []

    def ask():
        said.extend(problem.message for problem in world.control_planes["host3"].failover.problems())
        unready.extend(filter(None, (proxy.upstream.why_not_ready() for proxy in world.proxies.values())))

    assert world.run(ask).endpoint_moves == 6  # all of host1 and host2
    assert [text.partition(" is broken")[0] for text in said] == ["the link between host1 (host1) and host2 (host2)"]
    assert not unready


@pytest.mark.long
def test_an_isolated_host_moves_nothing_and_its_proxy_is_not_ready():
    world, unready = World(ISOLATED), []
    stats = world.run(lambda: unready.extend(name for name, proxy in world.proxies.items() if proxy.upstream.why_not_ready()))
    assert (stats.endpoint_moves, stats.moves_at_healing, unready) == (3, 0, ["host1"])


@pytest.mark.long
def test_a_host_that_is_cut_off_with_the_only_control_plane_does_not_take_the_address():
    assert World(0, scenario=ALONE_WITH_THE_CONTROL_PLANE).run().address_moves == 0


@pytest.mark.long
@pytest.mark.parametrize(
    ("owner", "name", "bug", "scenario"),
    [
        (observations.Observations, "has_quorum", lambda *_, **__: True, ISOLATED),
        (observations.Observations, "testimony", lambda *_, **__: observations.Testimony.LOST, ONE_WAY),
        (verdicts, "_judge_proxies", lambda *_: None, ONE_WAY),
        (witnesses.Witnesses, "is_behind", False, 66),
        (witnesses.Witnesses, "notice_stall", lambda _: None, Scenario("power", HOSTS, victim="host1")),
        (verdicts, "_lasting_fault", lambda *_: None, Scenario("hung disk", HOSTS, victim="host1")),
        (ControlPlane, "hears_quorum", lambda _: True, ALONE_WITH_THE_CONTROL_PLANE),
        (Election, "_fresh_reports", lambda _: [], ONE_WAY),
        (Election, "_reached_most_proxies_at", lambda _: time.monotonic(), ISOLATED),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, owner, name, bug, scenario):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(InvariantViolation):
        for seed in range(3):
            (World(scenario) if isinstance(scenario, int) else World(seed, scenario=scenario)).run()
