"""Attaches, reconfigures, detaches, starts and stops the tenant shards of this node.

Invariant: at most one change of a tenant shard is under way at a time; a second one gets 409. ``config-v1`` is on disk before
the tenant acts on it, so a restart never works with an older generation than one it has already used.
"""

import asyncio
import contextlib
import dataclasses
import logging
import os
import shutil
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from neon_services.ground.disk import Disk
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import CorruptionError, StaleGeneration
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.remote_storage import RemoteStorageError
from neon_services.pageserver.layers.remote_layout import tenant_prefix
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.location_config import CONFIG_NAME, LocationConf
from neon_services.pageserver.remote.index_part import find_indexes, newest_indexes
from neon_services.pageserver.remote.restore import Restore
from neon_services.pageserver.tenants.secondary import Downloads, Heatmap, Secondary
from neon_services.pageserver.tenants.tenant import Tenant
from neon_services.pageserver.tenants.timelines import NodeResources
from neon_services.pageserver.tenants.upcalls import Assignment, ControlPlane
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

_ROOM_MIN_BYTES = 1 << 20
ACTIVE_TIMEOUT_S = 5.0


class TenantManager:
    """The tenants of the process."""

    def __init__(self, node: NodeResources, tenants_dir: Path) -> None:
        self._node = node
        self._directory = tenants_dir
        self._disk = node.environment.disk
        self._busy: set[TenantShardId] = set()
        self.tenants: dict[TenantShardId, Tenant] = {}
        self.secondaries: dict[TenantShardId, LocationConf] = {}
        self.downloads = Downloads(node.remote, self._disk)
        self.copies: dict[TenantShardId, Secondary] = {}  #: the layer copies of each secondary location
        self.starting = False  #: True from outside until ``start``: nobody knows yet which tenants are here
        self.stopping = False

    @property
    def directory(self) -> Path:
        """Return the directory that holds the tenants' files."""
        return self._directory

    # -- start and stop

    def start(self, assignments: dict[TenantShardId, Assignment] | None = None) -> None:
        """Attach what ``config-v1`` files on disk say: as the control plane assigned, or (None) with the generation on disk.

        A tenant that is assigned but has no directory here is not attached: the control plane sends its location afterwards.
        Raises OSError before any tenant is started: it can be tried again.
        """
        found: dict[TenantShardId, LocationConf] = {}
        self._disk.mkdir(self._directory)
        for path in [self._directory / name for name in self._disk.names(self._directory)]:
            if path.name.endswith(".___temp"):
                self._disk.remove_tree(path, ignore_errors=True)
                continue
            try:
                shard = TenantShardId.parse(path.name)
                conf = LocationConf.load(path, self._disk)
            except (ValueError, CorruptionError) as error:
                log.error("ignoring %s: %s", path, error)
            except FileNotFoundError:
                log.warning("removing %s, which has no %s: its attachment was never finished", path, CONFIG_NAME)
                self._disk.remove_tree(path, ignore_errors=True)
            else:
                found[shard] = conf if assignments is None else self._as_assigned(shard, conf, assignments.get(shard))
        self.starting = False
        for shard, conf in found.items():
            self._spawn(shard, conf, is_saved=assignments is None)

    def _as_assigned(self, shard: TenantShardId, conf: LocationConf, assignment: Assignment | None) -> LocationConf:
        directory = self._directory / str(shard)
        if assignment is None:
            # The files may be the only copy, if the control log or the bucket has lost something.
            log.info("tenant %s is not assigned to this node: keeping its files until it is detached", shard)
            assignment = Assignment("Secondary", None)
        if assignment.generation is not None and assignment.generation < (conf.generation or 0):
            log.error(
                "tenant %s: generation %d is below the one on disk; keeping it as secondary", shard, assignment.generation
            )
            assignment = Assignment("Secondary", None)
        assigned = dataclasses.replace(conf, mode=assignment.mode, generation=assignment.generation)
        if assigned != conf and not assigned.attached:  # an attached tenant saves it when its turn to load comes
            assigned.save(directory, sync=self._node.environment.sync, disk=self._disk)
        return assigned

    async def shutdown(self) -> None:
        """Stop all tenants, in-memory data flushed."""
        self.stopping = True
        await asyncio.gather(*(secondary.stop() for secondary in self.copies.values()))
        await asyncio.gather(*(tenant.shutdown(flush=True) for tenant in self.tenants.values()))

    def _spawn(self, shard: TenantShardId, conf: LocationConf, *, is_saved: bool = True) -> None:
        if conf.attached:
            tenant = Tenant(self._node, shard, conf, self._directory / str(shard))
            self.tenants[shard], tenant.conf_is_saved = tenant, is_saved
            tenant.start()
        else:
            self.secondaries[shard] = conf
            self.copies[shard] = Secondary(shard, self._directory / str(shard), self.downloads)

    async def _end_secondary(self, shard: TenantShardId) -> None:
        self.secondaries.pop(shard, None)
        if (secondary := self.copies.pop(shard, None)) is not None:
            await secondary.stop()

    def disk_is_full(self) -> bool:
        return self._directory.exists() and shutil.disk_usage(self._directory).free < _ROOM_MIN_BYTES

    def why_unavailable(self) -> str | None:
        """Return why this node cannot serve tenants now although it answers, or None if it can."""
        if self.disk_is_full():
            return f"the disk of {self._directory} is full"
        return "the pageserver is starting" if self.starting else None

    # -- lookup

    def tenant_here(self, shard: TenantShardId) -> Tenant:
        """An attached tenant in any state. Raises ApiError 404 only when it really is not here, 503 while it changes."""
        tenant = self.tenants.get(shard)
        if tenant is None:
            if self.starting or self.stopping or shard in self._busy:
                raise ApiError(503, f"tenant {shard} is being changed, or the pageserver is starting or stopping: try again")
            raise ApiError(404, f"tenant {shard} was not found on this pageserver", ErrorCode.TENANT_NOT_ATTACHED)
        return tenant

    async def active_tenant(self, shard: TenantShardId, timeout_s: float = ACTIVE_TIMEOUT_S) -> Tenant:
        """An attached tenant, once it is Active. Raises ApiError 404, 500 (broken), 503 (not active in time)."""
        tenant = self.tenant_here(shard)
        self._node.loads.hurry(tenant)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await tenant.ready.wait()
        if tenant.state == "Broken":
            raise ApiError(500, f"tenant {shard} is broken: {tenant.broken_reason}")
        if tenant.state != "Active":
            tenant.has_refused_request = True
            cause = f" ({tenant.bucket_error})" if tenant.state == "Attaching" and tenant.bucket_error else ""
            raise ApiError(503, f"tenant {shard} is not active, it is {tenant.state}{cause}: try again")
        return tenant

    async def timeline_for_reads(self, shard: TenantShardId, timeline_id: TimelineId) -> Timeline:
        """A timeline as soon as it is loaded, which may be before its tenant is Active. Raises as ``active_tenant``."""
        tenant = self.tenant_here(shard)
        if tenant.state == "Attaching" and timeline_id not in tenant.timelines:
            self._node.loads.hurry(tenant)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(tenant.wanted.wait(timeline_id), ACTIVE_TIMEOUT_S)
        if tenant.state != "Attaching" or timeline_id not in tenant.timelines:
            tenant = await self.active_tenant(shard, 0)
        return tenant.get_timeline(timeline_id)

    def shards_of(self, tenant_id: TenantId) -> list[Tenant]:
        """The attached shards of a tenant."""
        return [tenant for shard, tenant in sorted(self.tenants.items()) if shard.tenant_id == tenant_id]

    def timelines(self) -> list[Timeline]:
        """Return all timelines of all tenants."""
        return [timeline for tenant in self.tenants.values() for timeline in tenant.timelines.values()]

    def lost_objects(self) -> int:
        """Objects that are missing or corrupt, and have no good copy here."""
        return sum(len(timeline.uploads.lost) for timeline in self.timelines())

    async def confirm_generations(self, control_plane: ControlPlane, timelines: Iterable[Timeline] | None = None) -> None:
        """Let ``remote_consistent_lsn_visible`` follow where our generation is still the newest. Raises UpcallError."""
        claims = {t: t.uploads.remote_consistent_lsn for t in (self.timelines() if timelines is None else timelines)}
        claims = {t: lsn for t, lsn in claims.items() if lsn > t.uploads.remote_consistent_lsn_visible}
        if not claims:
            return
        valid = await control_plane.validate({t.tenant_shard_id: t.owner.generation for t in claims})
        for timeline, lsn in claims.items():
            if timeline.tenant_shard_id in valid:
                timeline.uploads.validated(lsn)

    @contextlib.contextmanager
    def _changing(self, shard: TenantShardId) -> Iterator[None]:
        if self.starting or self.stopping:
            raise ApiError(503, f"the pageserver is {'starting' if self.starting else 'shutting down'}: try again")
        if shard in self._busy:
            raise ApiError(409, f"tenant {shard} is already being changed: try again")
        self._busy.add(shard)
        try:
            yield
        finally:
            self._busy.discard(shard)

    # -- changes

    async def set_location(self, shard: TenantShardId, conf: LocationConf | None, *, flush_ms: int | None = None) -> None:
        """Carry out PUT location_config; None detaches. Idempotent.

        Raises ApiError 400 for a generation that went down, and for a new location that is one of several shards.
        """
        with self._changing(shard):
            if conf is None:
                await self._detach(shard)
                return
            is_existing_shard = shard.count > 1 and shard in self.tenants
            if max(shard.count, conf.shard_count) > 1 and not is_existing_shard:
                raise ApiError(
                    400,
                    f"tenant {shard}: sharding is not supported, because each shard would store all data: use the tenant id "
                    "without a shard suffix, and a shard_count of 0 or 1",
                )
            conf = dataclasses.replace(conf, shard_number=shard.number, shard_count=shard.count)
            tenant = self.tenants.get(shard)
            if tenant is not None and conf.attached:
                assert conf.generation is not None
                if conf.generation < tenant.generation:
                    raise ApiError(
                        400, f"tenant {shard} is attached with generation {tenant.generation}; {conf.generation} is older"
                    )
                if conf.generation == tenant.generation and tenant.state != "Broken":
                    tenant.conf_is_saved = True  # its load must not write the same file meanwhile
                    await self._save(shard, conf)
                    if flush_ms is not None and conf.mode == "AttachedStale":
                        await self._flush_all(tenant, flush_ms)
                    tenant.reconfigure(conf)
                    return
            if conf.attached:
                await self._refuse_stale_generation(shard, conf)
            if tenant is not None:
                await tenant.shutdown(flush=flush_ms is not None, upload_timeout_s=(flush_ms or 0) / 1000)
                del self.tenants[shard]
            await self._save(shard, conf)
            await self._end_secondary(shard)
            self._spawn(shard, conf)

    async def follow_heatmap(self, shard: TenantShardId, heatmap: Heatmap) -> None:
        """Be a secondary location with these layers. Raises ApiError 409 where it is attached: the request may be late."""
        if shard in self.tenants:
            raise ApiError(409, f"tenant {shard} is attached here")
        if shard not in self.copies:
            await self.set_location(shard, LocationConf("Secondary", None, warm=True))
        self.copies[shard].follow(heatmap)

    async def restore_objects(self, shard: TenantShardId, generation: int, existing: Collection[TimelineId]) -> dict[str, int]:
        """Upload the timelines' objects that the bucket lacks from this node's files, and return the numbers of indexes and
        layers.

        ``generation`` is the tenant's newest. Raises ApiError 409, 503, RemoteStorageError.
        """
        with self._changing(shard):
            restore = Restore(self._node.remote, self._node.environment, shard, self._directory / str(shard))
            indexes = await restore.indexes(generation, existing)
            return {"indexes": indexes, "layers": await restore.layers(generation, existing)}

    async def _refuse_stale_generation(self, shard: TenantShardId, conf: LocationConf) -> None:
        """Raise ApiError 400 for a generation older than the bucket's, while nothing has changed yet."""
        assert conf.generation is not None
        try:
            await find_indexes(self._node.remote, shard, conf.generation)
        except StaleGeneration as error:
            raise ApiError(400, str(error)) from None
        except RemoteStorageError as error:
            log.warning("tenant %s: its generation is checked when remote storage answers: %s", shard, error)

    async def _flush_all(self, tenant: Tenant, flush_ms: int) -> None:
        try:
            async with asyncio.timeout(flush_ms / 1000):
                for timeline in list(tenant.timelines.values()):
                    await timeline.uploads.wait_lsn(await timeline.freeze_and_flush())
        except TimeoutError:
            log.warning("tenant %s: not everything was uploaded within %d ms", tenant.shard, flush_ms)

    async def set_overrides(self, shard: TenantShardId, overrides: dict[str, Any]) -> None:
        """Replace a tenant's own settings."""
        with self._changing(shard):
            tenant = self.tenant_here(shard)
            conf = tenant.conf.with_overrides(overrides)
            await self._save(shard, conf)
            tenant.reconfigure(conf)

    async def delete_tenant(self, tenant_id: TenantShardId) -> None:
        """Remove a tenant shard here and all its objects. Raises ApiError 404, RemoteStorageError."""
        with self._changing(tenant_id):
            tenant = self.tenants.get(tenant_id)
            if tenant is None:
                raise ApiError(404, f"tenant {tenant_id} was not found on this pageserver", ErrorCode.TENANT_NOT_ATTACHED)
            await tenant.shutdown(flush=False)
            writes = self._node.environment.writes
            await writes.ended(tenant_prefix(tenant_id))  # or an object would come back
            # the local directory goes last: as long as it is there the same request can be made again
            keys = await self._node.remote.list_keys(tenant_prefix(tenant_id))
            await writes.carry_out(tenant_prefix(tenant_id), self._node.remote.delete(keys))
            await self._detach(tenant_id)

    async def remote_generation(self, shard: TenantShardId) -> int | None:
        """The highest generation that has written an index of the tenant; None without any. Raises RemoteStorageError."""
        indexes = await newest_indexes(self._node.remote, shard)
        return max((max(generation, 0) for generation, _ in indexes.values()), default=None)

    async def _detach(self, shard: TenantShardId) -> None:
        tenant = self.tenants.get(shard)
        if tenant is not None:
            await tenant.shutdown(flush=False)
            self.tenants.pop(shard, None)
        await self._end_secondary(shard)
        await _remove_directory_durably(self._disk, self._directory / str(shard))

    async def _save(self, shard: TenantShardId, conf: LocationConf) -> None:
        directory, sync, disk = self._directory / str(shard), self._node.environment.sync, self._disk

        def save() -> None:
            if not disk.exists(directory):
                disk.mkdir(directory)
                if sync:
                    disk.sync_directory(directory.parent)
            conf.save(directory, sync=sync, disk=disk)

        await asyncio.to_thread(save)


async def _remove_directory_durably(disk: Disk, path: Path) -> None:
    """Take a tenant's directory away in one step and then delete it."""
    if not disk.exists(path):
        return
    doomed = path.with_name(f"{path.name}.{os.urandom(4).hex()}.___temp")
    disk.rename(path, doomed)
    disk.sync_directory(path.parent)
    await asyncio.to_thread(disk.remove_tree, doomed, ignore_errors=True)
