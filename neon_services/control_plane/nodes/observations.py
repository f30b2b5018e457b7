"""What one control plane knows about nodes and links at one moment: its own probes, and those of witnesses. Pure.

Invariant: silence is evidence about a link, not about a node. A node is lost only if a majority of a timeline's safekeepers do
not hear it either. No work succeeds without that majority, and at most one side of a partition has it.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple
from urllib.parse import urlsplit

from neon_services.control_plane.state.draining import Node
from neon_services.control_plane.state.model import ComputeHost, Project, State
from neon_services.ground.net import Endpoint as Address
from neon_services.protocols.links import BROKEN_S, MACHINE, SETTLE_S, Link

PERIOD_S = 0.5
FRESH_S = 2.5  #: a witness's answer counts for this long


@dataclass(frozen=True, slots=True)
class Patience:
    """The times for which a node may be unreachable before its work fails over."""

    short_s: float = 2.5  #: a pageserver, whose failover ends no session
    long_s: float = 7.5  #: the host of an endpoint without a standby, which loses its cache; a pageserver that hangs
    standby_s: float = 5.5  #: the host of an endpoint with a standby; longer than a stall of 4 s and the probes around it
    refusal_s: float = 1.0  #: a host at which both the agent and the endpoints refuse connections
    fault_s: float = 10.0  #: a full disk, from which services first try to free space


class Fault(Enum):
    """A reason why a node that answers cannot work. Messages put the value after the node's name."""

    HUNG_DISK = "has a hung disk"
    FULL_DISK = "has a full disk"
    STARTING = "does not finish its start"
    BUCKET = "cannot read the bucket"


@dataclass(slots=True)
class Probed:
    """The results of this control plane's probes of one node."""

    down_s: float = 0  #: the time since the node last showed that it works
    silent_s: float = 0  #: the time since its machine last reacted, if only by refusing a connection
    agent_down_s: float = 0  #: the time since its HTTP API last answered
    ports: dict[str, int] = field(default_factory=dict)  #: the ports of the endpoints that were running at its last answer
    standbys: frozenset[str] = frozenset()
    interrupted: frozenset[str] = frozenset()  #: endpoints with scheduled jobs that have ended without a suspension
    troubles: Mapping[str, str] = field(default_factory=dict)  #: why each of these running endpoints does not serve
    #: Endpoints that should run although no answer has listed them yet; a probe that is sent after the time decides.
    expected: dict[str, float] = field(default_factory=dict)
    clock_ahead_s: float | None = None  #: the agent's monotonic clock is at most so far ahead of ours
    up_s: float = float("inf")  #: the time since the node was last found down
    is_untried: bool = False  #: a safekeeper that has not answered this process yet
    refuses: bool = False  #: the node's machine has refused all connections of the last probe
    fault: Fault | None = None
    fault_s: float = 0
    links: Mapping[str, Link] = field(default_factory=dict)  #: the node's last answer as a witness
    links_age_s: float = 0
    links_error: str = ""  #: why its last answer as a witness was of no use
    entry: int = 0  #: the highest entry of the control log that any control plane has named to the node

    @property
    def answers(self) -> bool:
        """Whether work may go there."""
        return self.down_s <= 2 * PERIOD_S

    @property
    def has_answered(self) -> bool:
        """Whether its agent has ever said what it runs."""
        return self.clock_ahead_s is not None

    def may_run(self, endpoint_id: str) -> bool:
        """Return whether the endpoint runs on this host or is expected to, as far as this control plane knows."""
        return endpoint_id in self.ports or endpoint_id in self.expected

    def note_answer(self, fault: Fault | None) -> None:
        """Record that the node's HTTP API has answered, with the fault that it reports, if any."""
        self.agent_down_s, self.fault, self.fault_s = 0, fault, self.fault_s if fault is self.fault else 0

    def count(self) -> None:
        """A period has passed."""
        self.up_s = 0 if self.down_s > FRESH_S else self.up_s + PERIOD_S
        self.down_s += PERIOD_S
        self.silent_s += PERIOD_S
        self.agent_down_s += PERIOD_S
        self.fault_s += PERIOD_S
        self.links_age_s += PERIOD_S


class Testimony(Enum):
    """The joint opinion of a timeline's safekeepers on whether a node is up."""

    HEARD = auto()  #: the safekeepers hear the node, or too few of them miss it
    DOUBTFUL = auto()  #: a majority miss it, but not for long enough yet
    LOST = auto()
    UNPROVEN = auto()  #: none hears it, but too few can tell, so this control plane's own probes have to decide
    NO_QUORUM = auto()  #: this control plane does not reach a majority of them


class Loss(NamedTuple):
    is_lost: bool
    testimony: Testimony


def address_of(node: Node) -> str:
    """Return the address at which witnesses probe the node."""
    return f"http://{urlsplit(node.url).netloc}" if isinstance(node, ComputeHost) else Address(node.host, node.port).netloc


def machine_of(address: str) -> str:
    return address.rpartition("://")[2].rpartition(":")[0].strip("[]")


def witnesses_of(project: Project, branch_id: str = "") -> Sequence[int]:
    """The safekeepers of a branch; by default of the default branch, which speaks for the tenant."""
    branch = project.branches.get(branch_id) or next((one for one in project.branches.values() if one.default), None)
    timeline = project.timelines.get(branch.timeline) if branch else next(iter(project.timelines.values()), None)
    return timeline.safekeepers if timeline else ()


def is_majority(votes: Iterable[bool], of: Sequence[object]) -> bool:
    return 2 * sum(votes) > len(of)


def is_broken(link: Link | None, for_s: float = BROKEN_S) -> bool:
    return link is not None and link.silent_s >= max(for_s, BROKEN_S)


def is_usable(link: Link | None) -> bool:
    """Whether work may move to where it depends on this link. A link that no witness watches gets the benefit of the doubt.

    One that has just come back does not count: the fault may have ended everywhere, and other witnesses learn that later.
    """
    return link is None or not (is_broken(link) or link.is_new)


@dataclass(frozen=True)
class Observations:
    """The matrix. Nodes of a kind that is not probed are missing from their table."""

    state: State
    patience: Patience
    hosts: Mapping[str, Probed]
    pageservers: Mapping[int, Probed]
    safekeepers: Mapping[int, Probed]
    own_proxies: Iterable[str] = ()  #: the proxies that ask this control plane and can serve
    age_s: Callable[[float], float] = lambda _: 0  #: returns the age of a failover from its time in the log

    @cached_property
    def rows(self) -> dict[str, Mapping[str, Link]]:
        """Return the links that each witness has lately reported, by the witness's address."""
        state = self.state
        rows = {
            address_of(state.compute_hosts[name]): host.links
            for name, host in self.hosts.items()
            if host.links_age_s <= FRESH_S and name in state.compute_hosts
        }
        for i, node in self.safekeepers.items():
            if node.links_age_s <= FRESH_S and i in state.safekeepers:
                # A safekeeper needs these links for nothing else, so a firewall may always have blocked them.
                rows[address_of(state.safekeepers[i])] = {to: one for to, one in node.links.items() if not one.never_answered}
        return rows

    @cached_property
    def proxies(self) -> set[str]:
        """Return the addresses of the proxies that can serve, including those that only other control planes have told the
        agents of.
        """
        return {*self.own_proxies, *(to for row in self.rows.values() for to in row if to.startswith(MACHINE))}

    @cached_property
    def is_healing(self) -> bool:
        """Whether a link has just come back. Then others may have too, and their witnesses have yet to notice."""
        is_back = any(node.answers and node.up_s < SETTLE_S for node in self.hosts.values())
        return is_back or any(link.is_new and not is_broken(link) for row in self.rows.values() for link in row.values())

    @cached_property
    def _safekeeper_addresses(self) -> dict[int, str]:
        return {i: address_of(node) for i, node in self.state.safekeepers.items()}

    def link(self, source: str, target: str) -> Link | None:
        """Return the state of a link as either end reports it, because TCP needs both directions.

        Return None if no witness watches it.
        """
        link = self.rows.get(source, {}).get(target) or self.rows.get(target, {}).get(source)
        if link is None and target.startswith(MACHINE) and not self._watches_proxies(source):
            return self.link_to_machine(source, target) if self.rows.get(source) else None
        return link

    def link_to_machine(self, source: str, target: str) -> Link | None:
        """The link to a safekeeper on the target's machine. A refusal shows that the machines reach each other."""
        beside = (one for one in self._safekeeper_addresses.values() if machine_of(one) == machine_of(target))
        link = next(filter(None, (self.link(source, one) for one in beside)), None)
        return Link() if link and link.refuses else link

    def _watches_proxies(self, agent: str) -> bool:
        """Until an agent reports on proxies, the safekeeper on a proxy's machine stands in for that proxy."""
        return any(to.startswith(MACHINE) for to in self.rows.get(agent, ()))

    def safekeeper_links(self, node: Node, members: Sequence[int]) -> list[Link | None]:
        address = address_of(node)
        return [self.link(address, self._safekeeper_addresses.get(i, "")) for i in members]

    def reported_links(self, host: ComputeHost, members: Sequence[int]) -> list[Link | None]:
        """Return a host's links to these safekeepers as its own agent reports them.

        Safekeepers would also miss an agent that is merely stopped, while its endpoints work.
        """
        row = self.rows.get(address_of(host), {})
        return [row.get(self._safekeeper_addresses.get(i, "")) for i in members]

    def reached(self, members: Sequence[int], *, or_untried: bool = False) -> list[int]:
        """Return those of these safekeepers that this control plane has reached for long enough that their answers have
        settled.
        """
        nodes = ((i, self.safekeepers.get(i)) for i in members)
        return [
            i
            for i, node in nodes
            if node is None or (node.down_s <= FRESH_S and node.up_s >= SETTLE_S and (or_untried or not node.is_untried))
        ]

    def has_quorum(self, members: Sequence[int], *, or_untried: bool = False) -> bool:
        """``or_untried``: clients need not wait for the first probes of a control plane, but a failover does."""
        return not members or 2 * len(self.reached(members, or_untried=or_untried)) > len(members)

    @property
    def has_any_quorum(self) -> bool:
        """Return whether this control plane reaches a majority of the safekeepers that are not being removed."""
        members = [i for i, node in self.state.safekeepers.items() if node.scheduling != "draining"]
        return self.has_quorum(members, or_untried=True)

    def is_small(self, members: Sequence[int]) -> bool:
        """Whether the loss of one machine may take the quorum with it."""
        return len({self.state.safekeepers[i].host for i in members if i in self.state.safekeepers}) < 3

    def testimony(self, node: Node, members: Sequence[int], for_s: float, *, refuses: bool = False) -> Testimony:
        """Whether the node has been lost for so long. With ``refuses``, a witness that is refused too need not wait."""
        address = address_of(node)
        links = [self.rows.get(self._safekeeper_addresses.get(i, ""), {}).get(address) for i in self.reached(members)]
        known = [link for link in links if link is not None]
        missing = [link for link in known if is_broken(link) or (refuses and link.refuses)]
        lost = [is_broken(link, for_s - PERIOD_S) or (refuses and link.refuses) for link in missing]
        if is_majority(lost, members):
            return Testimony.LOST
        if not self.has_quorum(members) and not (self.is_small(members) and len(missing) == len(known)):
            return Testimony.NO_QUORUM
        if 2 * len(missing) <= len(members) and (len(missing) < len(known) or self._others_reach(machine_of(address))):
            return Testimony.HEARD
        return Testimony.UNPROVEN if all(lost) else Testimony.DOUBTFUL

    def loss(self, node: Node, members: Sequence[int], for_s: float, *, is_missed: bool, refuses: bool = False) -> Loss:
        """Decide whether a node is lost. ``is_missed``: this control plane's own probes have failed for long enough.

        A pageserver is of no use without its safekeepers. But they also miss a compute host whose agent is merely stopped.
        """
        testimony = self.testimony(node, members, for_s, refuses=refuses)
        if testimony is Testimony.LOST:
            return Loss(is_missed or not isinstance(node, ComputeHost), testimony)
        return Loss(is_missed and testimony is Testimony.UNPROVEN, testimony)

    def _others_reach(self, machine: str) -> bool:
        """Whether an agent elsewhere reaches a safekeeper of this machine that this control plane does not."""
        unreached = (i for i, node in self.safekeepers.items() if node.down_s > FRESH_S)
        there = [one for one in map(self._safekeeper_addresses.get, unreached) if one and machine_of(one) == machine]
        rows = (row for address, row in self.rows.items() if machine_of(address) != machine)
        return any(one in row and not is_broken(row[one]) for row in rows for one in there)
