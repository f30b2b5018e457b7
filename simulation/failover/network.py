"""Hosts and the directed links between them, behind ``asyncio.open_connection`` and ``aiohttp.ClientSession``.

A broken link drops packets. As in TCP, the sender repeats them, so a request can land after its caller has given up.
"""

import asyncio
import json
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock
from urllib.parse import parse_qsl, urlsplit

import aiohttp

from neon_services.ground.http import ApiError
from simulation.loop import EPOCH_S, Clock, SimulatedLoop

BUCKET = "bucket"
_LATENCY_S = 0.002
_FIRST_REPEAT_S, _LAST_REPEAT_S = 0.2, 30.0


@dataclass(frozen=True, slots=True)
class Request:
    """A request with the attributes of aiohttp's request that the handlers read."""

    method: str
    path: list[str]
    query: dict[str, str]
    body: Any
    remote: str


Handler = Callable[[Request], Awaitable[Any]]


class Host:
    """A machine. Its processes share one event loop."""

    def __init__(self, network: "Network", name: str) -> None:
        self.name, self._network = name, network
        self.ports: dict[int, Handler | None] = {}  #: None for a service that is not HTTP
        self.clock_error_s = 0.0
        self.loop = HostLoop(self, network.clock, random.Random(network.random.random()))  # type: ignore[abstract]


class HostLoop(SimulatedLoop):
    """A host's event loop.

    While it is frozen nothing runs and expired timers wait, but the host's kernel still accepts connections.
    """

    def __init__(self, host: Host, clock: Clock, rng: random.Random) -> None:
        super().__init__(clock, rng, lambda: True)
        self.host, self.is_frozen = host, False

    def _run_ready(self) -> None:
        if self.is_frozen:
            self._clock.after(0.05, self._run_ready)
        else:
            super()._run_ready()


def _current_host() -> Host:
    return cast(HostLoop, asyncio.get_running_loop()).host


@dataclass
class Network:
    clock: Clock
    random: random.Random
    unforeseen: Callable[[BaseException, str], None]
    hosts: dict[str, Host] = field(default_factory=dict)
    dropped: set[tuple[str, str]] = field(default_factory=set)  #: sender and receiver

    def linked(self, one: str, other: str) -> bool:
        return (one, other) not in self.dropped and (other, one) not in self.dropped

    def _send(self, source: str, target: str, arrive: Callable[[], object], repeat_s: float = _FIRST_REPEAT_S) -> None:
        if (source, target) not in self.dropped:
            self.clock.after(_LATENCY_S, arrive)
        elif repeat_s < _LAST_REPEAT_S:
            self.clock.after(repeat_s, self._send, source, target, arrive, 2 * repeat_s)

    async def connect(self, target: str, port: int) -> None:
        """Connect to a port, waiting for as long as the link is down. Raises ConnectionRefusedError."""
        repeat_s = 1.0
        while not self.linked(_current_host().name, target):
            await asyncio.sleep(repeat_s)
            repeat_s *= 2
        if port not in self.hosts[target].ports:
            await asyncio.sleep(2 * _LATENCY_S)
            raise ConnectionRefusedError

    def exchange(self, target: str, serve: Callable[[], Coroutine[Any, Any, Any]]) -> "asyncio.Future[Any]":
        """Run ``serve`` on another host, and return a future of its response."""
        source, answer = _current_host().name, asyncio.get_running_loop().create_future()

        async def reply() -> None:
            result = await serve()
            self._send(target, source, lambda: None if answer.done() else answer.set_result(result))

        self._send(source, target, lambda: self.hosts[target].loop.create_task(reply()))
        return answer

    async def _open_connection(self, host: str, port: int) -> tuple[Any, Any]:
        await self.connect(host, port)
        reader = SimpleNamespace(read=lambda _: self.exchange(host, lambda: asyncio.sleep(0, b"N")))
        return reader, SimpleNamespace(write=len, close=bool)

    async def _serve(self, handler: Handler | None, request: Request) -> tuple[int, bytes]:
        assert handler is not None
        try:
            answer = await handler(request)
        except ApiError as error:
            return error.status, json.dumps({"msg": str(error), "code": error.code}).encode()
        except Exception as error:
            self.unforeseen(error, f"{request.method} {'/'.join(request.path)}")
            raise
        return 200, answer if isinstance(answer, bytes) else json.dumps(answer).encode()

    @asynccontextmanager
    async def request(
        self, method: str, url: str, *, timeout: aiohttp.ClientTimeout, json: Any = None, params: Any = (), **_: Any
    ) -> AsyncIterator[Any]:
        """Send a simulated HTTP request, with the interface of ``aiohttp.ClientSession.request``."""
        parts = urlsplit(url)
        target, port, source = parts.hostname or "", parts.port or 0, _current_host().name
        request = Request(method, parts.path.split("/")[1:], dict(parse_qsl(parts.query)) | dict(params), json, source)
        async with asyncio.timeout(timeout.total):
            is_kept_alive = port in self.hosts[target].ports and self.random.random() < 0.5
            if not (is_kept_alive or (port in self.hosts[target].ports and self.linked(source, target))):
                try:
                    await asyncio.wait_for(self.connect(target, port), timeout.sock_connect)
                except ConnectionRefusedError as error:
                    key = cast(Any, SimpleNamespace(host=target, port=port, ssl=True))
                    raise aiohttp.ClientConnectorError(key, error) from None
            if (handler := self.hosts[target].ports.get(port)) is None:
                raise aiohttp.ServerDisconnectedError
            status, content = await self.exchange(target, lambda: self._serve(handler, request))
        yield _Response(status, content)

    def get(self, url: str, **how: Any) -> Any:
        return self.request("GET", url, **how)

    @contextmanager
    def as_system_network(self) -> Iterator[None]:
        """Route asyncio's and aiohttp's connections through this network, and give each host its own wall clock."""

        def wall_clock() -> float:
            loop = self.clock.loop
            return EPOCH_S + self.clock.now + (loop.host.clock_error_s if isinstance(loop, HostLoop) else 0)

        with (
            mock.patch.object(asyncio, "open_connection", self._open_connection),
            mock.patch.object(aiohttp, "ClientSession", lambda **_: self),
            mock.patch.object(aiohttp, "TCPConnector", dict),
            mock.patch.object(time, "time", wall_clock),
        ):
            yield


class _Response:
    def __init__(self, status: int, content: bytes) -> None:
        self.status, self.headers, self.content, self._unread = status, dict[str, str](), self, content

    async def read(self, _: int = 0) -> bytes:
        content, self._unread = self._unread, b""
        return content

    async def text(self) -> str:
        return (await self.read()).decode()
