"""Projects spread by their WAL and by the size of pageservers, and never move back and forth."""

import itertools
import random
from collections import Counter, defaultdict

import pytest

from neon_services.control_plane.reconcile.rebalance import STAY_S, Health, move_tenants
from neon_services.control_plane.state.model import ComputeHost, Pageserver, Project, State
from neon_services.control_plane.state.placement import choose_compute_host, choose_pageserver, pageserver_sizes
from neon_services.control_plane.state.wal_rates import PERIOD_S, WalRates
from tests.harness import seeds

MB = 1e6


class World:
    def __init__(self, *cores):
        self.state, self.rates, self.totals, self.now = State(), WalRates(), Counter(), 1e9
        for count in cores:
            self.add_pageserver(count)

    def add_pageserver(self, cores):
        number = len(self.state.pageservers) + 1
        self.state.pageservers[number] = Pageserver(f"host{number}", 1, "", 2, started=True, cores=cores)

    def add_projects(self, count):
        for name in map(str, range(len(self.state.projects), len(self.state.projects) + count)):
            self.state.projects[name] = Project(name, name, 17, 1, 1, choose_pageserver(self.state), attached_generation=1)

    def minute(self, writing):
        """Returns the moves of one round of the reconciler, which are complete a minute later."""
        self.now += PERIOD_S
        self.totals.update({name: rate * PERIOD_S for name, rate in writing.items()})
        self.rates.note(dict(self.totals), self.now)
        health = Health(frozenset(), self.state.pageservers.keys())
        moves = move_tenants(self.state, health, self.now, self.rates.by_project, self.rates.estimates)
        for name in moves:
            self.state.projects[name].attached_generation = self.state.projects[name].generation
        return moves

    def sums(self, weights=None):
        projects = self.state.projects.items()
        return [
            sum(1 if weights is None else weights.get(name, 0) for name, one in projects if one.pageserver == number)
            for number in self.state.pageservers
        ]


@pytest.mark.parametrize(("cores", "shares"), [((8, 32), [10, 40]), ((2, 4), [25, 25]), ((0, 32), [25, 25])])
def test_projects_spread_by_the_size_of_hosts_once_all_have_told_it(cores, shares):
    (world := World(*cores)).add_projects(50)
    assert world.sums() == shares and not world.minute({})


@pytest.mark.parametrize(("cores", "shares"), [((8, 32), [10, 40]), ((8, 8), [25, 25]), ((0, 32), [25, 25])])
def test_endpoints_spread_by_the_size_of_hosts_once_all_have_told_it(cores, shares):
    state, load = (
        State(compute_hosts={str(at): ComputeHost("", [17], cores=count) for at, count in enumerate(cores)}),
        Counter(),
    )
    for _ in range(50):
        load[choose_compute_host(state, 17, load, units=1)] += 1
    assert [load["0"], load["1"]] == shares


def test_a_large_endpoint_goes_where_it_takes_the_smaller_share():
    state = State(compute_hosts={"small": ComputeHost("", [17], cores=8), "large": ComputeHost("", [17], cores=32)})
    assert [choose_compute_host(state, 17, Counter(small=14, large=64), units=own) for own in (1, 32)] == ["small", "large"]


def test_a_new_project_stays_where_it_is_placed_after_a_busy_one_has_moved():
    (world := World(8, 8)).add_projects(4)
    writing = {name: 10 * MB for name, one in world.state.projects.items() if one.pageserver == 1}
    assert sum(len(world.minute(writing)) for _ in range(10)) == 1
    for _ in range(6):
        world.add_projects(1)
        assert not world.minute(writing)


def test_a_new_pageserver_relieves_the_busiest_one_within_minutes():
    (world := World(8, 8)).add_projects(40)
    busy = [name for name, one in world.state.projects.items() if one.pageserver == 2][:4]
    writing = dict.fromkeys(busy, 10 * MB)
    for _ in range(10):
        world.minute(writing)
    assert world.sums(writing) == [20 * MB, 20 * MB]
    world.add_pageserver(32)
    for _ in range(5):
        world.minute(writing)
    assert world.sums(writing)[1:] == [0, 20 * MB], "the two that have just moved stay for a day"
    world.now += STAY_S
    for _ in range(5):
        world.minute(writing)
    assert max(world.sums(writing)[:2]) <= 10 * MB and world.sums()[2] >= 26


def test_after_a_restart_of_the_control_plane_busy_projects_do_not_move_as_quiet_ones():
    (world := World(2)).add_projects(4)
    writing = {"2": 0.75 * MB, "3": 0.75 * MB}
    for _ in range(6):
        world.minute(writing)
    world.rates = WalRates()
    world.add_pageserver(2)
    moved = Counter(name for _ in range(20) for name in world.minute(writing))
    assert max(moved.values()) == 1 and world.sums(writing) == [0.75 * MB] * 2


@pytest.mark.parametrize("why", ["a burst", "little WAL", "placed by an operator", "alone"])
def test_what_does_not_move_a_project(why):
    (world := World(8, 8)).add_projects(4)
    writing = dict.fromkeys(["0"] if why == "alone" else ["0", "2"], (0.5 if why == "little WAL" else 50) * MB)
    for name in writing:
        world.state.projects[name].placed = why == "placed by an operator"
    assert not any(world.minute(writing if why != "a burst" or 5 <= minute < 8 else {"0": 1, "2": 1}) for minute in range(30))


@pytest.mark.long
@pytest.mark.parametrize("number", range(10))
def test_work_never_moves_back_and_forth(number):
    """Rates change every few hours for two days, while hosts are added. Then they only waver, for a week."""
    choose = random.Random(f"{seeds.current()} {number}")
    (world := World(*choose.choices([4, 8, 32], k=2))).add_projects(30)
    means, history = {}, defaultdict(list)
    for step in range(2600):
        if step < 600 and step % 40 == 0:
            means = {name: choose.choice([0, 0, 0.01, 1, 5, 20]) * MB for name in world.state.projects}
            if choose.random() < 0.2:
                world.add_pageserver(choose.choice([4, 8, 32]))
        world.now += 4 * PERIOD_S
        writing = {name: 5 * mean * choose.uniform(0.9, 1.1) for name, mean in means.items()}
        before = {name: one.pageserver for name, one in world.state.projects.items()}
        for name, target in world.minute(writing).items():
            history[name].append((world.now, before[name], target, world.state.projects[name].moved_for_wal_at == world.now))
    assert any(by_wal for moves in history.values() for *_, by_wal in moves)
    for moves in history.values():
        for (then, source, _, by_wal), (now, _, target, by_wal_now) in itertools.pairwise(moves):
            assert now >= then + STAY_S or not by_wal, "a project that has moved for its WAL stays for a day"
            assert target != source or now >= then + STAY_S or by_wal_now, "a quiet project has moved back"
    sizes = list(pageserver_sizes(world.state).values())
    loads = [written / size for written, size in zip(world.sums(means), sizes, strict=True)]
    assert max(loads) <= (sum(means.values()) / sum(sizes) + 20 * MB) / 0.7
    late = [move for moves in history.values() for move in moves if move[0] > world.now - 3 * STAY_S]
    assert len(late) <= 3, "rates that waver may cross the margin now and then, but must not keep projects moving"
