"""Checks all layers and indexes of the attached tenants in the background, over days: what nobody reads may be damaged unseen.

Invariants: one pass takes ``scrub_period`` or longer, and its work is spread evenly over that time; nothing reads faster than
``scrub_bytes_per_second``. With more layers than ``scrub_bytes_per_period`` the pass takes as many periods as it needs, because
downloads cost money. Where the pass has come to is on disk, so a restart goes on there, and waits only for that budget, however
short the process lives. What is attached or made behind that place is checked in the next pass.
"""

import asyncio
import json
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import asdict, dataclass, field
from pathlib import Path

from neon_services.ground.durable import replace_durably
from neon_services.ground.errors import NeonError
from neon_services.ground.supervision import report_failure
from neon_services.pageserver.maintenance.repair import scrub_index, scrub_layer
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

_FIRST_DELAY_S = 60.0  # until tenants are loaded
_LOOK_INTERVAL_S = 60.0
_BEHIND = "~"  # follows every name


@dataclass(slots=True)
class Position:
    """The progress of a scrub pass: everything up to this layer has been checked."""

    began_s: float = 0.0  #: when the pass began, in seconds since 1970; 0 before the first pass
    timeline: str = ""
    layer: str = ""
    resume_s: float = 0.0  #: the byte budget is spent until this time, in seconds since 1970

    @classmethod
    def load(cls, path: Path) -> "Position":
        """Return the saved position, or the beginning if the file is missing or invalid."""
        try:
            saved = json.loads(path.read_text())
            return cls(float(saved["began_s"]), str(saved["timeline"]), str(saved["layer"]), float(saved.get("resume_s", 0)))
        except FileNotFoundError:
            return cls()
        except (ValueError, TypeError, KeyError) as error:
            log.warning("%s is not valid (%s): the check of all layers restarts from the beginning", path, error)
            return cls()


class Pace:
    """Lets no more than so many bytes pass in a second."""

    def __init__(self, bytes_per_second: int) -> None:
        self._bytes_per_second = bytes_per_second
        self._free_s = 0.0

    async def __call__(self, size: int) -> None:
        now = asyncio.get_running_loop().time()
        self._free_s = max(now, self._free_s) + size / self._bytes_per_second
        await asyncio.sleep(self._free_s - now)


@dataclass(slots=True)
class Scrubber:
    """Checks these timelines, one after the other."""

    timelines: Callable[[], Iterable[Timeline]]
    path: Path  #: the file that stores the position
    period_s: float
    pace: Pace
    position: Position = field(default_factory=Position)
    bytes_per_period: int = 0  #: how many bytes of layers it checks, each of which it downloads once; 0 is no limit

    def _total_bytes(self) -> int:
        return sum(timeline.layer_map.view.stored_bytes for timeline in self.timelines())

    def days_beyond_period(self) -> int:
        """Return how many days a pass takes if the byte budget makes it longer than the period, else 0."""
        total = self._total_bytes()
        return math.ceil(self.period_s * total / self.bytes_per_period / 86400) if 0 < self.bytes_per_period < total else 0

    async def run(self) -> None:
        """Run scrub passes until cancelled, starting from the saved position."""
        self.position = await asyncio.to_thread(Position.load, self.path)
        # a period at most: the clock may have been wrong
        await asyncio.sleep(max(_FIRST_DELAY_S, min(self.position.resume_s - time.time(), self.period_s)))
        while True:
            ended = self._next() is None and time.time() >= self.position.began_s + self.period_s
            if ended or not self.position.began_s:
                await self._save(Position(time.time()))
            await self.go_on()
            await asyncio.sleep(_LOOK_INTERVAL_S)

    async def go_on(self) -> None:
        """Check what is left of this pass."""
        total = self._total_bytes()
        while (timeline := self._next()) is not None:
            await self._check(timeline, total)
            if timeline.state == "Active":
                await self._save(Position(self.position.began_s, f"{timeline}{_BEHIND}"))

    def _next(self) -> Timeline | None:
        """Return the active timeline that the pass has reached or else the next one, or None at the end."""
        left = (timeline for timeline in self.timelines() if str(timeline) >= self.position.timeline)
        return min((timeline for timeline in left if timeline.state == "Active"), key=str, default=None)

    async def _check(self, timeline: Timeline, total_bytes: int) -> None:
        """Continue the pass in one timeline, for as long as the timeline is on this node."""
        before = self.position.layer if self.position.timeline == str(timeline) else ""
        await self._attempt(timeline, scrub_index(timeline))
        for name in list(timeline.layer_map.view.layers):
            layer = timeline.layer_map.get(name)
            if str(name) <= before or layer is None:
                continue
            share = layer.file_size / max(total_bytes, layer.file_size)
            budget_s = self.period_s * layer.file_size / self.bytes_per_period if self.bytes_per_period else 0.0
            del layer  # who holds it keeps it from being deleted
            started, resume_s = time.monotonic(), time.time() + budget_s
            await self._attempt(timeline, scrub_layer(timeline, name, self.pace))
            await self._save(Position(self.position.began_s, str(timeline), str(name), resume_s))
            await asyncio.sleep(max(0.0, max(share * self.period_s, budget_s) - (time.monotonic() - started)))
            if timeline.state != "Active":
                break

    async def _attempt(self, timeline: Timeline, check: Awaitable[object]) -> None:
        try:
            await check
        except (NeonError, OSError) as error:
            report_failure("scrub", error, subject=f"timeline {timeline}", then="; it is checked in the next pass")

    async def _save(self, position: Position) -> None:
        self.position = position
        content = json.dumps(asdict(position)).encode()
        await asyncio.to_thread(replace_durably, self.path, content, sync=False)
