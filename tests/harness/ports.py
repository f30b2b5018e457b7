"""TCP ports for the servers that tests start.

Invariant: no two test processes on a machine hand out the same port, however long it is unused while a server starts or is
killed. A process reserves ports by binding an abstract Unix socket, which the kernel releases when the process ends. The ports
are outside the range from which Linux picks for outgoing connections and for ``bind`` to port 0 (32768 to 60999).
"""

import functools
import socket
from collections.abc import Iterable, Iterator

_BLOCK = 50
_BLOCKS = range(20_000, 32_700, _BLOCK)
#: A compute agent chooses a free port among 9,000. Only the first three ranges keep the invariant; there is no room for more.
_AGENT_RANGES = (11_000, 61_000, 2000, 33_000, 42_000, 51_000, *range(34_000, 51_000, 3000))
_reservations: list[socket.socket] = []


def _reserve(candidates: Iterable[int]) -> int:
    """The first of these ports that no other reservation begins with."""
    for first in candidates:
        reservation = socket.socket(socket.AF_UNIX)
        try:
            reservation.bind(f"\0neon-test-ports-{first}")
        except OSError:
            reservation.close()
        else:
            _reservations.append(reservation)
            return first
    raise RuntimeError("all ports for tests are reserved: too many test processes are running")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def _own_ports() -> Iterator[int]:
    while True:
        first = _reserve(_BLOCKS)
        yield from range(first, first + _BLOCK)


_ports = _own_ports()


def free_port() -> int:
    """A TCP port that nobody listens on at the moment and that was not given out before."""
    return next(filter(_is_free, _ports))


@functools.cache
def first_agent_port() -> int:
    """The start of the range for the endpoints of this process's compute agents."""
    return _reserve(_AGENT_RANGES)
