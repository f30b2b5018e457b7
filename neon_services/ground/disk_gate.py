"""An HTTP API that answers every request with status 503 and the code DISK_HUNG while its service's disk is hung.

The event loop may itself be blocked on that disk, in a write or in logging. So a thread also accepts connections on the same
sockets meanwhile. Invariant: that thread neither logs nor touches a disk. It cannot answer with TLS, nor on a connection that
the blocked loop had accepted: such a request times out, and the client's next connection gets the answer.
"""

import contextlib
import json
import os
import selectors
import socket
import threading
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

from aiohttp import web

from neon_services.ground.disk_watch import DiskWatch
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.http import ErrorBody, json_response, serve

_TICK_S = 0.25
_CLIENT_PATIENCE_S = 5.0


async def serve_from_disk(application: web.Application, host: str, port: int, disk: Path | DiskWatch) -> web.AppRunner:
    """``http.serve`` for a service that cannot work without this disk. The watch ends with the server."""
    watch = DiskWatch(disk) if isinstance(disk, Path) else disk
    gate = _Gate(watch)
    application.middlewares.insert(0, gate.middleware)
    application.on_shutdown.append(gate.close)
    runner = await serve(application, host, port)
    servers = (site._server for site in runner.sites)  # aiohttp offers only their addresses
    gate.open([one.fileno() for server in servers for one in server.sockets])  # type: ignore[union-attr]
    return runner


def _body(problem: str) -> ErrorBody:
    return ErrorBody(msg=problem, code=ErrorCode.DISK_HUNG)


class _Gate:
    def __init__(self, watch: DiskWatch) -> None:
        self._watch = watch
        self._listeners: list[socket.socket] = []
        self._listening = threading.Lock()  # held while the thread uses them
        self._closed = threading.Event()

    def open(self, descriptors: list[int]) -> None:
        self._listeners = [socket.socket(fileno=os.dup(descriptor)) for descriptor in descriptors]
        self._watch.start()
        threading.Thread(target=self._run, name="disk gate", daemon=True).start()

    async def close(self, _: web.Application) -> None:
        self._closed.set()
        self._watch.stop()
        with self._listening:
            for listener in self._listeners:
                listener.close()

    @web.middleware
    async def middleware(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if (problem := self._watch.problem()) is None:
            return await handler(request)
        response = json_response(_body(problem), 503)
        response.force_close()  # the loop may be blocked by the next request
        return response

    def _run(self) -> None:
        while not self._closed.wait(_TICK_S):
            if self._watch.problem():
                with self._listening:
                    self._answer_while_hung()

    def _answer_while_hung(self) -> None:
        clients: dict[socket.socket, float] = {}  # with their deadlines
        with selectors.PollSelector() as selector:  # unlike epoll, it needs no descriptor, and so cannot fail
            for listener in () if self._closed.is_set() else self._listeners:
                selector.register(listener, selectors.EVENT_READ)
            while not self._closed.is_set() and (problem := self._watch.problem()):
                for key, _ in selector.select(_TICK_S):
                    ready: socket.socket = key.fileobj  # type: ignore[assignment]
                    if ready not in clients:
                        with contextlib.suppress(OSError):  # the loop was faster, or the client has given up
                            client = ready.accept()[0]
                            clients[client] = time.monotonic() + _CLIENT_PATIENCE_S
                            selector.register(client, selectors.EVENT_READ, _response(problem))
                    elif _exchange(ready, key.data):
                        selector.modify(ready, selectors.EVENT_READ, b"")
                    else:
                        clients[ready] = 0
                for client in [client for client, deadline in clients.items() if deadline < time.monotonic()]:
                    selector.unregister(client)
                    client.close()
                    del clients[client]
        for client in clients:
            client.close()


def _response(problem: str) -> bytes:
    body = json.dumps(_body(problem)).encode()
    head = f"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    return f"{head}Connection: close\r\n\r\n".encode() + body


def _exchange(client: socket.socket, response: bytes) -> bool:
    """Read from the client, send the response, and return whether the client is still connected.

    The client has to close first, because a close with an unread request would discard the response.
    """
    try:
        if not client.recv(1 << 16, socket.MSG_DONTWAIT):
            return False
        if response:
            client.send(response, socket.MSG_DONTWAIT)
            client.shutdown(socket.SHUT_WR)
    except OSError:
        return False
    return True
