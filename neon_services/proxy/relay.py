"""A connection of the event loop before it becomes part of a session."""

import asyncio

#: How long the rest of an ended session may take to reach the other side.
LINGER_S = 10.0
_MAX_UNREAD_BYTES = 64 * 1024


class Opening(asyncio.Protocol):
    """A new connection, whose first bytes decide what becomes of it."""

    def __init__(self) -> None:
        self.transport: asyncio.Transport = None  # type: ignore[assignment]  # there from connection_made() on
        self._received = bytearray()
        self._news: asyncio.Future[None] | None = None
        self.ended = False

    @classmethod
    def of(cls, transport: asyncio.Transport) -> "Opening":
        """Take a connection over from another protocol."""
        opening = cls()
        opening.connection_made(transport)
        transport.set_protocol(opening)
        return opening

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # type: ignore[assignment]

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) > _MAX_UNREAD_BYTES:
            self.transport.pause_reading()
        self._tell()

    def connection_lost(self, error: Exception | None) -> None:
        self.ended = True
        self._tell()

    def _tell(self) -> None:
        if self._news is not None and not self._news.done():
            self._news.set_result(None)

    def abort(self) -> None:
        """End the connection at once, whatever has become of it; also one that there never was."""
        if self.transport is not None:
            self.transport.abort()

    def write(self, data: bytes) -> None:
        self.transport.write(data)

    async def read(self, count: int) -> bytes:
        """Read the next ``count`` bytes, at most 64 KiB. Raises ConnectionResetError if they do not come."""
        while len(self._received) < count:
            if self.ended:
                raise ConnectionResetError("the connection ended too early")
            self._news = asyncio.get_running_loop().create_future()
            await self._news
        data = bytes(self._received[:count])
        del self._received[:count]
        return data

    async def end(self) -> None:
        """Return when the other side has ended the connection."""
        while not self.ended:
            self._news = asyncio.get_running_loop().create_future()
            await self._news

    def take_rest(self) -> bytes:
        """Remove and return the received bytes that have not been read."""
        data = bytes(self._received)
        self._received.clear()
        return data
