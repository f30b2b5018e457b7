"""Asks one node for its usage report."""

import logging
from collections.abc import Sequence

import msgspec

from neon_services.control_plane.nodes.attachments import pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.state.model import ComputeHost, Pageserver
from neon_services.ground.auth import Scope
from neon_services.protocols.usage import METERS_PER_PAGE, HostUsage, Meter, PageserverUsage

log = logging.getLogger(__name__)

TIMEOUT_S = 3.0
_PAGES_MAX = 50


async def ask_compute_host(nodes: NodeClient, name: str, host: ComputeHost, changed_within_s: int | None = None) -> HostUsage:
    """Return a compute host's usage, with all its meters or with those that have changed lately. Raises NodeError."""
    url = f"{host.url}/v1/usage?" + ("" if changed_within_s is None else f"changed_within_s={changed_within_s}&")
    meters: dict[str, Meter] = {}
    for _ in range(_PAGES_MAX):
        answer = await nodes.call_agent(name, "GET", f"{url}after={max(meters, default='')}", timeout_s=TIMEOUT_S)
        page = msgspec.convert(answer, HostUsage)
        is_last = len(page.meters) != METERS_PER_PAGE
        meters |= page.meters
        if is_last:
            break
    else:
        log.warning("compute host %s has more than %d meters: the usage of the others is not counted", name, len(meters))
    return HostUsage(meters, page.disk)


async def ask_pageserver(
    nodes: NodeClient, server: Pageserver, measure: Sequence[str] = (), since: str = ""
) -> PageserverUsage:
    """``measure``: timelines whose logical size is needed. Raises NodeError likewise."""
    url = f"{pageserver_url(server)}/usage" + (f"?since={since}" if since else "")
    answer = await nodes.call(Scope.PAGESERVER_API, "POST", url, {"measure": list(measure)}, timeout_s=TIMEOUT_S)
    try:
        return msgspec.convert(answer, PageserverUsage)
    except msgspec.ValidationError as error:
        raise NodeError(f"POST {url}: invalid answer ({error})") from None
