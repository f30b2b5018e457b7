"""The effects of a membership change that safekeepers carry out, as requests to their HTTP API. Whoever calls brings the
connection."""

from collections.abc import Awaitable, Callable
from typing import Any

from neon_services.consensus.migration import BumpTerm, Exclude, MigrationConflict, PullTimeline, Standing, SwitchMembership
from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import parse_lsn
from neon_services.protocols.safekeeper_messages import MembershipConfiguration, SafekeeperId

PULL_TIMEOUT_S = 6 * 3600.0
REQUEST_TIMEOUT_S = 30.0

#: Sends method, path and body to a safekeeper, at most so long; the JSON of its answer.
Call = Callable[[SafekeeperId, str, str, Any, float], Awaitable[Any]]
Order = SwitchMembership | PullTimeline | BumpTerm | Exclude


async def carry_out(order: Order, ttid: TenantTimelineId, url_of: Callable[[SafekeeperId], str], call: Call) -> Any:
    """Send an order to a safekeeper, and return the result that the algorithm needs.

    Raises what ``call`` raises, MigrationConflict if another process changes the membership, and ProtocolViolation.
    """
    ids = {"tenant_id": str(ttid.tenant_id), "timeline_id": str(ttid.timeline_id)}
    path = f"/v1/tenant/{ttid.tenant_id}/timeline/{ttid.timeline_id}"
    match order:
        case PullTimeline(node, sources, mconf):
            body = {**ids, "http_hosts": [url_of(source) for source in sources], "mconf": mconf.to_json()}
            await call(node, "POST", "/v1/pull_timeline", body, PULL_TIMEOUT_S)
        case BumpTerm(node, term):
            await call(node, "POST", f"{path}/term_bump", {"term": term}, REQUEST_TIMEOUT_S)
        case Exclude(node, mconf):
            await call(node, "PUT", f"{path}/exclude", mconf.to_json(), REQUEST_TIMEOUT_S)
        case SwitchMembership(node, mconf):
            answer = await call(node, "PUT", f"{path}/membership", mconf.to_json(), REQUEST_TIMEOUT_S)
            _check_follows(answer, mconf, node)
            # after the switch: the term can only be higher than it was then
            return _standing(await call(node, "GET", path, None, REQUEST_TIMEOUT_S))
    return True


def _check_follows(answer: Any, wanted: MembershipConfiguration, node: SafekeeperId) -> None:
    try:
        current = MembershipConfiguration.from_json(answer["current_conf"])
    except (ValueError, KeyError, TypeError) as error:
        raise ProtocolViolation(f"safekeeper {node.node_id}: not an answer to a membership change: {error!r}") from error
    if _ids(current) != _ids(wanted):
        raise MigrationConflict(
            f"safekeeper {node.node_id} follows another configuration of generation {current.generation}: "
            f"{current.to_json()}; another process has also changed the membership of this timeline"
        )


def _standing(status: Any) -> Standing:
    try:
        acceptor = status["acceptor_state"]
        return Standing(int(acceptor["term"]), int(acceptor["epoch"]), parse_lsn(status["flush_lsn"]))
    except (ValueError, KeyError, TypeError) as error:
        raise ProtocolViolation(f"not the status of a timeline: {error!r}") from error


def _ids(mconf: MembershipConfiguration) -> tuple[int, set[int], set[int]]:
    return mconf.generation, {m.node_id for m in mconf.members}, {m.node_id for m in mconf.new_members or ()}
