"""Flushing: frozen in-memory layers become level 0 delta files, which are published oldest first.

Invariants:
* a reader finds every value exactly once: the file enters the layer map in the same step in which its rows leave memory;
* ``disk_consistent_lsn`` is raised only when everything at or below it is in synced layer files.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection

from neon_services.ground.cores import usable_cores
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn
from neon_services.ground.supervision import supervise
from neon_services.pageserver.layers.delta import write_level0
from neon_services.pageserver.layers.in_memory import InMemoryLayer
from neon_services.pageserver.layers.layer import Layer, run_to_end
from neon_services.pageserver.layers.layer_map import LayerMap
from neon_services.pageserver.layers.rows import Rows
from neon_services.pageserver.layers.values import ValueBatch
from neon_services.pageserver.timeline.lsn_waiters import LsnWaiters
from neon_services.pageserver.timeline.metrics import STORAGE_OPERATIONS

log = logging.getLogger(__name__)

LAYERS_AT_A_TIME = min(4, usable_cores())  #: how many large layers of one timeline are written at a time
_LARGE_BYTES = 32 << 20


class Flusher:
    """The frozen layers of one timeline and the task that writes them."""

    def __init__(
        self,
        layer_map: LayerMap,
        disk_consistent_lsn: Lsn,
        prev_record_lsn: Lsn,
        on_flushed: Callable[[list[Layer]], None],
        make_images: Callable[[Rows, Lsn], Awaitable[ValueBatch]],
        verify: Callable[[InMemoryLayer, list[Layer]], Awaitable[None]] | None = None,
    ) -> None:
        self.prev_record_lsn = prev_record_lsn  #: the start of the record that ends at ``disk_consistent_lsn``, if known
        self._layer_map = layer_map
        self._on_flushed = on_flushed
        self._make_images = make_images
        self._verify = verify
        self._is_unverified = False  # the oldest layer. Its next file gets no images, whose verification may need the bucket
        self._disk_consistent = LsnWaiters(disk_consistent_lsn)
        self._frozen: list[tuple[InMemoryLayer, Lsn]] = []  # with the prev_record_lsn at its end; oldest first
        self._memory_bytes = 0  # of the frozen layers
        self._wanted = asyncio.Event()
        self._has_room = asyncio.Event()
        self._has_room.set()
        self._task: asyncio.Task[None] | None = None

    @property
    def disk_consistent_lsn(self) -> Lsn:
        """Return the LSN up to which all data is in synced local layer files."""
        return self._disk_consistent.lsn

    @property
    def frozen(self) -> list[InMemoryLayer]:
        """Layers that are still in memory, newest first."""
        return [layer for layer, _ in reversed(self._frozen)]

    def start(self) -> None:
        """Begin to write; layers that are added before only wait."""
        if self._task is None:
            self._task = supervise("flushing", self._run, subject=f"timeline {self._layer_map.owner}")

    async def stop(self, reason: NeonError) -> None:
        """Write nothing more; waiters get the reason."""
        self._disk_consistent.close(reason)
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            self._task = None
        self._account(-self._memory_bytes)

    def add(self, frozen: InMemoryLayer, prev_record_lsn: Lsn) -> None:
        """Write this layer after those before it."""
        self._frozen.append((frozen, prev_record_lsn))
        self._account(frozen.memory_bytes)
        self._wanted.set()

    def _account(self, change: int) -> None:
        memory = self._layer_map.environment.memory
        memory.frozen(change)
        self._memory_bytes += change
        if self._memory_bytes > memory.budget_bytes // 2:
            self._has_room.clear()
        else:
            self._has_room.set()

    async def wait_for_room(self) -> None:
        """Wait while this timeline's frozen layers take half of the memory that is for all."""
        await self._has_room.wait()

    async def wait(self) -> None:
        """Return when every layer that is frozen by now is in a file."""
        if self._frozen:
            await self._disk_consistent.wait(_last_lsn(self._frozen[-1][0]), None, f"flush of timeline {self._layer_map.owner}")

    async def _run(self) -> None:
        writing: deque[asyncio.Task[list[Layer]]] = deque()  # of the oldest frozen layers
        try:
            while True:
                self._wanted.clear()
                while writing and writing[0].done():
                    await self._publish_oldest(writing.popleft().result())
                self._begin_more(writing)
                await self._wanted.wait()
        finally:
            await _cancel(writing)
            for layer in (x for task in writing if not task.cancelled() and not task.exception() for x in task.result()):
                self._layer_map.environment.disk.unlink(layer.path)  # the older layer may have failed for lack of this space

    def _begin_more(self, writing: deque[asyncio.Task[list[Layer]]]) -> None:
        for frozen, _ in self._frozen[len(writing) : LAYERS_AT_A_TIME]:
            if writing and frozen.size < _LARGE_BYTES:
                break
            writing.append(asyncio.create_task(self._write(frozen)))
            writing[-1].add_done_callback(lambda _: self._wanted.set())

    async def _write(self, frozen: InMemoryLayer) -> list[Layer]:
        layer_map, started = self._layer_map, time.monotonic()
        added: list[Layer] = []
        if len(frozen):
            environment = layer_map.environment
            rows = await run_to_end(environment.writers, frozen.sorted_rows)
            long = Rows.none() if self._is_unverified else await run_to_end(environment.writers, rows.long_histories)
            images = await self._make_images(long, _last_lsn(frozen))
            name, size = await run_to_end(
                environment.writers,
                write_level0,
                frozen,
                layer_map.directory,
                layer_map.owner,
                environment.sync,
                images,
                environment.disk,
                rows,
            )
            added.append(layer_map.written(name, size))
            STORAGE_OPERATIONS.labels("layer flush").observe(time.monotonic() - started)
            log.info("timeline %s: wrote %s, %d values in %d bytes", layer_map.owner, name, len(frozen), size)
        return added

    async def _publish_oldest(self, added: list[Layer]) -> None:
        """Replace the oldest frozen layer with its files atomically.

        Readers see the rows in the file or in memory, never in both or in neither.
        """
        frozen, prev_record_lsn = self._frozen[0]
        if added and self._verify is not None:  # only the oldest can be: a read searches memory before any file
            try:
                await self._verify(frozen, added)
            except (NeonError, OSError):
                self._is_unverified = True
                raise
        self._is_unverified = False
        self._layer_map.replace(add=added)
        self._frozen.pop(0)
        self.prev_record_lsn = prev_record_lsn
        self._disk_consistent.advance(_last_lsn(frozen))
        self._account(-frozen.memory_bytes)
        self._on_flushed(added)


async def _cancel(tasks: Collection[asyncio.Task[list[Layer]]]) -> None:
    """Return when nothing writes any more, even if the caller is cancelled."""
    for task in tasks:
        task.cancel()
    ended = asyncio.gather(*tasks, return_exceptions=True)  # another error is on its way
    try:
        await asyncio.shield(ended)
    finally:
        await ended


def _last_lsn(frozen: InMemoryLayer) -> Lsn:
    assert frozen.end_lsn is not None
    return Lsn(frozen.end_lsn - 1)
