"""Only a few requests of SQL over HTTP may have a large body or answer at a time, which bounds the proxy's memory."""

import asyncio
from contextlib import ExitStack
from weakref import WeakValueDictionary

from neon_services.ground.errors import NeonError

#: What needs no turn.
SMALL_BYTES = 10 * 1024 * 1024
AT_ONCE, AT_ONCE_PER_ENDPOINT = 4, 2
WAIT_S = 60.0


class NoTurn(NeonError):
    """Other large requests have held all turns for too long."""


class LargeBodies:
    """One proxy's limits on concurrent large bodies."""

    def __init__(self) -> None:
        self._all = asyncio.Semaphore(AT_ONCE)
        self._of_endpoint: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    def limits(self, endpoint: str) -> tuple[asyncio.Semaphore, ...]:
        return self._of_endpoint.setdefault(endpoint, asyncio.Semaphore(AT_ONCE_PER_ENDPOINT)), self._all


class Turn(ExitStack):
    """One request's permission to have a large body, held from ``take`` to the end of the block."""

    def __init__(self, bodies: LargeBodies, endpoint: str) -> None:
        super().__init__()
        self._bodies, self._endpoint = bodies, endpoint
        self.is_taken = False

    async def take(self) -> None:
        """Wait for the permission unless the request has it already. Raises NoTurn."""
        if self.is_taken:
            return
        try:
            async with asyncio.timeout(WAIT_S):
                for limit in self._bodies.limits(self._endpoint):
                    await limit.acquire()
                    self.callback(limit.release)
        except TimeoutError:
            raise NoTurn(
                f"the proxy is busy with other requests and responses of more than {SMALL_BYTES} bytes: try again"
            ) from None
        self.is_taken = True


def structure_bytes(document: bytes | bytearray, most: int) -> int:
    """Count the bytes of JSON outside its strings, up to ``most``. Parsing them takes up to 25 times as much memory."""
    plain = document.replace(b"\\\\", b"").replace(b'\\"', b"")
    count = at = 0
    while count <= most:
        opening = plain.find(b'"', at)
        closing = plain.find(b'"', opening + 1)
        if opening < 0 or closing < 0:
            return count + len(plain) - at
        count, at = count + opening - at + 2, closing + 1
    return count
