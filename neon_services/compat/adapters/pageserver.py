"""What the pageserver's storage engine offered in release 0.1.0, before ``LayerOwner``; and its settings in 0.2.0."""

import os
import shutil
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from aiohttp import web

from neon_services.compat.adapters.arguments import Current, by_keywords
from neon_services.ground.auth import NO_TOKEN, TokenSource
from neon_services.ground.disk import REAL_DISK
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import INVALID_LSN, Lsn
from neon_services.ground.storage.interface import RemoteStorage
from neon_services.pageserver.api.history_api import HistoryApi
from neon_services.pageserver.compaction.image_creation import create_image_layers
from neon_services.pageserver.layers import remote_layout
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.lru_cache import LruCache
from neon_services.pageserver.layers.merge import Merge, all_long_histories, worth_an_image
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_writes import RemoteWrites
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.layers.values import U64Array
from neon_services.pageserver.location_config import TenantConf
from neon_services.pageserver.read.ancestry import keys_in_range
from neon_services.pageserver.remote.index_part import IndexPart, listed_layers, written_generations
from neon_services.pageserver.remote.takeover import CLAIM, DELETED
from neon_services.pageserver.settings import DiskLimits
from neon_services.pageserver.tenants.manager import _remove_directory_durably
from neon_services.protocols import pagestream

_Arguments = dict[str, Any]
_COPY_DATA_HEADER_BYTES = 5


def _add_owner(arguments: _Arguments) -> None:
    arguments["owner"] = LayerOwner(*map(arguments.pop, ("shard", "timeline_id", "generation")))


layer_writer = by_keywords("directory name generation shard timeline_id", "sync", _add_owner)
layer = by_keywords("environment directory shard timeline_id name generation file_size resident", convert=_add_owner)
index_part = by_keywords(
    "disk_consistent_lsn prev_record_lsn ancestor_timeline ancestor_lsn latest_gc_cutoff_lsn initdb_lsn pg_version",
    "layers deleted_at extra",
)
environment_0_1 = by_keywords(
    "cache threads writers",
    "remote sync downloads downloaded_bytes damaged",
    lambda fields: fields.update(rewriters=fields["writers"]),
)
environment_0_3 = by_keywords(
    "cache threads writers rewriters",
    "remote sync disk descriptors memory writes downloads downloaded_bytes damaged remote_reads request_bytes short_of_disk"
    " thread_resources precedence retired",
)
control_plane = by_keywords("url=urls", "token", lambda given: given.update(token=TokenSource(value=given.get("token"))))


def _add_newer_settings(fields: _Arguments) -> None:
    """As release 0.1.0 behaved: no tokens asked for, no limit on memory, no eviction, no scrubbing."""
    fields |= {"config_dir": fields["workdir"], "safekeeper_token": NO_TOKEN, "pg_keys": None, "http_keys": None}
    fields |= {"layer_memory_bytes": sys.maxsize, "disk_limits": DiskLimits(enabled=False)}
    fields |= {"scrub_period_s": 0.0, "scrub_bytes_per_second": 1}
    fields["control_plane_api_token"] = TokenSource(value=fields["control_plane_api_token"])


settings_0_1 = by_keywords(
    "workdir node_id listen_pg listen_http broker_endpoint ssl_ca_file safekeeper_tls pg_distrib_dir remote_storage"
    " control_plane_api control_plane_api_token control_plane_emergency_mode availability_zone wait_lsn_timeout_s"
    " wal_redo_timeout_s superuser= locale= page_cache_bytes no_sync log_format tenant_config",
    "ignored",
    _add_newer_settings,
)
settings_0_2 = by_keywords(
    "workdir node_id listen_pg listen_http broker_endpoint ssl_ca_file safekeeper_tls safekeeper_token pg_keys http_keys"
    " pg_distrib_dir remote_storage control_plane_api control_plane_api_token control_plane_emergency_mode availability_zone"
    " wait_lsn_timeout_s wal_redo_timeout_s page_cache_bytes layer_memory_bytes disk_limits scrub_period_s"
    " scrub_bytes_per_second no_sync log_format tenant_config",
    "ignored",
    lambda fields: fields.update(config_dir=fields["workdir"]),
)


def write_level0(
    current: Current,
    layer: object,
    directory: Path,
    generation: int,
    shard: TenantShardId,
    timeline_id: TimelineId,
    *,
    sync: bool = True,
) -> Any:
    return current(layer, directory, LayerOwner(shard, timeline_id, generation), sync)


def _join_slices(arguments: _Arguments) -> None:
    arguments["data"] = b"".join(arguments["data"])


add_rows = by_keywords("key_hi key_lo lsn kind value slices=data lengths", convert=_join_slices)


def pack_header(current: Current, name: LayerName, shard: TenantShardId, timeline_id: TimelineId) -> Any:
    return current(name, LayerOwner(shard, timeline_id, 0))  # a header has no generation


def index_key(current: Current, shard: TenantShardId, timeline: TimelineId, generation: int) -> Any:
    return current(LayerOwner(shard, timeline, generation))


def layer_key(current: Current, shard: TenantShardId, timeline: TimelineId, name: LayerName, generation: int) -> Any:
    return current(LayerOwner(shard, timeline, generation), name)


def initdb_archive_key(tenant_id: TenantId, timeline_id: TimelineId) -> str:
    return remote_layout.initdb_key(tenant_id, timeline_id)


def in_memory_layer(current: Current, self: Any, start_lsn: Lsn, opened_at: float = 0.0) -> None:
    current(self, start_lsn)
    self.opened_at = opened_at


def layer_map(current: Current, self: Any, layers: Iterable[Layer] = ()) -> None:
    current(self, None, None, None)  # only ``written`` needs them, which the release did not have
    self.replace(add=layers)


def layer_file(
    current: Current, self: object, descriptor: int, path: Path, name: LayerName, directory: object, rows: int, cache: LruCache
) -> None:
    current(self, path, name, directory, rows, cache, LruCache(1), REAL_DISK)
    os.close(descriptor)  # it was the object's to close, and today's class opens the path itself


open_layer_file = by_keywords("path name timeline_id cache", convert=lambda given: given.update(descriptors=LruCache(1)))


async def find_index(
    remote: RemoteStorage, shard: TenantShardId, timeline: TimelineId, generation: int
) -> tuple[IndexPart, int] | None:
    """The newest index written by a generation up to this one, with that generation."""
    for written, key in reversed(await written_generations(remote, shard, timeline)):
        if written <= generation and (content := await remote.get(key)) != CLAIM:
            return None if content.startswith(DELETED) else (IndexPart.parse(content, key), written)
    return None


async def remove_directory_durably(path: Path) -> None:
    await _remove_directory_durably(REAL_DISK, path)


def upload_queue(
    current: Current,
    self: object,
    remote: RemoteStorage,
    index_object_key: str,
    on_index_uploaded: Callable[[IndexPart], None],
    *,
    name: str,
    may_delete: bool = True,
) -> None:
    """The key must be one that ``index_key`` makes, because the queue looks for newer generations beside it."""
    try:
        _, shard, _, timeline_id, object_name = index_object_key.split("/")
        owner = LayerOwner(TenantShardId.parse(shard), TimelineId.parse(timeline_id), int(object_name.partition("-")[2], 16))
    except ValueError as error:
        raise ValueError(f"{name}: {index_object_key!r} is not the key of an index: use index_key()") from error

    async def accept(_: Path) -> None:
        """The release uploaded any file without checking it."""

    current(self, remote, owner, lambda index, _: on_index_uploaded(index), RemoteWrites(), check=accept, may_delete=may_delete)


def delete_objects(current: Current, self: object, keys: list[str]) -> None:
    for key in keys:
        current(self, key, Path("/proc/self/none"))  # a path that cannot exist: local files were the caller's to delete


async def answer(current: Current, self: Any, requests: Sequence[pagestream.Request]) -> list[bytes]:
    answers = []
    for request in requests:
        if request.tag == pagestream.GET_PAGE:
            message = await self.get_pages([pagestream.encode_request(request, self._version)])
            answers.append(bytes(message[_COPY_DATA_HEADER_BYTES:]))
        else:
            answers.append(await current(self, request))
    return answers


def timeline_resources(
    current: Current,
    self: Any,
    environment: object,
    reconstructor: object,
    directory: Path | None,
    generation: int = 1,
    conf: TenantConf | None = None,
    needs_validation: bool = False,
) -> None:
    current(self, environment, reconstructor, directory, conf or TenantConf(), needs_validation)
    self.generation = generation


def timeline(
    current: Current,
    self: Any,
    *,
    tenant_shard_id: TenantShardId,
    timeline_id: TimelineId,
    pg_version: int,
    initdb_lsn: Lsn,
    disk_consistent_lsn: Lsn,
    resources: Any,
    prev_record_lsn: Lsn = INVALID_LSN,
    ancestor: Any = None,
    ancestor_lsn: Lsn = INVALID_LSN,
    latest_gc_cutoff_lsn: Lsn | None = None,
) -> None:
    owner = LayerOwner(tenant_shard_id, timeline_id, getattr(resources, "generation", 1))
    cutoff_lsn = initdb_lsn if latest_gc_cutoff_lsn is None else latest_gc_cutoff_lsn
    ancestor_id = None if ancestor is None else ancestor.timeline_id
    index = IndexPart(
        disk_consistent_lsn, prev_record_lsn or None, ancestor_id, ancestor_lsn, cutoff_lsn, initdb_lsn, pg_version
    )
    self.resources = resources
    if resources.directory is None:  # it meant: never flush
        never = TenantConf({"checkpoint_distance": 1 << 62, "checkpoint_timeout": "52 weeks"})
        resources = replace(resources, directory=Path(os.devnull), conf=never)
    current(self, owner, index, resources, ancestor)


class Timeline:
    def attach_uploads(self: Any, *, uploading: bool, may_delete: bool) -> None:
        self.uploads.set_mode(may_upload=uploading, may_delete=may_delete)

    async def upload_index_now(self: Any) -> None:
        self.uploads.upload(())
        await self.uploads.wait()

    async def create_image_layers(self: Any) -> list[Layer]:
        return await create_image_layers(self)

    def historic_view(self: Any) -> Any:
        return self.layer_map.view

    async def keys_in_range(self: Any, start: tuple[int, int], end: tuple[int, int], lsn: Lsn) -> tuple[U64Array, U64Array]:
        return await keys_in_range(self, start, end, lsn)

    def ingested_by(self: Any, on_wait: Callable[[], None], ingest_latest: Callable[[float], Awaitable[None]]) -> None:
        self.wal_source = SimpleNamespace(lsn_is_awaited=on_wait, ingest_latest=ingest_latest)

    def load_index(self: Any, index: IndexPart) -> None:
        """Take over the layers that an index names."""
        self._index, self.has_wide_deltas = index, index.has_wide_deltas
        self.layer_map.replace(remove=list(self.layer_map.view.layers.values()))
        self.layer_map.replace(add=listed_layers(index, self.layer_map))
        self.publish_layers()
        self.uploads.index_is_uploaded(index, newest=True)

    def remove_local_files(self: Any) -> None:
        """Only after ``shutdown``."""
        if self.layer_map.directory.is_dir():
            shutil.rmtree(self.layer_map.directory)


class Relations:
    @classmethod
    def of(cls, timeline: Any) -> Any:
        return timeline.relations


class InMemoryLayer:
    def slice_at(self: Any, position: int, length: int) -> memoryview:
        """The bytes at a position that ``sorted_rows`` named."""
        segment, at = divmod(position, 1 << 32)
        return memoryview(self.segments[segment][at : at + length])


class Rows:
    def __iter__(self: Any) -> Iterator[Any]:
        """``InMemoryLayer.sorted_rows`` returned a tuple of the columns."""
        return iter((self.key_hi, self.key_lo, self.lsn, self.kind, self.position, self.length))


class ManagementApi:
    async def checkpoint(self: Any, request: web.Request) -> web.Response:
        return await HistoryApi(self._tenant, self._timeline).checkpoint(request)


def find_long_histories(merge: Merge) -> Any:
    """The last rows of the keys that should get an image in the new layers."""
    return worth_an_image(all_long_histories(merge))
