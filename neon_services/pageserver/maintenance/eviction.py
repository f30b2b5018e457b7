"""Gives disk space back: drops local copies of layers that were not read for long, and more when the disk is short.

Invariant: only copies go. ``Layer.evict`` refuses a layer that no index in remote storage names, and readers of an evicted one
go on there.
"""

import asyncio
import math
import time
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from prometheus_client import Counter

from neon_services.pageserver.layers.layer import Layer, LayerEnvironment
from neon_services.pageserver.settings import DiskLimits
from neon_services.pageserver.tenants.secondary import IDLE_S, Secondary
from neon_services.pageserver.timeline.timeline import Timeline

_EVICTED = Counter(
    "pageserver_evictions", "Local layer files evicted because they were idle or the disk was low on free space", ["reason"]
)


def _note_thread_reads(environment: LayerEnvironment) -> None:
    """Record which layers threads have read.

    This is not inline, because a loop variable of the sleeping caller would keep a replaced layer from being deleted.
    """
    for layer in list(environment.shared):
        layer.note_thread_reads()


async def evict_when_due(
    timelines: Callable[[], Collection[Timeline]],
    environment: LayerEnvironment,
    directory: Path,
    limits: DiskLimits,
    secondaries: Callable[[], Iterable[Secondary]] = tuple,
) -> None:
    """Evict idle layers until cancelled.

    While the disk of ``directory`` is short of space, also evict the secondaries' copies and then the oldest layers.
    """
    idle_at = asyncio.get_running_loop().time()
    while True:
        periods = [policy[1] for policy in {x.conf.eviction_policy for x in timelines()} if policy is not None]
        await asyncio.sleep(min([limits.period_s, *periods]))
        _note_thread_reads(environment)
        if (now := asyncio.get_running_loop().time()) >= idle_at + min(periods, default=math.inf):  # it looks at all layers
            idle_at = now
            evict_idle(timelines(), time.time())
        excess = limits.excess_bytes(*await asyncio.to_thread(environment.disk.usage, directory))
        for secondary in sorted(secondaries(), key=lambda secondary: secondary.told_at):
            excess = max(0, excess - secondary.evict(math.inf if secondary.told_at < time.time() - IDLE_S else excess))
        environment.short_of_disk = evict_oldest(timelines(), excess) < excess


def evict_idle(timelines: Iterable[Timeline], now_s: float) -> None:
    """Evict the layers that were not read for as long as their tenant's ``eviction_policy`` says."""
    for timeline in timelines:
        if timeline.conf.eviction_policy is not None:
            threshold_s, _ = timeline.conf.eviction_policy
            for layer in timeline.layer_map.layers:
                if layer.access_time < now_s - threshold_s:
                    _evict(layer, "idle")


def evict_oldest(timelines: Iterable[Timeline], wanted_bytes: int) -> int:
    """Evict the least recently read layers until the requested bytes are free, and return how many bytes were freed."""
    freed = 0
    if wanted_bytes:
        layers = [layer for timeline in timelines for layer in timeline.layer_map.layers if layer.resident]
        for layer in sorted(layers, key=lambda layer: layer.access_time):
            if freed >= wanted_bytes:
                break
            freed += layer.file_size * _evict(layer, "disk")
    return freed


def _evict(layer: Layer, reason: str) -> bool:
    evicted = layer.evict()
    if evicted:
        _EVICTED.labels(reason).inc()
    return evicted
