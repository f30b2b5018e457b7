"""A new proxy process takes the listening sockets of the running one, which keeps its sessions until they end.

Sessions do not move, because OpenSSL's state cannot. Each process has a Unix socket in a directory that only their user enters.

Invariant: the old process accepts clients until the new one has said that it does, so a failed start costs nothing.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from neon_services.proxy.sockets import until_ready

log = logging.getLogger(__name__)

_LISTENERS, _RETIRE, _CANCEL = b"listeners", b"retire", b"cancel"
_TIMEOUT_S = 10.0
_MESSAGE_BYTES, _LISTENERS_MAX = 4096, 8


class Succession:
    """This process's side of the handover between proxy processes."""

    def __init__(self, directory: Path) -> None:
        """Find the earlier processes' sockets, and listen on this process's own. Raises OSError."""
        directory.mkdir(mode=0o700, exist_ok=True)
        self._own = directory / f"{os.getpid()}.socket"
        self._own.unlink(missing_ok=True)
        self._predecessors = set(directory.glob("*.socket"))
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        self._socket.bind(str(self._own))
        self._own.chmod(0o600)
        self._socket.listen()

    async def _ask(self, path: Path, request: bytes) -> tuple[bytes, list[int]]:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as peer:
            try:
                peer.connect(str(path))
                peer.send(request)
                async with asyncio.timeout(_TIMEOUT_S):
                    await until_ready(peer)
                return socket.recv_fds(peer, _MESSAGE_BYTES, _LISTENERS_MAX)[:2]
            except (ConnectionError, FileNotFoundError):  # that process has ended
                self._predecessors.discard(path)
            except (TimeoutError, BlockingIOError):
                log.warning("the earlier proxy process %s does not answer", path.stem)
            return b"", []

    async def _ask_all(self, *request: bytes) -> list[tuple[bytes, list[int]]]:
        return await asyncio.gather(*(self._ask(path, b" ".join(request)) for path in self._predecessors))

    async def inherit(self) -> dict[str, socket.socket]:
        """Return the listening sockets of the running process, by their addresses."""
        return {
            name: socket.socket(fileno=descriptor)
            for names, descriptors in await self._ask_all(_LISTENERS)
            for name, descriptor in zip(names.decode().split(), descriptors, strict=True)
        }

    async def retire_predecessors(self) -> None:
        await self._ask_all(_RETIRE)

    async def pass_cancel(self, address: str, packet: bytes) -> None:
        """Pass a cancel request to the earlier processes, because it comes to the newest one wherever its session is."""
        await self._ask_all(_CANCEL, address.encode(), packet)

    async def serve(
        self,
        listeners: dict[str, socket.socket],
        retire: Callable[[], Awaitable[None]],
        cancel: Callable[[str, bytes], Awaitable[object]],
    ) -> None:
        """Answer later processes until cancelled."""
        loop = asyncio.get_running_loop()

        async def answer(peer: socket.socket) -> None:
            with peer, suppress(ConnectionError):  # it has failed to start
                kind, *arguments = (await loop.sock_recv(peer, _MESSAGE_BYTES)).split(b" ", 2)
                if kind == _LISTENERS and listeners:
                    socket.send_fds(peer, [" ".join(listeners).encode()], [each.fileno() for each in listeners.values()])
                elif kind == _RETIRE and listeners:
                    await retire()
                elif kind == _CANCEL:
                    await cancel(arguments[0].decode(), arguments[1])

        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(answer((await loop.sock_accept(self._socket))[0]))

    def close(self) -> None:
        self._own.unlink(missing_ok=True)
        self._socket.close()


def detach() -> Callable[[], None]:
    """Go on in an orphaned process, as ``ExecReload`` needs it. This one exits with 0 when the function is called there."""
    reader, writer = os.pipe()
    if child := os.fork():
        os.close(writer)
        os.waitpid(child, 0)
        os._exit(0 if os.read(reader, 1) else 1)
    if os.fork():
        os._exit(0)
    os.close(reader)

    def release() -> None:
        os.write(writer, b"1")
        os.close(writer)

    return release
