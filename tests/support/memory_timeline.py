"""Timelines for tests of what is built on them."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.pageserver.layers.layer import LayerEnvironment
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.location_config import TenantConf
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.remote.index_part import IndexPart
from neon_services.pageserver.tenants.bootstrap import _read_stopped_cluster, import_state
from neon_services.pageserver.timeline.timeline import Timeline, TimelineResources


def in_memory_timeline(
    pg_version: int,
    initdb_lsn: Lsn,
    *,
    reconstructor: Reconstructor | None = None,
    ancestor: Timeline | None = None,
    ancestor_lsn: Lsn = INVALID_LSN,
) -> Timeline:
    """A timeline that never freezes a layer, without files or remote storage; for tests of what is built on timelines."""
    threads = ThreadPoolExecutor(1)
    never = TenantConf({"checkpoint_distance": 1 << 62, "checkpoint_timeout": "52 weeks"})
    resources = TimelineResources(
        LayerEnvironment(LruCache(1 << 20), threads, threads, threads),
        reconstructor or Reconstructor(),
        Path("/dev/null"),
        never,
    )
    owner = LayerOwner(TenantShardId(TenantId.generate()), TimelineId.generate(), 1)
    index = IndexPart(
        disk_consistent_lsn=ancestor_lsn,
        prev_record_lsn=None,
        ancestor_timeline=None if ancestor is None else ancestor.timeline_id,
        ancestor_lsn=ancestor_lsn,
        latest_gc_cutoff_lsn=initdb_lsn,
        initdb_lsn=initdb_lsn,
        pg_version=pg_version,
    )
    return Timeline(owner, index, resources, ancestor)


async def import_stopped_cluster(data: Path, pg_version: int, make: Callable[[Lsn], Timeline]) -> Timeline:
    """Import a cleanly stopped data directory whose last record is its checkpoint."""
    control, record = await asyncio.to_thread(_read_stopped_cluster, data)
    timeline = make(control.checkpoint_lsn)
    await import_state(timeline, data, control, record, first_lsn=control.checkpoint_lsn)
    return timeline
