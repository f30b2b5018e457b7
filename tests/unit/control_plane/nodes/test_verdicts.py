"""Verdicts for single matrices. tests/simulation/test_failover.py runs them through all states of the links."""

import pytest

from neon_services.control_plane.nodes.observations import Fault, Observations, Patience, Probed, address_of
from neon_services.control_plane.nodes.verdicts import (
    Move,
    Wait,
    judge_endpoint,
    judge_reader,
    judge_start,
    judge_tenant,
    objection_to_proxy,
)
from neon_services.control_plane.reconcile.instability import broken_links, restless_work
from neon_services.control_plane.state.model import (
    Branch,
    ComputeHost,
    Endpoint,
    Pageserver,
    Project,
    Safekeeper,
    State,
    Timeline,
)
from neon_services.protocols.links import Link

HOSTS = {1: "a", 2: "b", 3: "c"}


def observed(at="b", broken="", for_s=20, failovers=(), machines=HOSTS):
    """What the control plane on a host sees. Endpoint e and its tenant are on host a; ``broken`` is like "ab ac"."""
    state = State()
    for i, name in HOSTS.items():
        state.safekeepers[i], state.pageservers[i] = Safekeeper(machines[i], i, 0), Pageserver(name, 64, name, 0, started=True)
        state.compute_hosts[name] = ComputeHost(f"http://{name}:30", [15])
    project = state.projects["p"] = Project("p", "tenant", 15, 1, 1, pageserver=1, failovers=list(failovers))
    project.branches["main"], project.timelines["t"] = Branch("main", "t", 1, 1, default=True), Timeline([1, 2, 3])
    project.endpoints["e"] = Endpoint("main", "a", 1, 1, standby_host="c", failovers=list(failovers))

    def silence(one, other):
        return for_s if {one, other} in [set(pair) for pair in broken.split()] else 0

    def probed(name, *kinds):
        links = {address(i): Link(silence(name, other)) for i, other in HOSTS.items() for address in kinds}
        down_s = silence(at, name)
        return Probed(down_s, down_s, down_s, links=links, links_age_s=down_s)

    safekeeper, pageserver = lambda i: address_of(state.safekeepers[i]), lambda i: address_of(state.pageservers[i])
    hosts = {name: probed(name, safekeeper, pageserver, lambda i: f"tcp://{HOSTS[i]}:70") for name in HOSTS.values()}
    hosts["a"].ports = {"e": 1}
    safekeepers = {i: probed(name, pageserver, lambda i: f"http://{HOSTS[i]}:30") for i, name in HOSTS.items()}
    return Observations(state, Patience(), hosts, {i: probed(name) for i, name in HOSTS.items()}, safekeepers, (), float)


def best(verdict):
    return set(verdict.targets[0]) if isinstance(verdict, Move) else verdict


def of_endpoint(seen):
    return best(judge_endpoint(seen, seen.state.projects["p"], "e"))


def of_tenant(seen, readers=""):
    return best(judge_tenant(seen, seen.state.projects["p"], readers))


@pytest.mark.parametrize(
    ("at", "broken", "endpoint", "tenant"),
    [
        ("b", "", None, None),
        ("b", "ab ac", {"c"}, {2, 3}),
        ("b", "ab bc", Wait.NO_QUORUM, Wait.NO_QUORUM),
        ("c", "ab bc", None, None),  # no proxy that is cut off from all attracts work
        ("b", "ab", None, None),
        ("c", "ab", {"c"}, None),
        ("a", "bc", None, None),
    ],
)
def test_only_a_majority_moves_work(at, broken, endpoint, tenant):
    seen = observed(at, broken)
    assert (of_endpoint(seen), of_tenant(seen)) == (endpoint, tenant)


@pytest.mark.parametrize(("for_s", "standbys", "verdict"), [(4.5, "e", None), (6, "e", {"c"}), (6, "", Wait.NO_STANDBY)])
def test_a_stall_is_not_a_loss(for_s, standbys, verdict):
    seen = observed("b", "ab ac", for_s)
    seen.hosts["c"].standbys, seen.state.projects["p"].pageserver = frozenset(standbys), 2
    assert of_endpoint(seen) == verdict


@pytest.mark.parametrize(("refused", "verdict"), [((1, 2, 3), {"c"}), ((2,), None)], ids=["all", "a firewall"])
def test_a_host_that_refuses_connections_is_lost_at_once(refused, verdict):
    seen = observed()
    seen.hosts["a"].down_s, seen.hosts["a"].refuses = 1.5, True
    for i in refused:
        seen.safekeepers[i].links["http://a:30"] = Link(refuses=True)
    assert of_endpoint(seen) == verdict


@pytest.mark.parametrize(("standbys", "cause", "verdict"), [("e", "hang", {"c"}), ("", "hang", None), ("e", "stall", None)])
def test_a_hung_compute_moves_only_to_its_standby(standbys, cause, verdict):
    seen = observed()
    seen.hosts["a"].troubles, seen.hosts["c"].standbys = {"e": cause}, frozenset(standbys)
    assert of_endpoint(seen) == verdict


@pytest.mark.parametrize("targets", [("a:1", "b:2"), ("b:64",)], ids=["safekeepers", "pageserver"])
@pytest.mark.parametrize(
    ("cut", "just_back", "verdict"), [("a", "", {"c"}), ("ac", "", {"b"}), ("abc", "", None), ("a", "bc", None)]
)
def test_an_endpoint_that_is_cut_from_its_storage_moves_only_where_that_helps(targets, cut, just_back, verdict):
    seen = observed()
    for names, link in ((cut, Link(20)), (just_back, Link(is_new=True))):
        for name in names:
            seen.hosts[name].links.update(dict.fromkeys(targets, link))
    project = seen.state.projects["p"]
    project.pageserver = 2
    assert (of_endpoint(seen) or best(judge_reader(seen, project, project.endpoints["e"]))) == verdict


def test_a_tenant_follows_its_readers():
    seen = observed("c", "ab")
    assert (of_tenant(seen, "a"), of_tenant(seen, "b")) == (None, {3})


@pytest.mark.parametrize(
    ("fault", "for_s", "failovers", "moves"),
    [
        (Fault.HUNG_DISK, 0, (1, 2, 3), True),
        (Fault.FULL_DISK, 3, (), False),
        (Fault.FULL_DISK, 10, (30, 60, 700), True),
        (Fault.FULL_DISK, 10, (30, 60, 90), False),  # it may fill every disk
    ],
)
def test_work_leaves_a_faulty_disk(fault, for_s, failovers, moves):
    seen = observed(failovers=failovers)
    for node in (seen.hosts["a"], seen.pageservers[1], seen.hosts["c"], seen.pageservers[3]):
        node.fault, node.fault_s = fault, for_s
    assert (of_endpoint(seen) == {"b"}, of_tenant(seen) == {2}) == (moves, moves)


@pytest.mark.parametrize(
    ("insists", "failovers", "verdict"), [(False, (), Wait.HEARD), (True, (), {"c"}), (True, (30,), Wait.MOVED_LATELY)]
)
def test_a_client_moves_an_endpoint_that_others_hear_only_as_a_last_resort(insists, failovers, verdict):
    seen = observed("b", "ab", failovers=failovers)
    project = seen.state.projects["p"]
    assert best(judge_start(seen, project, project.endpoints["e"], insists=insists)) == verdict


def test_without_the_machine_of_two_safekeepers_a_tenant_still_fails_over():
    seen = observed("c", "ac bc", machines={1: "a", 2: "a", 3: "c"})
    seen.pageservers[3].links_age_s = 0
    assert (of_endpoint(seen), of_tenant(seen)) == (Wait.NO_QUORUM, {3})


def test_a_broken_link_is_named_once_by_its_ends_and_a_lost_host_is_no_link():
    (problem,) = broken_links(observed("c", "ab"), "c")
    assert problem.message.startswith("the link between a (a) and b (b) is broken") and problem.cause == "link"
    assert any("control plane on b and a (a)" in one.message for one in broken_links(observed("b", "ab"), "b"))
    assert not [*broken_links(observed("c", "ab ac"), "c"), *broken_links(observed("c", "ab", for_s=3), "c")]


def test_a_proxy_that_misses_a_host_with_endpoints_cannot_serve():
    objections = [objection_to_proxy(observed("c", broken), "tcp://b:70") for broken in ("ab", "bc")]
    assert "compute host a" in objections[0] and not objections[1]


@pytest.mark.parametrize(("ages", "count"), [((10, 100, 200), 2), ((10, 100, 400), 0), ((90, 100, 200), 0)])
def test_work_that_keeps_moving_is_named(ages, count):
    assert sum("keeps moving: 3 failovers" in one.message for one in restless_work(observed(failovers=ages))) == count


def test_a_host_that_boots_attracts_no_endpoint():
    """Its proxy has asked a control plane, its safekeeper is still starting, and agent a has yet to probe that proxy."""
    seen = observed("c")
    del seen.hosts["a"].links["tcp://b:70"]
    seen.hosts["a"].links["b:2"] = seen.hosts["c"].links["b:2"] = Link(60, refuses=True)
    assert of_endpoint(seen) is None


@pytest.mark.parametrize("refuses", [True, False])
@pytest.mark.parametrize("is_back", [True, False])
def test_an_agent_that_stops_or_hangs_breaks_no_link(refuses, is_back):
    """Its endpoints still answer. When it is back, the safekeepers have yet to notice, and it has yet to probe."""
    seen = observed("b")
    host = seen.hosts["a"]
    host.links, host.links_age_s, host.agent_down_s = ({}, 0, 0) if is_back else (host.links, 20, 20)
    for witness in seen.safekeepers.values():
        witness.links["http://a:30"] = Link(20, refuses=refuses)
    assert (of_endpoint(seen), objection_to_proxy(seen, "tcp://b:70")) == (None, "")


def test_a_control_plane_that_starts_has_no_quorum_before_the_safekeepers_answer():
    """Its host c is cut off. Pageserver 1 has been silent for long enough, and the other safekeepers not yet."""
    seen = observed("c", "ac bc", for_s=2.5)
    for i in (1, 2):
        seen.safekeepers[i].links, seen.safekeepers[i].is_untried = {}, True
    assert of_tenant(seen) == Wait.NO_QUORUM


def test_a_tenant_does_not_move_out_of_reach_of_a_reader_that_this_control_plane_misses():
    assert [of_tenant(observed(at, "ab"), "ab") for at in "bc"] == [{3}, {3}]


@pytest.mark.parametrize(("silent_s", "api_silent_s"), [(14, 0), (20, 4)])
def test_a_slow_pageserver_is_not_cut_off_from_its_own_machine(silent_s, api_silent_s):
    seen = observed("b")
    seen.hosts["a"].links["a:64"], seen.pageservers[1].agent_down_s = Link(silent_s), api_silent_s
    assert (of_tenant(seen, "a"), [*broken_links(seen, "b")]) == (None, [])


def test_a_tenant_leaves_a_pageserver_that_answers_all_but_its_own_machine():
    """A local firewall rule can cause this, and no other verdict would end the outage."""
    seen = observed("b")
    seen.hosts["a"].links["a:64"] = Link(20)
    assert of_tenant(seen, "a") == {2, 3}


def test_recent_failovers_are_not_blamed_while_the_witnesses_still_count():
    seen = observed("b", "ab ac", for_s=6, failovers=(200, 300))
    for i in (2, 3):
        seen.safekeepers[i].links["http://a:30"] = Link(3)
    assert of_endpoint(seen) is Wait.PAGESERVER_DOWN


@pytest.mark.parametrize(
    ("failovers", "is_starting", "refuses", "verdict"),
    [
        ((30, 20), True, False, Wait.MOVED_LATELY),
        ((30, 20), True, True, {"c"}),
        ((30, 20), False, False, {"c"}),
        ((200, 20), True, False, {"c"}),
    ],
)
def test_a_start_that_overloads_each_host_gets_time_to_finish(failovers, is_starting, refuses, verdict):
    seen = observed("b", "ab ac", failovers=failovers)
    project, host = seen.state.projects["p"], seen.hosts["a"]
    project.endpoints["e"].start_until, host.refuses, host.silent_s = is_starting, refuses, 0 if refuses else 20
    assert of_endpoint(seen) == best(judge_start(seen, project, project.endpoints["e"], insists=False)) == verdict


@pytest.mark.parametrize(
    ("failovers", "down_s", "verdict"), [((30, 20), 0, Wait.MOVED_LATELY), ((30, 20), 20, {2, 3}), ((200, 20), 0, {2, 3})]
)
def test_a_tenant_that_overloads_each_pageserver_stays_on_one_that_takes_connections(failovers, down_s, verdict):
    seen = observed("b", "ab ac", failovers=failovers)
    seen.pageservers[1].down_s = down_s
    assert of_tenant(seen) == verdict


@pytest.mark.parametrize("first", ["b", "c"])
def test_the_standby_is_chosen_whichever_agent_forgets_the_lost_proxy_first(first):
    seen = observed("b", "ab ac", 6)
    seen.hosts["c"].standbys, seen.state.projects["p"].pageserver = frozenset("e"), 2
    del seen.hosts[first].links["tcp://a:70"]
    assert of_endpoint(seen) == {"c"}
