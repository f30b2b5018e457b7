"""Which host a physical follower streams from: a pure function of one round of probes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from neon_services.compute.jobs.follow import hosts
from neon_services.compute.jobs.follow.hosts import HostStatus
from neon_services.protocols.follow import Order


@dataclass(frozen=True, slots=True)
class Stream:
    """The choice to start a stream from this host, once any other stream has ended."""

    status: HostStatus


@dataclass(frozen=True, slots=True)
class Keep:
    """The stream continues. Every other choice ends it."""

    status: HostStatus


@dataclass(frozen=True, slots=True)
class Leave:
    """The choice to leave a standby that is still usable, because the next round will find a better host."""

    status: HostStatus


@dataclass(frozen=True, slots=True)
class SwitchTimeline:
    """The control log must record this host's history before any of its WAL is taken."""

    status: HostStatus


@dataclass(frozen=True, slots=True)
class Wait:
    reason: str  #: empty to keep the reason that was last reported


@dataclass(frozen=True, slots=True)
class Stop:
    reason: str
    is_final: bool  #: no host can ever continue our WAL


Choice = Stream | Keep | Leave | SwitchTimeline | Wait | Stop


@dataclass(frozen=True, slots=True)
class Situation:
    """The follower's own state."""

    order: Order
    pg_version: int
    end_lsn: int
    streams_from: HostStatus | None  #: the status that the host had when the stream began
    source_has_shut_down: bool
    is_stalled: bool  #: the safekeepers take no WAL


def choose(own: Situation, statuses: Sequence[HostStatus], lost: Mapping[str, str]) -> Choice:
    """Choose the host to stream from. ``lost`` has the hosts that can never continue our WAL, each with the reason."""
    ours = [status for status in statuses if not status.problem and status.system_id == own.order.system_id]
    # A host on an older timeline than another, or than the recorded one, is a former primary or has yet to catch up.
    newest = max([own.order.history[-1][0], *(status.wal_timeline for status in ours)])
    objections = {**lost, **_objections(own, statuses)}

    def is_usable(status: HostStatus) -> bool:
        return status.wal_timeline == newest and status.host not in objections

    best = hosts.best(filter(is_usable, ours))
    if best is not None and best.history != own.order.history:
        return SwitchTimeline(best)
    if own.streams_from is not None and is_usable(own.streams_from):
        return _keep_or_leave(own.streams_from, statuses, best)
    if best is not None and best.lsn >= own.end_lsn:
        return Stream(best)
    if best is None and objections:
        return Stop(next(iter(objections.values())), is_final=len(lost) == len(statuses))
    return Wait(_why_waiting(own, statuses))


def _objections(own: Situation, statuses: Sequence[HostStatus]) -> dict[str, str]:
    answering = (status for status in statuses if not status.problem)
    return {status.host: text for status in answering if (text := hosts.objection(status, own.order, own.pg_version))}


def _keep_or_leave(streams_from: HostStatus, statuses: Sequence[HostStatus], best: HostStatus | None) -> Keep | Leave:
    now = next(status for status in statuses if status.host == streams_from.host)
    if best is None or not streams_from.is_standby or now.problem:
        return Keep(now)
    is_better = not best.is_standby or (best.has_primary and not now.has_primary)
    return Leave(now) if is_better else Keep(now)


def _why_waiting(own: Situation, statuses: Sequence[HostStatus]) -> str:
    if own.source_has_shut_down:
        return "the source has shut down cleanly, and all its WAL is here"
    if own.is_stalled:
        return ""
    return next((status.problem for status in statuses if status.problem), "no host has reached our WAL's end yet")
