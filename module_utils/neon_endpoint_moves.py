"""Moves the endpoints off a compute host that is about to stop.

A host may stop without this: its endpoints then fail over, which takes longer. So an obstacle is only a warning.
"""

import time
from collections.abc import Callable, Mapping
from urllib.parse import quote

from .neon_http import Api, ApiError, listens, node_address
from .neon_turns import is_awaited

HOSTS = "/control/v1/compute_host"
_LOOK_EVERY_S = 0.5


def move_endpoints(
    api: Api, name: str, tokens: Mapping[str, str], warn: Callable[[str], None], *, patience_s: float = 120
) -> bool:
    """Drain the host until a playbook activates it, and wait until its endpoints run elsewhere. Whether it was active.

    ``patience_s``: for how long no endpoint may leave. Raises ApiError when the control plane does not answer.
    """
    hosts = {host["id"]: host for host in api.call_patiently("GET", HOSTS, patience_s=60)}
    active = {other for other, host in hosts.items() if host.get("scheduling", "active") == "active"}
    if name not in hosts or not any(listens(node_address(hosts[other])) for other in active - {name}):
        return False
    agent, drained = Api(hosts[name]["url"], timeout_s=10, token=tokens.get("compute_agent")), False
    try:
        running = _running(agent)
        if name in active:
            api.call_patiently("PUT", f"{HOSTS}/{name}/config", {"scheduling": "PauseForRestart"}, patience_s=60)
            drained = True
        if _wait_until_empty(api, agent, name, patience_s):
            _wait_until_they_run(Api(api.endpoint, timeout_s=300, token=tokens.get("proxy")), running, warn)
        else:
            warn(f"Some endpoints have not left compute host {name}, so their clients will wait: do the others have room?")
    except ApiError as error:
        warn(f"Compute host {name} was not drained, so its endpoints will fail over instead: {error}")
    return drained


def _running(agent: Api) -> set[str]:
    endpoints = agent.call("GET", "/v1/endpoint")["endpoints"]
    return {one["endpoint_id"] for one in endpoints if one["state"] == "active" and not one.get("standby")}


def _wait_until_empty(api: Api, agent: Api, name: str, patience_s: float) -> bool:
    fewest, deadline = float("inf"), 0.0
    while True:
        projects = api.call_patiently("GET", "/control/v1/project", patience_s=60)
        if not (here := sum(name in project.get("compute_hosts", ()) for project in projects)):
            return True
        if (left := here + len(_running(agent))) < fewest:
            fewest, deadline = left, time.monotonic() + patience_s
        if time.monotonic() > deadline or not is_awaited():
            return False
        time.sleep(_LOOK_EVERY_S)


def _wait_until_they_run(api: Api, endpoints: set[str], warn: Callable[[str], None]) -> None:
    for endpoint in sorted(endpoints):
        try:
            api.call_patiently("GET", f"/proxy/api/v1/wake_compute?endpointish={quote(endpoint)}", patience_s=60)
        except ApiError as error:
            if error.status not in (404, 406):  # deleted or disabled meanwhile, or a compute of the past
                warn(f"Endpoint {endpoint} has moved, but does not run: {error}")
