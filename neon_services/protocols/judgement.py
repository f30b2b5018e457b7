"""The one judgement of health: a pure function from what the nodes say, and what they should have, to problems.

Invariant: a node that gives no status is a problem. It blocks clients unless others do its work.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, field

from msgspec import Struct

from neon_services.ground.error_codes import ErrorCode
from neon_services.protocols.health import MESSAGE_CHARACTERS, MIRROR_LAG_MAX_S, Cause, Problem
from neon_services.protocols.node_status import (
    COMPUTE_HOST,
    PAGESERVER,
    SAFEKEEPER,
    AgentStatus,
    Down,
    MirrorStatus,
    NodeStatus,
    PageserverStatus,
    SafekeeperStatus,
)

CORRUPTION_ADVICE = "see docs/operate/corruption.md"
_CAUSES = {PAGESERVER: Cause.PAGESERVER, SAFEKEEPER: Cause.SAFEKEEPERS, COMPUTE_HOST: Cause.COMPUTE_HOST}


@dataclass(frozen=True, slots=True)
class NodeReport:
    kind: str
    id: int | str
    address: str
    zone: str
    scheduling: str | None
    status: NodeStatus
    has: Set[str] | None = None  #: the ids of its attached tenants or its timelines, if it has listed them


@dataclass(frozen=True, slots=True)
class Placement:
    """The nodes on which a tenant should be."""

    id: str
    name: str
    pageserver: int
    is_settled: bool  #: the pageserver must have it by now
    timelines: Mapping[str, Sequence[int]]  #: each timeline with the safekeepers that must have it by now
    memberships: Set[frozenset[int]] = frozenset()  #: commits need a majority of each of these sets of safekeepers


class NodeRow(Struct):
    kind: str
    id: int | str
    address: str
    zone: str
    state: str  #: "up" or "down"
    scheduling: str | None
    load: int | None  #: tenants, timelines or running endpoints


@dataclass(slots=True)
class Findings:
    """The problems and notes that ``neon-admin status`` and ``nodes``, ``GET /cluster`` and the alerts show."""

    #: Nodes that are down, full or lack data, and failovers that wait. ``GET /control/v1/diagnosis`` omits these.
    of_nodes: list[Problem] = field(default_factory=list)
    others: list[Problem] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  #: facts that are no problems
    nodes: list[NodeRow] = field(default_factory=list)
    tenants: int = 0
    timelines: int = 0
    upload_lag_s: float = 0  #: the age of the oldest commit that is not in the bucket

    def all(self) -> list[Problem]:
        return self.of_nodes + self.others


def judge(
    nodes: Sequence[NodeReport],
    tenants: Sequence[Placement],
    losses: Mapping[str, int],
    mirror: MirrorStatus | Down | None = None,
    working: Set[tuple[str, str]] = frozenset(),
) -> Findings:
    """Return the problems and notes that follow from the nodes' reports and the tenants' placements.

    ``losses`` says, by timeline, how many of its objects the bucket has lost. ``working`` has, by kind and ID, the nodes that
    give no status here although other hosts reach them.
    """
    found = Findings(nodes=list(map(_row, nodes)), tenants=len(tenants), timelines=sum(len(one.timelines) for one in tenants))
    failures = {(node.kind, node.id): failure for node in nodes if (failure := _failure(node))}
    failed = {(kind, i) for kind, i in failures if (kind, str(i)) not in working}
    needed = failed & _needed(nodes, tenants, failed)
    found.of_nodes += (Problem(cause, message, key in needed) for key, (cause, message) in failures.items())
    found.of_nodes += _missing(nodes, tenants)
    for node in nodes:
        found.others += _reported(node)
    for timeline_id, count in losses.items():  # they block only the clients that read the lost data
        message = f"timeline {timeline_id} has lost objects in the bucket ({count}): {CORRUPTION_ADVICE}"
        found.others.append(Problem(Cause.LOST_OBJECTS, message, blocks_clients=False))
    found.others += (Problem(Cause.MIRROR, text, blocks_clients=False) for text in _of_mirror(mirror))
    found.notes += _notes(nodes, mirror)
    found.upload_lag_s = max((one.status.upload_lag_s for one in nodes if isinstance(one.status, SafekeeperStatus)), default=0)
    return found


def _row(node: NodeReport) -> NodeRow:
    status = node.status
    is_down = isinstance(status, Down) or (isinstance(status, PageserverStatus) and bool(status.unavailable))
    load = status.running if isinstance(status, AgentStatus) else None if is_down or node.has is None else len(node.has)
    return NodeRow(node.kind, node.id, node.address, node.zone, "down" if is_down else "up", node.scheduling, load)


def _failure(node: NodeReport) -> tuple[Cause, str] | None:
    """Return the cause and the message if a node cannot do its work, else None."""
    name = f"{node.kind} {node.id}"
    match node.status:
        case Down(reason=reason, code=code):
            return Cause.DISK if code == ErrorCode.DISK_HUNG else _CAUSES[node.kind], f"{name} is down: {reason}"
        case PageserverStatus(unavailable=reason, is_full=is_full) if reason:
            return Cause.DISK if is_full else Cause.PAGESERVER, f"{name} is down: {reason}"
        case SafekeeperStatus(wal_refused=refusal) if refusal:
            return Cause.DISK, f"{name} refuses WAL: {refusal}"
        case AgentStatus(max_running=0):
            return Cause.DISK, f"the disk of {name} is full"
    return None


def _needed(
    nodes: Sequence[NodeReport], tenants: Sequence[Placement], failed: Set[tuple[str, int | str]]
) -> Set[tuple[str, int | str]]:
    """Return the nodes whose work no other node can do."""
    if not failed:
        return set()
    needed: set[tuple[str, int | str]] = {(PAGESERVER, tenant.pageserver) for tenant in tenants}
    for members in {members for tenant in tenants for members in tenant.memberships}:
        keys = {(SAFEKEEPER, i) for i in members}
        needed |= keys if 2 * len(keys & failed) >= len(keys) else set()
    hosts = {(node.kind, node.id): node.status for node in nodes if node.kind == COMPUTE_HOST}
    in_use = {key for key, status in hosts.items() if isinstance(status, AgentStatus) and status.running}
    return needed | (hosts.keys() if hosts.keys() <= failed else in_use)


def _missing(nodes: Sequence[NodeReport], tenants: Sequence[Placement]) -> Iterator[Problem]:
    """Yield a problem for each tenant or timeline that a running node should have but lacks."""
    has = {(node.kind, node.id): node.has for node in nodes if node.has is not None and _row(node).state == "up"}
    for tenant in tenants:
        if tenant.is_settled and tenant.id not in has.get((PAGESERVER, tenant.pageserver), (tenant.id,)):
            message = f"pageserver {tenant.pageserver} has not attached tenant {tenant.name}"
            yield Problem(Cause.PAGESERVER, message, blocks_clients=False)  # the control plane attaches it within seconds
        for timeline_id, members in tenant.timelines.items():
            lacking = [i for i in members if timeline_id not in has.get((SAFEKEEPER, i), (timeline_id,))]
            for i in lacking:
                message = f"safekeeper {i} lacks timeline {timeline_id} of {tenant.name}"
                yield Problem(Cause.SAFEKEEPERS, message, 2 * len(lacking) >= len(members))


def _reported(node: NodeReport) -> Iterator[Problem]:
    """The problems that a node which works has found by itself."""
    name, status = f"{node.kind} {node.id}", node.status
    if isinstance(status, PageserverStatus) and not status.unavailable:
        yield from (Problem(one.cause, f"{name}: {one.message}", one.blocks_clients) for one in status.problems)
    if isinstance(status, SafekeeperStatus) and status.diverged_timelines:
        message = f"{name} has commits that the others lack: see SafekeepersDiverged in docs/operate/alerts.md"
        yield Problem(Cause.SAFEKEEPERS, message, blocks_clients=False)
    if isinstance(status, SafekeeperStatus | AgentStatus) and status.slow_path:
        cause = Cause.COMPUTE_HOST if isinstance(status, AgentStatus) else Cause.SAFEKEEPERS
        yield Problem(cause, f"{name} handles commits slowly, in Python: {status.slow_path}", blocks_clients=False)
    if isinstance(status, SafekeeperStatus) and status.upload_overdue and not status.wal_refused:
        message = f"{name} has commits of {status.upload_lag_s:.0f} s ago that are not in the bucket"
        yield Problem(Cause.BUCKET, message, blocks_clients=False)


def _of_mirror(mirror: MirrorStatus | Down | None) -> Iterator[str]:
    if isinstance(mirror, Down):
        yield f"the mirror is down: {mirror.reason}"
    elif mirror is not None:
        yield from (f"mirror: {text}"[:MESSAGE_CHARACTERS] for text in mirror.problems)
        if mirror.lag_s > MIRROR_LAG_MAX_S:
            yield f"the mirror is {mirror.lag_s:.0f} s behind the bucket"


def _notes(nodes: Sequence[NodeReport], mirror: MirrorStatus | Down | None) -> Iterator[str]:
    for node in nodes:
        if isinstance(node.status, PageserverStatus) and (days := node.status.scrub_days):
            yield f"Pageserver {node.id} needs {days} days for one scrub, because of scrub_bytes_per_period."
        for endpoint_id in node.status.held_back if isinstance(node.status, AgentStatus) else ():
            yield f"Endpoint {endpoint_id} waits for its CPU limit while {node.id} has idle cores: raise its maximum size."
    if isinstance(mirror, MirrorStatus):
        yield f"The mirror is {mirror.lag_s:.0f} s behind the bucket."
