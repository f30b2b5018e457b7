"""Asks the other safekeepers whether the quorum holds without one of them.

Invariant: a safekeeper is stopped only while the others that vote on its timelines have a quorum that answers, and has on disk
what was committed when we began to ask. So a restart interrupts no commit, and the first one that does not come back keeps the
others from being stopped.
"""

import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

from .neon_http import Api, ApiError

# One safekeeper's timelines: the status of each, by tenant and timeline. None: it does not answer.
Timelines = Mapping[tuple[str, str], Mapping[str, Any]] | None


class Committed(NamedTuple):
    """The highest commit_lsn of a timeline, and the sets of safekeepers of which each must have a majority."""

    lsn: int
    generation: int
    voters: list[set[int]]


_UNKNOWN = Committed(0, -1, [])


class QuorumError(Exception):
    """Commits would stop; the message says why and what to do."""


def _lsn(text: str) -> int:
    high, _, low = text.partition("/")
    return int(high, 16) << 32 | int(low, 16)


def committed(safekeepers: Mapping[int, Timelines]) -> dict[tuple[str, str], Committed]:
    """Return each timeline's commit LSN and voters.

    Those without a compute count, too: a member that restarted on an empty disk has nothing of them, and the next one that does
    the same may have the last copy.
    """
    found: dict[tuple[str, str], Committed] = {}
    for timelines in safekeepers.values():
        for name, status in (timelines or {}).items():
            known, mconf = found.get(name, _UNKNOWN), status["mconf"]
            if mconf["generation"] > known.generation:
                sets = [mconf["members"], *([mconf["new_members"]] if mconf["new_members"] is not None else [])]
                # without a generation, whoever is there votes
                voters = [{member["id"] for member in members} or set(safekeepers) for members in sets]
                known = Committed(known.lsn, mconf["generation"], voters)
            found[name] = known._replace(lsn=max(known.lsn, _lsn(status["commit_lsn"])))
    return found


def obstacle(node_id: int, others: Mapping[int, Timelines], targets: Mapping[tuple[str, str], Committed]) -> str | None:
    """Return why a safekeeper must not be stopped, or None if the others can do without it."""
    silent = {member for member, timelines in others.items() if timelines is None}
    for (tenant, timeline), target in targets.items():
        for voters in target.voters:
            if node_id not in voters or len(voters) < 3:
                continue  # with fewer, in a cluster for trials, no restart can go unnoticed
            late = {
                member
                for member in voters - {node_id}
                if _lsn((others.get(member) or {}).get((tenant, timeline), {}).get("flush_lsn", "0/0")) < target.lsn
                or member in silent
            }
            if len(voters) - 1 - len(late) < len(voters) // 2 + 1:
                names = ", ".join(map(str, sorted(late)))
                if late <= silent:
                    return f"safekeeper {names} is unreachable"
                return f"safekeeper {names} has not caught up on timeline {timeline} of tenant {tenant}"
    return None


def ask(endpoint: str, token: str | None = None) -> Timelines:
    """Return the timelines of one safekeeper, or None when it does not answer."""
    api = Api(endpoint, timeout_s=5, token=token)
    try:
        names = [(item["tenant_id"], item["timeline_id"]) for item in api.call("GET", "/v1/tenant/timeline")]
        found = {name: api.find(f"/v1/tenant/{name[0]}/timeline/{name[1]}", patience_s=0) for name in names}
        return {name: status for name, status in found.items() if status is not None}  # one may just have been deleted
    except ApiError as error:
        if error.status in (None, 503):
            return None
        raise


def wait_until_dispensable(
    node_id: int, endpoints: Mapping[int, str], patience_s: float, look: Callable[[str], Timelines] = ask
) -> None:
    """Return when the other safekeepers can do without this one. Raises QuorumError when they cannot in time, or ApiError."""
    targets = committed({member: look(endpoint) for member, endpoint in endpoints.items()})
    others = {member: endpoint for member, endpoint in endpoints.items() if member != node_id}
    deadline = time.monotonic() + patience_s
    while reason := obstacle(node_id, {member: look(endpoint) for member, endpoint in others.items()}, targets):
        if time.monotonic() > deadline:
            raise QuorumError(
                f"safekeeper {node_id} must restart, and commits would stop meanwhile, because {reason}. Fix that first, "
                "or accept that commits stall for a few seconds, with -e safekeeper_keep_quorum=false"
            )
        time.sleep(1)


def wait_for_others(node_id: int, safekeepers: Iterable[Mapping[str, Any]], patience_s: float, token: str | None) -> None:
    """Wait until the other safekeepers can do without this one.

    Each of ``safekeepers`` has ``id``, ``host`` and ``http_port``, as modules get them.
    """
    endpoints = {member["id"]: f"http://{member['host']}:{member['http_port']}" for member in safekeepers}
    wait_until_dispensable(node_id, endpoints, patience_s, partial(ask, token=token))
