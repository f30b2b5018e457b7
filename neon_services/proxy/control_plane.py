"""The control plane as the proxy sees it: where an endpoint runs, waking it, and who may connect.

Invariants: no endpoint is woken before its project's list of allowed addresses is known to have the client's. Any control plane
may be asked, and the next one is when one does not answer.
"""

import json
import logging
import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import aiohttp

from neon_services.ground.auth import TokenSource
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.net import parse_host_port
from neon_services.proxy import refusals
from neon_services.proxy.limits import is_allowed
from neon_services.proxy.metrics import CONTROL_PLANE_SECONDS
from neon_services.proxy.naming import Target
from neon_services.proxy.shared_answers import SharedAnswers, Unanswered

log = logging.getLogger(__name__)

TOKEN_VARIABLE = "NEON_PROXY_TO_CONTROLPLANE_TOKEN"
CONNECT_TIMEOUT_S = 2.0
#: Longer than nearly every start of a compute. Then another control plane is asked, which joins the start.
ANSWER_TIMEOUT_S = 20.0
#: While an answer is fresh nobody is asked again; while no control plane answers it is used for longer. That
#: must stay below the hour for which a compute host gives a port to no other endpoint, with time left to connect.
FRESH_S, USABLE_S = 10.0, 3300.0
_AGAIN = frozenset({408, 423, 425, 429})


class NotNow(NeonError):
    """The control plane says to try again."""


@dataclass(frozen=True, slots=True)
class Compute:
    """Where an endpoint accepts connections."""

    host: str
    port: int
    cold_start_info: str = "unknown"


class Upstreams:
    """The addresses of one service on several hosts. Whoever answered last is asked first."""

    def __init__(self, urls: Sequence[str]) -> None:
        self._urls = list(urls)

    def in_order(self) -> list[str]:
        """The addresses to try, one after another."""
        return list(self._urls)

    def failed(self, url: str, error: BaseException) -> None:
        """It did not answer: it is asked last from now on."""
        log.warning("control plane %s does not answer: %s", url, str(error) or type(error).__name__)
        self._urls.remove(url)
        self._urls.append(url)


class ControlPlane:
    """Neon's API for proxies, with answers that are shared and kept for a while."""

    def __init__(self, session: aiohttp.ClientSession, urls: Sequence[str], token: TokenSource) -> None:
        self._session = session
        self._upstreams = Upstreams(urls)
        self._token = token
        self._computes = SharedAnswers[Target, Compute](self._wake, FRESH_S, USABLE_S)
        self._allowed = SharedAnswers[str, tuple[str, ...]](self._ask_allowed, FRESH_S, USABLE_S)

    async def check_address(self, endpoint: str, address: str) -> None:
        """Whether this client may connect to the endpoint. Raises Refusal or Unanswered."""

        async def admits(patterns: tuple[str, ...]) -> bool:
            return is_allowed(address, patterns)  # a client that was added since waits for the new list

        if not is_allowed(address, await self._allowed.get(endpoint, admits)):
            raise refusals.address_not_allowed(address)

    async def wake(self, target: Target) -> Compute:
        """Where the endpoint runs; it is started if it does not. Raises Refusal, NotNow or Unanswered."""
        # A cold start is slow, too, and must be waited for: Postgres listens before it is ready. The question for the
        # allowed addresses starts nothing, so it is slow only when the control plane or its bucket is.
        return await self._computes.get(target, lambda _: self._allowed.is_slow(target.endpoint))

    def unreachable(self, target: Target, compute: Compute) -> None:
        """Nobody is there: ask again."""
        self._computes.forget(target, compute)

    async def stop(self) -> None:
        """End what is under way."""
        await self._computes.stop()
        await self._allowed.stop()

    async def _wake(self, target: Target) -> Compute:
        query = {"endpointish": target.endpoint, "session_id": str(uuid.uuid4()), "application_name": "proxy"}
        answer = await self._ask("wake_compute", query | ({"options": target.options} if target.options else {}))
        aux = answer.get("aux")
        try:
            host, port = parse_host_port(str(answer.get("address")), what="address")
        except ConfigError as error:
            raise NotNow(f"the control plane's answer is invalid: {error}") from error
        return Compute(host, port, str(aux.get("cold_start_info", "unknown")) if isinstance(aux, dict) else "unknown")

    async def _ask_allowed(self, endpoint: str) -> tuple[str, ...]:
        # with TLS passed through nobody knows the role yet, and the list is the same for all
        try:
            answer = await self._ask("get_endpoint_access_control", {"endpointish": endpoint, "role": ""})
        except NotNow as error:
            raise Unanswered(str(error)) from error  # the last list is better than none
        patterns = answer.get("allowed_ips") or []
        if not isinstance(patterns, list):
            raise Unanswered("the control plane's answer is invalid: allowed_ips is not a list")
        return tuple(str(pattern) for pattern in patterns)

    async def _ask(self, request: str, query: dict[str, str]) -> dict[str, Any]:
        """One question, to the first who answers. Raises Refusal, NotNow or Unanswered."""
        try:
            token = self._token.read()
        except ConfigError as error:
            raise Unanswered(str(error)) from error
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        timeout = aiohttp.ClientTimeout(total=ANSWER_TIMEOUT_S, sock_connect=CONNECT_TIMEOUT_S)
        refused = ""
        for url in self._upstreams.in_order():
            began = time.monotonic()
            try:
                async with self._session.get(
                    f"{url}/{request}", params=query, headers=headers, timeout=timeout, allow_redirects=False
                ) as answer:
                    status, text = answer.status, await answer.text()
            except (aiohttp.ClientError, OSError, TimeoutError, UnicodeDecodeError) as error:
                self._upstreams.failed(url, error)
                continue
            CONTROL_PLANE_SECONDS.labels(request).observe(time.monotonic() - began)
            if status < 500 or status == 501:
                return _judge(request, query["endpointish"], status, text)
            refused = f"status {status}: {text[:200]}"  # another one may be in better health
            self._upstreams.failed(url, NeonError(refused))
        if refused:
            raise NotNow(refused)
        raise Unanswered("no control plane answers")


def _judge(request: str, endpoint: str, status: int, text: str) -> dict[str, Any]:
    try:
        body = json.loads(text)
    except ValueError:
        body = None
    if status == 200 and isinstance(body, dict):
        return body
    message = str(body.get("msg") or "") if isinstance(body, dict) else ""
    log.info("%s for %s: status %d: %s", request, endpoint, status, message or text[:200])
    if status in _AGAIN or status == 200:
        raise NotNow(message or f"status {status}")
    if status in (401, 403):  # ours to mend, not the client's
        log.error("the control plane refuses this proxy's token: status %d: %s", status, message)
    raise refusals.from_control_plane(status, message)
