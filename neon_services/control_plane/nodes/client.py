"""Calls to the HTTP APIs of pageservers, safekeepers and compute agents.

Invariant: an answer that is no success is a NodeError that names the request and the service's own message; ``status`` is
None when there was no answer, and then nobody knows whether the request was carried out.
"""

import asyncio
import json
import socket
import time
from collections.abc import Set
from typing import Any
from urllib.parse import urlsplit

import aiohttp
from aiohttp import AddrInfoType
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from neon_services.control_plane.nodes import agent_schema
from neon_services.control_plane.state.model import Project, Safekeeper
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import NeonError
from neon_services.ground.http import read_at_most
from neon_services.ground.net import Endpoint, keep_alive
from neon_services.ground.signing import Scope, sign_token

_TOKEN_LIFE_S, _TOKEN_REUSE_S = 3600, 60
_CONNECT_TIMEOUT_S = 5.0
_SILENCE_MAX_MS = 180_000
_NODES: dict[Scope | None, str] = {Scope.PAGESERVER_API: "the pageserver", Scope.SAFEKEEPER_DATA: "the safekeeper"}


class NodeError(NeonError):
    """A service refused, or did not answer."""

    def __init__(self, message: str, status: int | None = None, reason: str = "", code: str = "") -> None:
        super().__init__(message, code=code)
        self.status = status
        self.reason = reason or message  #: the service's own words, without its address

    @property
    def may_pass(self) -> bool:
        """Whether the same request may work later."""
        if self.status == 404:  # a pageserver that has lost its disk is given its tenants again
            return self.code == ErrorCode.TENANT_NOT_ATTACHED
        return self.status is None or self.status in (408, 423, 429) or self.status >= 500


class Tokens:
    """Makes the tokens that services ask for. Without a key there are none, for clusters whose network is closed instead."""

    def __init__(self, key: Ed25519PrivateKey | None = None) -> None:
        self._key = key
        self._expiry, self._for_services = 0, dict[tuple[Scope, str | None], str | None]()

    def for_service(self, scope: Scope, compute_host: str | None = None) -> str | None:
        """A short-lived token for our own requests. One for the agent of a compute host names that host.

        It stays the same for a minute, so that neither side computes a signature for each probe.
        """
        if (expiry := int(time.time()) // _TOKEN_REUSE_S * _TOKEN_REUSE_S + _TOKEN_LIFE_S) != self._expiry:
            self._expiry, self._for_services = expiry, {}
        if (scope, compute_host) not in self._for_services:
            named = {} if compute_host is None else {"compute_host": compute_host}
            self._for_services[scope, compute_host] = self._sign({"scope": scope.value, "exp": expiry} | named)
        return self._for_services[scope, compute_host]

    def for_compute(self, tenant: str, timeline: str) -> str | None:
        """Return a compute's token, which opens its tenant's pages and its own timeline's WAL. The token does not expire."""
        return self._sign({"scope": Scope.TENANT.value, "tenant_id": tenant, "timeline_id": timeline})

    def for_timeline(self, tenant: str, reads: str, writes: str) -> str | None:
        """Return the token of a compute that may read the pages of only one timeline."""
        return self._sign({"scope": Scope.TIMELINE.value, "tenant_id": tenant, "timeline_id": writes, "reads": reads})

    def for_branch(self, project: Project, reads: str, writes: str) -> str | None:
        """Return a compute's token. Below a schema-only or masked copy, it opens only the timeline that is read."""
        if project.copied_root(reads) is None:
            return self.for_compute(project.tenant, writes)
        return self.for_timeline(project.tenant, reads, writes)

    def _sign(self, claims: dict[str, Any]) -> str | None:
        return None if self._key is None else sign_token(self._key, claims)


class NodeClient:
    """Calls all nodes through one HTTP session."""

    def __init__(self, tokens: Tokens) -> None:
        self.tokens = tokens
        self._session: aiohttp.ClientSession | None = None
        self._unreachable: Set[str] = frozenset()
        self._calls: dict[asyncio.Timeout, str] = {}

    def give_up_on(self, addresses: Set[str]) -> None:
        """Make calls to these ``host:port`` addresses fail at once, also those under way, until the next call."""
        self._unreachable = addresses
        for deadline, address in self._calls.items() if addresses else ():
            if address in addresses and not deadline.expired():
                deadline.reschedule(0)

    async def call_agent(self, host: str, method: str, url: str, body: Any = None, *, timeout_s: float = 30.0) -> Any:
        """Send a request to the agent of a compute host, and return the JSON of its answer. Raises NodeError."""
        return await self.call(Scope.COMPUTE_AGENT, method, url, body, timeout_s=timeout_s, compute_host=host)

    async def call(
        self,
        scope: Scope | None,
        method: str,
        url: str,
        body: Any = None,
        *,
        timeout_s: float = 30.0,
        compute_host: str | None = None,
    ) -> Any:
        """Send a request and return the JSON of its answer. Raises NodeError."""
        if self._session is None:
            self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, socket_factory=_make_socket))
        token = None if scope is None else self.tokens.for_service(scope, compute_host)
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        timeout = aiohttp.ClientTimeout(total=timeout_s, sock_connect=_CONNECT_TIMEOUT_S)
        is_agent, address, deadline = scope is Scope.COMPUTE_AGENT, urlsplit(url).netloc, asyncio.timeout(None)
        node = f"compute host {compute_host}" if compute_host else _NODES.get(scope, "the node")
        if address in self._unreachable:
            raise NodeError(f"{method} {url}: {node} is unreachable")
        try:
            async with deadline:
                self._calls[deadline] = address
                request = self._session.request(method, url, json=body, headers=headers, timeout=timeout, allow_redirects=False)
                async with request as answer:
                    content = await (read_at_most(answer.content, agent_schema.size_max(url)) if is_agent else answer.read())
            if answer.status >= 400:
                reason, code = _refusal(content)
                raise NodeError(f"{method} {url}: {answer.status} {reason}", answer.status, reason, code)
            if answer.status >= 300 and "Location" in answer.headers:
                raise NodeError(f"{method} {url}: unexpected HTTP redirect, which no node sends")
            found = json.loads(content) if content.strip() else None
            if is_agent:
                agent_schema.check(method, url, found)
            return found
        except (aiohttp.ClientError, TimeoutError, ValueError, RecursionError) as error:
            problem = f"no usable answer: {error}" if str(error) else "no answer in time"
            raise NodeError(f"{method} {url}: {node} gave {problem}") from error
        finally:
            self._calls.pop(deadline, None)

    async def find(self, scope: Scope, url: str, *, compute_host: str | None = None) -> Any:
        """The object at a URL, or None when there is none (404). Raises NodeError."""
        try:
            return await self.call(scope, "GET", url, compute_host=compute_host)
        except NodeError as error:
            if error.status == 404:
                return None
            raise

    async def close(self) -> None:
        """End open connections."""
        if self._session is not None:
            await self._session.close()


def safekeeper_url(safekeeper: Safekeeper) -> str:
    """The HTTP API of a safekeeper."""
    return f"{Endpoint(safekeeper.host, safekeeper.http_port).url}/v1"


def _make_socket(address: AddrInfoType) -> socket.socket:
    """Return a socket that notices when the other host is gone, because some requests may take hours."""
    connection = socket.socket(*address[:3])
    keep_alive(connection)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _SILENCE_MAX_MS)  # also for what it has not received
    return connection


def _refusal(content: bytes) -> tuple[str, str]:
    """Text and code."""
    try:
        body = json.loads(content)
        return str(body.get("msg") or body["error"]), str(body.get("code") or "")
    except (ValueError, KeyError, AttributeError):
        return content[:500].decode(errors="replace"), ""
