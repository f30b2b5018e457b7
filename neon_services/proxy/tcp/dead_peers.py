"""Sessions whose compute's host has vanished, for instance because it lost power.

Keepalive asks about a connection on which nothing is said. When the compute still owes an acknowledgement of what it was sent,
the kernel sends that again instead, for a quarter of an hour. So these sessions are looked for and ended here. TCP_USER_TIMEOUT
would also end those of a compute that is there, but takes nothing for long, such as a COPY that waits for a lock.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from dataclasses import dataclass

log = logging.getLogger(__name__)

MOST_REPEATS = 8  # in a row, each twice as long after the one before: about a minute
_LOOK_EVERY_S = 10.0
_REPEATS_AT = 2  # tcpi_retransmits: an acknowledgement sets it to 0


@dataclass(frozen=True, eq=False)
class Session:
    """A session whose connection to its compute is watched."""

    compute: socket.socket
    is_closed: Callable[[], bool]  #: whether the socket is, and its number perhaps somebody else's
    end: Callable[[], None]


class LostHosts:
    """Watches all sessions, and ends those whose compute no longer acknowledges packets."""

    def __init__(self) -> None:
        self.sessions: set[Session] = set()

    def look(self, most_repeats: int = MOST_REPEATS) -> None:
        """End the sessions whose compute's host is lost."""
        for session in list(self.sessions):
            if session.is_closed():
                continue
            if session.compute.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 8)[_REPEATS_AT] >= most_repeats:
                log.warning("%s no longer acknowledges packets: closing a session", session.compute.getpeername()[0])
                session.end()

    async def run(self) -> None:
        """Look for them until cancelled."""
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            self.look()
