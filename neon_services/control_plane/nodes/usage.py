"""Asks one node for its usage report."""

from collections.abc import Sequence

import msgspec

from neon_services.control_plane.nodes.attachments import pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.state.model import ComputeHost, Pageserver
from neon_services.ground.auth import Scope
from neon_services.protocols.usage import HostUsage, PageserverUsage

TIMEOUT_S = 3.0


async def ask_compute_host(nodes: NodeClient, name: str, host: ComputeHost) -> HostUsage:
    """Raises NodeError, with a status if the agent is of an earlier release."""
    return msgspec.convert(await nodes.call_agent(name, "GET", f"{host.url}/v1/usage", timeout_s=TIMEOUT_S), HostUsage)


async def ask_pageserver(nodes: NodeClient, server: Pageserver, measure: Sequence[str] = ()) -> PageserverUsage:
    """``measure``: timelines whose logical size is needed. Raises NodeError likewise."""
    url = f"{pageserver_url(server)}/usage"
    answer = await nodes.call(Scope.PAGESERVER_API, "POST", url, {"measure": list(measure)}, timeout_s=TIMEOUT_S)
    try:
        return msgspec.convert(answer, PageserverUsage)
    except msgspec.ValidationError as error:
        raise NodeError(f"POST {url}: invalid answer ({error})") from None
