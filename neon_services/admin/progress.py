"""Progress of a long command, as lines on standard error."""

import sys
import time
from collections.abc import Iterable, Iterator

_INTERVAL_S = 5.0


class Progress:
    """Reports steps at once, and copied bytes every few seconds."""

    def __init__(self) -> None:
        self.total_bytes = 0  #: an estimate, or 0
        self._bytes = 0
        self._shown_at = time.monotonic()

    def step(self, text: str) -> None:
        print(text, file=sys.stderr, flush=True)
        self._shown_at = time.monotonic()

    def add(self, size_bytes: int) -> None:
        self._bytes += size_bytes
        if time.monotonic() - self._shown_at >= _INTERVAL_S:
            total = f" of about {self.total_bytes >> 20}" if self.total_bytes > self._bytes else ""
            self.step(f"copied {self._bytes >> 20}{total} MiB")

    def end(self) -> None:
        self.step(f"copied {self._bytes >> 20} MiB")

    def counted(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            self.add(len(chunk))
            yield chunk
        self.end()
