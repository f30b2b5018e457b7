"""The budget for what all timelines keep in memory until it is in layer files.

Invariants: above a quarter of the budget, the largest open layers are frozen, so that they are written and their memory comes
back; ingest waits while all of it is in use. One timeline whose layers cannot be written waits alone: it gets no more than
three quarters.
"""

import asyncio
from typing import Protocol


class Freezable(Protocol):
    """A timeline, as far as it is about memory."""

    def freeze(self) -> object:
        """Close the open layer and let it be written."""


class LayerMemory:
    """Tracks the memory of open and frozen layers, and makes writers wait when none is left. Use it only on the event loop."""

    def __init__(self, budget_bytes: int) -> None:
        self.budget_bytes = budget_bytes
        self.frozen_bytes = 0
        self.open_bytes = 0
        self._open: dict[Freezable, int] = {}
        self._room = asyncio.Event()
        self._room.set()

    def opened(self, timeline: Freezable, size: int) -> None:
        """Record the size of a timeline's open layer, or 0 if it has none."""
        self.open_bytes += size - self._open.pop(timeline, 0)
        if size:
            self._open[timeline] = size
        self._look_for_room()

    def frozen(self, change: int) -> None:
        """Add a positive or negative change to the memory of frozen layers."""
        self.frozen_bytes += change
        self._look_for_room()

    def _look_for_room(self) -> None:
        if self.open_bytes + self.frozen_bytes <= self.budget_bytes:
            self._room.set()
        else:
            self._room.clear()

    async def wait_for_room(self) -> None:
        """Freeze the largest open layers if open layers take too much memory, and wait while no memory is left."""
        while self.open_bytes > self.budget_bytes // 4:
            largest = max(self._open, key=self._open.__getitem__)
            largest.freeze()
        await self._room.wait()
