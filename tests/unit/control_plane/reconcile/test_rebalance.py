"""Which tenants go to other pageservers."""

from collections import Counter

import pytest

from neon_services.control_plane.reconcile.rebalance import MOVES_AT_ONCE, Health, choose_moves, move_tenants
from neon_services.control_plane.state.model import Pageserver, Project, State
from neon_services.control_plane.state.placement import choose_pageserver

ALL_WELL = Health(frozenset(), {1, 2, 3})


def a_state(*tenants: int) -> State:
    """Pageservers with so many tenants."""
    state = State()
    for node_id, count in enumerate(tenants, 1):
        state.pageservers[node_id] = Pageserver(f"ps{node_id}", 6400, f"ps{node_id}", 9898)
        for number in range(count):
            name = f"p{node_id}-{number}"
            state.projects[name] = Project(name, name, 15, 1, 1, pageserver=node_id, attached_generation=1)
    return state


def load(state: State) -> list[int]:
    found = Counter(project.pageserver for project in state.projects.values())
    return [found[node_id] for node_id in state.pageservers]


def attach_all(state: State) -> None:
    for project in state.projects.values():
        project.attached_generation = project.generation


@pytest.mark.parametrize("tenants", [(40, 0, 0), (40, 1, 25), (0, 3, 0), (7, 7, 8)])
def test_pageservers_get_equally_many_a_few_at_a_time(tenants: tuple[int, ...]) -> None:
    state, moved = a_state(*tenants), Counter[str]()
    while moves := move_tenants(state, ALL_WELL, 1000):
        assert len(moves) <= MOVES_AT_ONCE
        assert not choose_moves(state, ALL_WELL, 1000) or len(moves) < MOVES_AT_ONCE, "the next ones wait for these"
        moved.update(moves.keys())
        attach_all(state)
    assert max(load(state)) - min(load(state)) <= 1
    assert max(moved.values(), default=1) == 1, "none moves twice"


def test_what_is_gone_is_left_at_once_and_what_drains_a_few_at_a_time() -> None:
    state = a_state(40, 2, 2)
    state.pageservers[3].scheduling = "draining"
    assert len(move_tenants(state, Health(frozenset({1}), {2, 3}), 1000)) == 40
    assert load(state) == [0, 42, 2]
    attach_all(state)
    assert len(move_tenants(state, Health(frozenset({1}), {2, 3}), 1000)) == 2
    attach_all(state)
    assert not choose_moves(state, ALL_WELL, 1100), "it was gone a moment ago, and may go again"
    assert len(choose_moves(state, ALL_WELL, 2000)) == MOVES_AT_ONCE


def test_nothing_moves_where_it_would_not_help() -> None:
    state = a_state(5, 0)
    for project in state.projects.values():
        project.placed = True
    assert not choose_moves(state, ALL_WELL, 1000), "an operator has put them there"
    assert not choose_moves(a_state(5, 0), Health(frozenset(), {1}), 1000), "the other one does not answer"
    assert not choose_moves(a_state(5), Health(frozenset({1}), set()), 1000), "there is no other one"


def with_hosts(state: State, *hosts: str) -> State:
    for node, host in zip(state.pageservers.values(), hosts, strict=True):
        node.host = host
    return state


def test_new_tenants_alternate_between_hosts_before_processes() -> None:
    state, tenants = with_hosts(a_state(0, 0, 0, 0), "a", "a", "b", "b"), Counter[int]()
    assert [choose_pageserver(state, tenants) for _ in range(8)] == [1, 3, 2, 4] * 2


def test_a_failover_prefers_another_host_and_takes_the_same_if_there_is_none() -> None:
    state = with_hosts(a_state(4, 0, 9), "a", "a", "b")
    assert {choose_moves(state, Health(frozenset({1}), {2, 3}), 1000)[f"p1-{n}"] for n in range(4)} == {3}
    assert set(choose_moves(state, Health(frozenset({1, 3}), {2}), 1000).values()) == {2}


def test_a_host_that_is_drained_for_a_reboot_gets_no_tenants() -> None:
    state = with_hosts(a_state(2, 0, 9), "a", "a", "b")
    state.pageservers[1].scheduling, state.pageservers[1].until_restart = "draining", True
    assert choose_moves(state, ALL_WELL, 1000) == {"p1-0": 3, "p1-1": 3}
