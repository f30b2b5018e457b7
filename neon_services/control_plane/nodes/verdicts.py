"""Whether an endpoint, a tenant or a follower has to move, and where to: pure functions of the observations.

Invariants: work that a majority of its safekeepers hear, and that serves, stays. Work moves only to a node that reaches what
the work needs. An endpoint that serves moves only to a host that strictly more proxies reach, so it never moves back while the
links stay as they are. A move that rests on less evidence than that is held back after recent failovers.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Generic, NamedTuple, TypeVar

from neon_services.control_plane.nodes.observations import (
    FRESH_S,
    Fault,
    Observations,
    Probed,
    Testimony,
    address_of,
    is_broken,
    is_majority,
    is_usable,
    machine_of,
    witnesses_of,
)
from neon_services.control_plane.state.model import Endpoint, Project
from neon_services.protocols.health import Cause

T = TypeVar("T", str, int)


class Wait(Enum):
    """A reason why work has to stay on a failed node. The log and ``neon-admin status`` show the values."""

    NO_HOST = "no other compute host answers"
    NO_ROOM = "no other compute host has its Postgres major, takes endpoints and has room"
    NO_STANDBY = "it has no running standby, so its host gets more time to return"
    PAGESERVER_DOWN = "its pageserver is unreachable too, and a start would wait for that"
    NO_PAGESERVER = "no other pageserver answers and takes tenants"
    NO_ROUTE = "no other compute host reaches its storage"
    STATIC_COMPUTE = "a static compute depends on its pageserver"
    NO_QUORUM = "this control plane does not reach a majority of its safekeepers, so it may be cut off itself"
    HEARD = "its safekeepers still hear its host, so only the link to this control plane is broken"
    NO_BUCKET = "this control plane cannot read the bucket"
    MOVED_LATELY = "it has failed over lately, and another move might not help"


class Hold(NamedTuple):
    """A move waits while the work has had so many failovers in so long."""

    failovers: int
    within_s: float


_FLAPPING = Hold(3, 120)  # the work still serves in part where it is
_UNPROVEN = Hold(2, 600)  # too few witnesses could confirm the loss
_OVERLOADED = Hold(2, 60)  # the work's own start may be what silences each node, and a move would begin it again
_ONE_SIDED = Hold(1, 600)  # another control plane may see the opposite


@dataclass(frozen=True, slots=True)
class Move(Generic[T]):
    why: str  #: follows the name of the node that the work leaves
    targets: Sequence[frozenset[T]]  #: groups of equally good nodes, the best first
    hold: Hold | None = None


def _unless_held(seen: Observations, move: Move[T], failovers: Iterable[float]) -> Move[T] | Wait:
    hold = move.hold
    is_held = hold is not None and sum(seen.age_s(at) < hold.within_s for at in failovers) >= hold.failovers
    return Wait.MOVED_LATELY if is_held else move


def _hold_for(seen: Observations, testimony: Testimony, members: Sequence[int], *, may_be_busy: bool) -> Hold | None:
    if testimony in (Testimony.LOST, Testimony.DOUBTFUL):  # the witnesses have confirmed the loss, or are about to
        return _OVERLOADED if may_be_busy else None
    return _UNPROVEN if seen.has_quorum(members) else _ONE_SIDED


def _lasting_fault(seen: Observations, node: Probed) -> Fault | None:
    """A node reports a hung disk or a missing bucket only after it has waited itself."""
    return node.fault if node.fault in (Fault.HUNG_DISK, Fault.BUCKET) or node.fault_s >= seen.patience.fault_s else None


# -- compute hosts


def _reaches_safekeepers(seen: Observations, name: str, members: Sequence[int], *, writes: bool) -> bool:
    usable = list(map(is_usable, seen.safekeeper_links(seen.state.compute_hosts[name], members)))
    return not members or (is_majority(usable, members) if writes else any(usable))


def is_cut_from_safekeepers(seen: Observations, name: str, members: Sequence[int], *, writes: bool = True) -> bool:
    links = seen.reported_links(seen.state.compute_hosts[name], members)
    working = [not is_broken(link, seen.patience.standby_s) for link in links]
    return bool(members) and not (is_majority(working, members) if writes else any(working))


def _is_cut_from_pageserver(seen: Observations, name: str, node_id: int) -> bool:
    """A silent pageserver on the host's own machine is more likely slow than blocked, so its safekeepers judge it first."""
    host, pageserver = address_of(seen.state.compute_hosts[name]), address_of(seen.state.pageservers[node_id])
    is_local = machine_of(host) == machine_of(pageserver)
    if is_local and node_id in seen.pageservers and may_hang(seen.pageservers[node_id]):
        return False
    for_s = 2 * seen.patience.long_s if is_local else seen.patience.standby_s
    return seen.hosts[name].answers and is_broken(seen.link(host, pageserver), for_s)


def _reaches_pageserver(seen: Observations, name: str, node_id: int) -> bool:
    ends = address_of(seen.state.compute_hosts[name]), address_of(seen.state.pageservers[node_id])
    return is_usable(seen.link(*ends) or seen.link_to_machine(*ends))


def fit_hosts(seen: Observations, members: Sequence[int], *, writes: bool = True) -> set[str]:
    """Return the compute hosts that work and reach these safekeepers."""
    working = (name for name, host in seen.hosts.items() if host.answers and host.fault is None)
    return {name for name in working if _reaches_safekeepers(seen, name, members, writes=writes)}


def _proxies_reaching(seen: Observations, name: str) -> int:
    address = address_of(seen.state.compute_hosts[name])
    return sum(link is not None and is_usable(link) for link in (seen.link(address, proxy) for proxy in seen.proxies))


def _ranked(seen: Observations, names: Iterable[str], members: Sequence[int], standby_host: str = "") -> list[frozenset[str]]:
    """A host at the far end of a broken link comes last, so that one move is enough."""
    groups: dict[tuple[int, bool, int], set[str]] = defaultdict(set)
    addresses = {name: address_of(seen.state.compute_hosts[name]) for name in names}
    by_proxy = [{name: seen.link(address, proxy) for name, address in addresses.items()} for proxy in seen.proxies]
    # Agents forget a lost proxy at different moments. It must not count against those that still watch it.
    reached = [links for links in by_proxy if any(link is not None and not is_broken(link) for link in links.values())]
    for name in addresses:
        proxies = sum(is_broken(links[name]) for links in reached)
        safekeepers = sum(map(is_broken, seen.safekeeper_links(seen.state.compute_hosts[name], members)))
        groups[proxies, name != standby_host, safekeepers].add(name)
    return [frozenset(groups[rank]) for rank in sorted(groups)]


def targets_of(seen: Observations, project: Project, endpoint: Endpoint) -> list[frozenset[str]]:
    """The other hosts that can run an endpoint, best first. Those that miss its pageserver rely on a move of the tenant."""
    members = witnesses_of(project, endpoint.branch)
    fit = fit_hosts(seen, members, writes=not endpoint.read_only) - {endpoint.compute_host}
    if endpoint.read_only and seen.is_small(members) and not fit:  # it can serve reads without safekeepers
        fit = fit_hosts(seen, ()) - {endpoint.compute_host}
    reading = {name for name in fit if _reaches_pageserver(seen, name, project.pageserver)}
    return [group for some in (reading, fit - reading) for group in _ranked(seen, some, members, endpoint.standby_host)]


def _leave(
    seen: Observations, project: Project, endpoint: Endpoint, why: str, hold: Hold | None = None, among: Collection[str] = ()
) -> Move[str] | Wait:
    members = witnesses_of(project, endpoint.branch)
    if not any(host.answers and host.fault is None for name, host in seen.hosts.items() if name != endpoint.compute_host):
        return Wait.NO_HOST
    if not seen.has_quorum(members) and not (endpoint.read_only and seen.is_small(members)):
        return Wait.NO_QUORUM
    groups = targets_of(seen, project, endpoint)
    targets = [some for group in groups if (some := group.intersection(among) if among else group)]
    return _unless_held(seen, Move(why, targets, hold), endpoint.failovers) if targets else Wait.NO_ROUTE


def has_ready_standby(seen: Observations, endpoint_id: str, endpoint: Endpoint) -> bool:
    host = seen.hosts.get(endpoint.standby_host)
    return host is not None and host.answers and host.fault is None and endpoint_id in host.standbys


def judge_endpoint(seen: Observations, project: Project, endpoint_id: str) -> Move[str] | Wait | None:
    """Decide whether an endpoint that should run has to move or to wait.

    Return None if it stays and there is nothing to report.
    """
    endpoint = project.endpoints[endpoint_id]
    host = seen.hosts[endpoint.compute_host]
    if not host.answers:
        return _judge_silence(seen, project, endpoint_id, endpoint, host)
    if fault := _lasting_fault(seen, host):
        return _leave(seen, project, endpoint, fault.value, None if fault is Fault.HUNG_DISK else _FLAPPING)
    verdict = _judge_trouble(seen, project, endpoint_id, endpoint, host) or _judge_proxies(seen, project, endpoint)
    return verdict if isinstance(verdict, Move) or verdict is Wait.MOVED_LATELY else None  # its agent reports the cause


def _judge_silence(
    seen: Observations, project: Project, endpoint_id: str, endpoint: Endpoint, host: Probed
) -> Move[str] | Wait | None:
    patience, members = seen.patience, witnesses_of(project, endpoint.branch)
    refuses = host.refuses and endpoint_id in host.ports  # else only its agent may be away
    if host.down_s < (patience.refusal_s if refuses else min(patience.standby_s, patience.long_s)):
        return None
    pageserver, wait = seen.pageservers.get(project.pageserver), None
    if pageserver is not None and (not pageserver.answers or may_hang(pageserver)):
        wait = Wait.PAGESERVER_DOWN
    elif not refuses and not has_ready_standby(seen, endpoint_id, endpoint):
        wait = Wait.NO_STANDBY
    for_s = patience.long_s if wait else patience.refusal_s if refuses else patience.standby_s
    node = seen.state.compute_hosts[endpoint.compute_host]
    is_lost, testimony = seen.loss(node, members, for_s, is_missed=host.down_s >= for_s, refuses=refuses)
    if testimony is Testimony.HEARD:
        return None
    hold = _hold_for(seen, testimony, members, may_be_busy=bool(endpoint.start_until) and not host.refuses)
    verdict = _leave(seen, project, endpoint, "does not answer", hold)
    return wait if isinstance(verdict, Move) and not is_lost else verdict


def _judge_trouble(
    seen: Observations, project: Project, endpoint_id: str, endpoint: Endpoint, host: Probed
) -> Move[str] | Wait | None:
    name, members = endpoint.compute_host, witnesses_of(project, endpoint.branch)
    if host.troubles.get(endpoint_id) == Cause.HANG and has_ready_standby(seen, endpoint_id, endpoint):
        return _leave(seen, project, endpoint, "has a hung compute", among={endpoint.standby_host})  # else its host restarts it
    if is_cut_from_safekeepers(seen, name, members, writes=not endpoint.read_only):
        return _leave(seen, project, endpoint, "cannot reach its safekeepers")
    return None


def _judge_proxies(seen: Observations, project: Project, endpoint: Endpoint) -> Move[str] | Wait | None:
    """A link that is not known counts for the present host and against the others, so all control planes agree."""
    address = address_of(seen.state.compute_hosts[endpoint.compute_host])
    cut = sorted(proxy for proxy in seen.proxies if is_broken(seen.link(address, proxy), seen.patience.long_s))
    reaching = {name: _proxies_reaching(seen, name) for name in seen.hosts} if cut else {}
    better = [name for name, count in reaching.items() if count > len(seen.proxies) - len(cut)]
    if not better or seen.is_healing:
        return None
    return _leave(seen, project, endpoint, f"is cut off from the proxy on {machine_of(cut[0])}", _FLAPPING, better)


def judge_reader(seen: Observations, project: Project, endpoint: Endpoint) -> Move[str] | None:
    """Return a move for an endpoint whose host cannot reach its pageserver, if another host can. Otherwise return None."""
    if not _is_cut_from_pageserver(seen, endpoint.compute_host, project.pageserver):
        return None
    reading = [name for name in seen.hosts if _reaches_pageserver(seen, name, project.pageserver)]
    verdict = _leave(seen, project, endpoint, "cannot reach its pageserver", among=reading) if reading else None
    return verdict if isinstance(verdict, Move) else None


def judge_start(seen: Observations, project: Project, endpoint: Endpoint, *, insists: bool) -> Move[str] | Wait | None:
    """Decide about an endpoint that a client needs and whose agent has not answered. Return None if it is too early to tell.

    A proxy ``insists`` when no other control plane reaches that host either.
    """
    host, members = seen.hosts[endpoint.compute_host], witnesses_of(project, endpoint.branch)
    if host.fault is Fault.HUNG_DISK:
        return _leave(seen, project, endpoint, host.fault.value)
    refuses, node = host.silent_s < host.agent_down_s, seen.state.compute_hosts[endpoint.compute_host]
    if not refuses and host.agent_down_s < seen.patience.long_s:
        return None
    is_lost, testimony = seen.loss(node, members, seen.patience.long_s, is_missed=True, refuses=refuses)
    if is_lost:
        hold = _hold_for(seen, testimony, members, may_be_busy=bool(endpoint.start_until) and not refuses)
        return _leave(seen, project, endpoint, "does not answer", hold)
    if testimony is Testimony.HEARD and host.agent_down_s >= seen.patience.long_s:
        return _leave(seen, project, endpoint, "is cut off from the control planes", _ONE_SIDED) if insists else Wait.HEARD
    return Wait.NO_QUORUM if testimony is Testimony.NO_QUORUM else None


def judge_follower(seen: Observations, project: Project, name: str, *, is_failing: bool) -> list[frozenset[str]]:
    """Return the hosts to which the follower on this host should move, best first, or an empty list if it stays.

    ``is_failing`` means that its host has sent no report for some time.
    """
    members, host = witnesses_of(project, project.follow.branch if project.follow else ""), seen.hosts[name]
    node, patience_s = seen.state.compute_hosts[name], seen.patience.standby_s
    if host.agent_down_s >= patience_s:
        refuses = host.silent_s < host.agent_down_s
        must_move = seen.loss(node, members, patience_s, is_missed=True, refuses=refuses).is_lost
    else:
        is_answering = host.answers and host.up_s >= patience_s  # else the missing reports are a link's fault
        has_fault = _lasting_fault(seen, host) is not None or is_cut_from_safekeepers(seen, name, members)
        must_move = node.scheduling == "draining" or has_fault or (is_failing and is_answering)
    return _ranked(seen, fit_hosts(seen, members) - {name}, members) if must_move and seen.has_quorum(members) else []


def is_gone(seen: Observations, name: str, members: Sequence[int]) -> bool:
    """Whether a standby on this host is of no use."""
    host, patience_s = seen.hosts[name], seen.patience.long_s
    if host.answers:
        return _lasting_fault(seen, host) is not None or is_cut_from_safekeepers(seen, name, members)
    node = seen.state.compute_hosts[name]
    return seen.loss(node, members, patience_s, is_missed=host.down_s >= patience_s, refuses=host.refuses).is_lost


def objection_to_proxy(seen: Observations, proxy: str) -> str:
    """Return why clients would fail at this proxy and not at another, or "" if this control plane knows no reason."""
    links = {name: seen.link(address_of(seen.state.compute_hosts[name]), proxy) for name in seen.hosts}
    serving = [name for name, host in seen.hosts.items() if host.answers and host.ports]
    cut = [name for name in serving if is_broken(links[name], seen.patience.standby_s)]
    is_reached = any(
        link is not None and not is_broken(link) for link in links.values()
    )  # else a firewall may block the probes
    return f"its link to compute host {cut[0]}, which runs endpoints, is broken" if cut and is_reached else ""


# -- pageservers


def may_hang(node: Probed) -> bool:
    return node.agent_down_s > FRESH_S


def fit_pageservers(seen: Observations, members: Sequence[int]) -> set[int]:
    """Return the pageservers that work and reach a majority of these safekeepers."""
    working = (i for i, node in seen.pageservers.items() if node.answers and not may_hang(node) and node.fault is None)
    links = {i: seen.safekeeper_links(seen.state.pageservers[i], members) for i in working}
    return {i for i, found in links.items() if not members or is_majority(map(is_usable, found), members)}


def _loss_of_pageserver(seen: Observations, node_id: int, members: Sequence[int]) -> tuple[str, Hold | None] | Wait | None:
    node, patience = seen.pageservers[node_id], seen.patience
    if fault := _lasting_fault(seen, node):
        return fault.value, None if fault is Fault.HUNG_DISK else _FLAPPING
    is_down = node.down_s >= patience.short_s
    for_s = patience.short_s if is_down else patience.long_s
    is_missed, server = is_down or node.agent_down_s >= patience.long_s, seen.state.pageservers[node_id]
    is_lost, testimony = seen.loss(server, members, for_s, is_missed=is_missed, refuses=is_down and node.refuses)
    if is_lost:
        hold = _hold_for(seen, testimony, members, may_be_busy=is_missed and not is_down)
        return "does not answer" if is_missed else "is cut off from its safekeepers", hold
    return Wait.NO_QUORUM if testimony is Testimony.NO_QUORUM and is_missed else None


def _pageservers_for(seen: Observations, project: Project, readers: Collection[str], *, all_read: bool) -> list[frozenset[int]]:
    members, groups = witnesses_of(project), defaultdict[tuple[int, int], set[int]](set)
    for i in fit_pageservers(seen, members) - {project.pageserver}:
        node = seen.state.pageservers[i]
        cut = sum(not _reaches_pageserver(seen, name, i) for name in readers)
        if node.scheduling == "active" and not (cut and all_read):
            groups[cut, sum(map(is_broken, seen.safekeeper_links(node, members)))].add(i)
    return [frozenset(groups[rank]) for rank in sorted(groups)]


def judge_tenant(seen: Observations, project: Project, readers: Collection[str]) -> Move[int] | Wait | None:
    """Decide whether a project's tenant moves to another pageserver. Return the move, the reason to wait, or None to stay.

    ``readers`` are the compute hosts that run the project's endpoints and will keep them.
    """
    if project.pageserver not in seen.pageservers:
        return None
    members = witnesses_of(project)
    loss = _loss_of_pageserver(seen, project.pageserver, members)
    if not isinstance(loss, tuple):
        return loss or _judge_readers(seen, project, readers)
    if project.fixed:
        return Wait.STATIC_COMPUTE
    if not (targets := _pageservers_for(seen, project, readers, all_read=False)):
        return Wait.NO_PAGESERVER
    if not (seen.has_quorum(members) or seen.is_small(members)):
        return Wait.NO_QUORUM
    return _unless_held(seen, Move(loss[0], targets, loss[1]), project.failovers)


def _judge_readers(seen: Observations, project: Project, readers: Collection[str]) -> Move[int] | None:
    """Return a move for a tenant whose pageserver works but is cut off from a compute host, or None.

    Moving the tenant ends no session, so it is tried before the endpoint moves.
    """
    members, node = witnesses_of(project), seen.state.pageservers[project.pageserver]
    cut = [name for name in readers if _is_cut_from_pageserver(seen, name, project.pageserver)]
    if not cut or project.fixed or not seen.has_quorum(members):
        return None
    if may_hang(seen.pageservers[project.pageserver]) and seen.testimony(node, members, 0) is not Testimony.HEARD:
        return None
    targets = _pageservers_for(seen, project, readers, all_read=True)
    verdict = _unless_held(seen, Move(f"is cut off from compute host {cut[0]}", targets, _FLAPPING), project.failovers)
    return verdict if targets and isinstance(verdict, Move) else None
