"""The WAL that has been received and not decoded yet."""

from collections import deque


class ByteQueue:
    """First in, first out. A bytearray would move a backlog of megabytes to fresh memory for every chunk that leaves it."""

    def __init__(self) -> None:
        self._parts: deque[bytes] = deque()
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def append(self, data: bytes | memoryview) -> None:
        """Add a copy."""
        if data:
            self._parts.append(bytes(data))
            self._length += len(data)

    def take(self, most: int) -> list[bytes]:
        """Remove up to so many bytes from the front; in pieces, which saves a copy."""
        taken: list[bytes] = []
        while self._parts and most:
            part = self._parts.popleft()
            if len(part) > most:
                self._parts.appendleft(part[most:])
            taken.append(part[:most])
            most -= len(taken[-1])
        self._length -= sum(map(len, taken))
        return taken
