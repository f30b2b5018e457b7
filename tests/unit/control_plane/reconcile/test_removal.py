"""Nodes that are gone for good leave nothing behind that waits for them."""

import time

import pytest

from neon_services.control_plane.nodes.client import NodeClient, Tokens
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.reconcile.removal import (
    any_expired,
    delete_endpoint,
    delete_project,
    expire_branches,
    forget_compute_host,
    forget_pageserver,
    forget_safekeeper,
    recover_project,
)
from neon_services.control_plane.state.model import (
    Branch,
    CatalogChange,
    ComputeHost,
    Endpoint,
    Pageserver,
    Project,
    Refused,
    Safekeeper,
    State,
    Timeline,
)
from neon_services.control_plane.state.placement import NoRoom


@pytest.fixture
def state() -> State:
    pageservers = {i: Pageserver("10.0.0.1", 6400 + i, "10.0.0.1", 9898 + i) for i in (1, 2)}
    safekeepers = {i: Safekeeper("10.0.0.2", 5454 + i, 7676 + i) for i in (1, 2, 3, 4)}
    hosts = {name: ComputeHost(f"http://{name}:3079", [15]) for name in ("a", "b")}
    project = Project("shop", "11" * 16, 15, 0, 0, pageserver=1, generation=3, former_pageservers=[2])
    project.timelines["t"] = Timeline([1, 2, 3], ready=True, former_safekeepers=[4])
    project.branches["br"] = Branch("main", "t", 0, 0, default=True)
    project.endpoints["ep"] = Endpoint("br", "a", 0, 0)
    project.departed = {"ep": "b", "ep-old": "b"}
    return State(pageservers=pageservers, safekeepers=safekeepers, compute_hosts=hosts, projects={"p": project})


def test_what_carries_something_stays(state: State) -> None:
    with pytest.raises(Refused, match="drain it first"):
        forget_pageserver(state, 1)
    with pytest.raises(Refused, match=r"drain \(decommission\) it first"):
        forget_safekeeper(state, 2)


def test_nothing_waits_for_a_node_that_is_forgotten(state: State) -> None:
    project = state.projects["p"]
    forget_pageserver(state, 2)
    forget_safekeeper(state, 4)
    assert (project.former_pageservers, project.timelines["t"].former_safekeepers) == ([], [])
    forget_compute_host(state, "b")
    assert project.departed == {}
    with pytest.raises(NoRoom):
        forget_compute_host(state, "a")


def test_another_pageserver_deletes_what_a_lost_one_should_have(state: State) -> None:
    project = state.projects["p"]
    project.deleting = True
    forget_pageserver(state, 1)
    assert (project.pageserver, project.generation, project.former_pageservers) == (2, 4, [])
    forget_safekeeper(state, 1)
    assert project.timelines["t"].safekeepers == [2, 3]


def test_a_pageserver_that_has_not_started_yet_is_not_gone(state: State) -> None:
    """site.yml registers it, gives it tenants, and starts it afterwards."""
    watch = NodeWatch(NodeClient(Tokens()), patience_s=-1)
    assert watch.silent(state) == frozenset()
    state.pageservers[2].started = True
    assert watch.silent(state) == {2}


def test_a_deleted_project_is_purged_after_seven_days(state):
    week_s = 7 * 24 * 3600
    delete_project(state.projects["p"], 100)
    for now, purged in ((100 + week_s - 1, False), (100 + week_s, True)):
        assert any_expired(state, now) == purged
        expire_branches(state, now)
        assert state.projects["p"].deleting == purged
    assert not any_expired(state, 100 + week_s)


def test_a_change_that_lost_its_endpoint_gets_one_until_it_has_ended(state: State) -> None:
    project = state.projects["p"]
    project.endpoints["ep"].internal_until = 1
    project.branches["br"].note(CatalogChange("role", "me", tentative=True, operation="waiting"))
    delete_project(project, 10)
    recover_project(state, project)
    expire_branches(state, time.time())
    assert ([endpoint.branch for endpoint in project.endpoints.values()], project.public_endpoints()) == (["br"], [])
    project.branches["br"].catalog_changes.clear()
    expire_branches(state, time.time())
    assert project.endpoints == {}


@pytest.mark.parametrize(("scheduling", "host"), [("active", "b"), ("pause", "a")])
def test_an_endpoint_with_a_running_change_is_deleted_when_no_host_takes_new_ones(
    state: State, scheduling: str, host: str
) -> None:
    project = state.projects["p"]
    project.branches["br"].note(CatalogChange("role", "me", tentative=True, operation="waiting"))
    state.compute_hosts["a"].scheduling, state.compute_hosts["b"].scheduling = "draining", scheduling
    delete_endpoint(state, project, "ep", 10)
    assert project.public_endpoints() == []
    assert [(endpoint.branch, endpoint.compute_host) for endpoint in project.endpoints.values()] == [("br", host)]
