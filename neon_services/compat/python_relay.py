"""``proxy.relay.relay`` of releases up to 0.4.0: copies bytes between two connections of the event loop."""

import asyncio
from collections.abc import Callable

from neon_services.proxy import relay as openings
from neon_services.proxy.relay import Opening


class _Side(asyncio.Protocol):
    """What comes here goes to the other side."""

    def __init__(self, relay: "_Relay", other: asyncio.Transport) -> None:
        self._relay = relay
        self._other = other
        self.data_received = other.write  # type: ignore[method-assign]  # no Python code runs for a message

    def pause_writing(self) -> None:
        if not self._other.is_closing():
            self._other.pause_reading()

    def resume_writing(self) -> None:
        if not self._other.is_closing():
            self._other.resume_reading()

    def eof_received(self) -> bool:
        self._relay.finish()
        return False

    def connection_lost(self, error: Exception | None) -> None:
        self._relay.lost()


class _Relay:
    def __init__(self, transports: tuple[asyncio.Transport, asyncio.Transport], done: Callable[[], None]) -> None:
        self._transports = transports
        self._done = done
        self._left = len(transports)
        self._deadline: asyncio.TimerHandle | None = None

    def finish(self) -> None:
        if self._deadline is None:
            self._deadline = asyncio.get_running_loop().call_later(openings.LINGER_S, self.abort)
            for transport in self._transports:
                if not transport.is_closing():
                    transport.close()

    def abort(self) -> None:
        for transport in self._transports:
            transport.abort()

    def lost(self) -> None:
        self._left -= 1
        self.finish()
        if not self._left:
            assert self._deadline is not None
            self._deadline.cancel()
            self._done()


def relay(client: Opening, compute: Opening, done: Callable[[], None]) -> Callable[[], None]:
    """Copy bytes both ways from now on; ``done`` is called when both connections are gone. The function that ends them at once.

    Raises ConnectionResetError when one is gone already; then both are, and ``done`` is not called.
    """
    ends = (client, compute)
    if client.ended or compute.ended or client.transport.is_closing() or compute.transport.is_closing():
        for end in ends:
            end.abort()
        raise ConnectionResetError("the connection ended too early")
    joined = _Relay((client.transport, compute.transport), done)
    for end, other in (ends, ends[::-1]):
        rest = end.take_rest()
        if rest:
            other.transport.write(rest)
        end.transport.set_protocol(_Side(joined, other.transport))
    for end in ends:
        end.transport.resume_reading()
    return joined.abort
