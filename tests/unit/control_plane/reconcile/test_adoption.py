"""Tenants that were there before the control plane: taken as they are, and left where their computes look for them."""

import pytest

from neon_services.control_plane.reconcile.adoption import AdoptedTimeline, Adoption, adopt
from neon_services.control_plane.reconcile.plans import Attach, plan
from neon_services.control_plane.reconcile.rebalance import Health, move_tenants
from neon_services.control_plane.state.model import Pageserver, Safekeeper, State
from neon_services.ground.http import ApiError

TENANT, MAIN, DEV = "a" * 32, "b" * 32, "c" * 32


def wish(*timelines: str, attached: bool = True, fixed: bool = False) -> Adoption:
    known = [AdoptedTimeline(i, i[:4], [1, 2, 3], 1, MAIN if i != MAIN else "") for i in timelines]
    return Adoption("old", TENANT, 15, pageserver=1, generation=7, timelines=known, attached=attached, fixed=fixed)


@pytest.fixture
def state() -> State:
    pageservers = {i: Pageserver(f"ps{i}", 6400, f"ps{i}", 9898) for i in (1, 2)}
    return State(pageservers=pageservers, safekeepers={i: Safekeeper(f"sk{i}", 5454, 7676) for i in (1, 2, 3)})


def test_nothing_is_done_to_a_tenant_that_works(state: State) -> None:
    project_id = adopt(state, wish(MAIN), "p1")
    project = state.projects[project_id]
    assert (project.generation, project.timelines[MAIN].safekeepers, plan(project)) == (7, [1, 2, 3], [])


def test_a_new_tenant_is_attached(state: State) -> None:
    adopt(state, wish(MAIN, attached=False), "p1")
    assert plan(state.projects["p1"]) == [Attach(7)]


def test_adopting_again_adds_what_is_new(state: State) -> None:
    adopt(state, wish(MAIN), "p1")
    assert adopt(state, wish(MAIN, DEV), "p2") == "p1"
    branches = {branch.timeline: branch for branch in state.projects["p1"].branches.values()}
    assert branches.keys() == {MAIN, DEV}
    assert state.projects["p1"].branches[branches[DEV].parent] is branches[MAIN]


def test_a_tenant_stays_while_a_fixed_compute_reads_from_its_pageserver(state: State) -> None:
    gone = Health(frozenset({1}), {2})
    adopt(state, wish(MAIN, fixed=True), "p1")
    assert not move_tenants(state, gone, 0)
    adopt(state, wish(MAIN, fixed=False), "p1")
    assert move_tenants(state, gone, 0) == {"p1": 2}
    assert state.projects["p1"].pageserver == 2


def test_nodes_come_first(state: State) -> None:
    del state.safekeepers[2]
    with pytest.raises(ApiError, match="safekeeper 2 is not registered"):
        adopt(state, wish(MAIN), "p1")
