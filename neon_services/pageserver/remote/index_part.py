"""``index_part.json``: the one truth about a timeline, in remote storage under a name that carries the writer's generation.

Invariants: every layer that an uploaded index names has been uploaded before. A timeline exists exactly when it has an index.
Only the newest index is ever read, and only when nothing in it has changed since it was written (``checksum``; indexes from
before there was one have none): an older one would skip WAL that safekeepers have dropped.
"""

import asyncio
import json
import logging
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from crc32c import crc32c

from neon_services.ground.errors import CorruptionError, StaleGeneration
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.remote_storage import RemoteStorage, StoredObject
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.layer_map import LayerMap
from neon_services.pageserver.layers.layer_map import LayerMetadata as LayerMetadata
from neon_services.pageserver.layers.layer_tree import LayerTree, Node
from neon_services.pageserver.layers.names import LayerName, parse_layer_name
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import (
    INDEX_NAME,
    parse_index_generation,
    timeline_prefix,
    timelines_prefix,
)
from neon_services.pageserver.layers.shard import TenantShardId

log = logging.getLogger(__name__)

INDEX_VERSION = 15
#: Of a timeline with wide deltas, which the compaction of a release up to 0.3.0 would corrupt. Such a release refuses this
#: version, because the metadata have another key.
WIDE_INDEX_VERSION = 16
_METADATA = {INDEX_VERSION: "metadata_bytes", WIDE_INDEX_VERSION: "timeline_metadata"}
#: With more, one listing of all objects of a tenant is likely to be faster than one for each timeline.
FEW_TIMELINES = 32
_PARALLEL_REQUESTS = 8


@dataclass(slots=True)
class IndexPart:
    """The content of an index."""

    disk_consistent_lsn: Lsn
    prev_record_lsn: Lsn | None
    ancestor_timeline: TimelineId | None
    ancestor_lsn: Lsn
    latest_gc_cutoff_lsn: Lsn
    initdb_lsn: Lsn
    pg_version: int
    layers: Mapping[LayerName, LayerMetadata] = field(default_factory=dict)
    deleted_at: str | None = None
    archived_at: str | None = None
    extra: dict[str, Any] = field(default_factory=dict)  #: fields that are not ours to interpret: kept as they are
    leased_lsns: tuple[Lsn, ...] = ()  #: below the cutoff, and kept for computes that read at them
    wal_arrivals: tuple[tuple[Lsn, int], ...] = ()  #: up to where WAL was here at a time, in seconds since 1970
    has_wide_deltas: bool = False  #: see compaction/partitions.py

    def to_json(self) -> bytes:
        """The object's content."""
        version = WIDE_INDEX_VERSION if self.has_wide_deltas else INDEX_VERSION
        body: dict[str, Any] = {
            "version": version,
            **self.extra,
            "disk_consistent_lsn": format_lsn(self.disk_consistent_lsn),
            _METADATA[version]: {
                "disk_consistent_lsn": format_lsn(self.disk_consistent_lsn),
                "prev_record_lsn": None if self.prev_record_lsn is None else format_lsn(self.prev_record_lsn),
                "ancestor_timeline": None if self.ancestor_timeline is None else str(self.ancestor_timeline),
                "ancestor_lsn": format_lsn(self.ancestor_lsn),
                "latest_gc_cutoff_lsn": format_lsn(self.latest_gc_cutoff_lsn),
                "initdb_lsn": format_lsn(self.initdb_lsn),
                "pg_version": self.pg_version,
            },
        }
        body.setdefault("lineage", {})
        if self.leased_lsns:
            body["leased_lsns"] = [format_lsn(lsn) for lsn in self.leased_lsns]
        if self.wal_arrivals:
            body["wal_arrivals"] = [[format_lsn(lsn), time_s] for lsn, time_s in self.wal_arrivals]
        if self.deleted_at is not None:
            body["deleted_at"] = self.deleted_at
        if self.archived_at is not None:
            body["archived_at"] = self.archived_at
        tree = self.layers if isinstance(self.layers, LayerTree) else LayerTree[LayerMetadata]().changed(self.layers.items())
        head = _canonical({key: value for key, value in body.items() if key < "layer_metadata"})
        tail = _canonical({key: value for key, value in body.items() if key > "layer_metadata"})
        layers = b",".join([leaf.derived(_members) for leaf in tree.root.leaves()])
        parts, checksum = (head[1:-1], b',"layer_metadata":{', layers, b"},", tail[1:]), crc32c(b"{")
        for part in parts:
            checksum = crc32c(part, checksum)
        return b"".join((b'{"checksum":"%08x",' % checksum, *parts))

    @classmethod
    def parse(cls, content: bytes, where: str) -> "IndexPart":
        """Read an index. Raises CorruptionError naming the object and what is wrong with it."""
        try:
            body = json.loads(content)
            checksum = body.pop("checksum", None)
            if checksum is not None and checksum != f"{crc32c(_canonical(body)):08x}":
                raise ValueError("its checksum does not match its content")
            has_wide_deltas = _METADATA[WIDE_INDEX_VERSION] in body
            metadata = next((body[key] for key in (*_METADATA.values(), "metadata") if key in body), None)
            if not isinstance(metadata, dict):
                raise CorruptionError(f"{where}: metadata of index version {body.get('version')} is not supported")
            layers = {}
            for text, entry in body["layer_metadata"].items():
                name, _ = parse_layer_name(text)
                layers[name] = LayerMetadata(int(entry["file_size"]), int(entry.get("generation", -1)), entry.get("shard"))
            prev, ancestor = metadata.get("prev_record_lsn"), metadata.get("ancestor_timeline")
            known = {"version", "layer_metadata", "disk_consistent_lsn", *_METADATA.values(), "metadata"}
            known |= {"deleted_at", "archived_at", "leased_lsns", "wal_arrivals"}
            index = cls(
                disk_consistent_lsn=parse_lsn(metadata["disk_consistent_lsn"]),
                prev_record_lsn=None if prev is None else parse_lsn(prev),
                ancestor_timeline=None if ancestor is None else TimelineId.parse(ancestor),
                ancestor_lsn=parse_lsn(metadata["ancestor_lsn"]),
                latest_gc_cutoff_lsn=parse_lsn(metadata["latest_gc_cutoff_lsn"]),
                initdb_lsn=parse_lsn(metadata["initdb_lsn"]),
                pg_version=int(metadata["pg_version"]),
                layers=layers,
                deleted_at=body.get("deleted_at"),
                archived_at=body.get("archived_at"),
                extra={key: value for key, value in body.items() if key not in known},
                leased_lsns=tuple(parse_lsn(lsn) for lsn in body.get("leased_lsns", ())),
                wal_arrivals=tuple((parse_lsn(lsn), int(time_s)) for lsn, time_s in body.get("wal_arrivals", ())),
                has_wide_deltas=has_wide_deltas,
            )
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise CorruptionError(
                f"{where} is not a valid index ({type(error).__name__}: {error}): restore this object from an earlier version "
                "or a backup of the bucket, then restart the pageserver or attach the tenant again"
            ) from error
        if index.ancestor_timeline is None and not index.layers and "import_pgdata" not in index.extra:
            raise CorruptionError(f"{where} is not a valid index: a timeline without ancestor has no layers")
        return index


def _canonical(body: dict[str, Any]) -> bytes:
    """What the checksum (CRC-32C) is of: the same for the same content, however it was laid out."""
    return json.dumps(body, sort_keys=True, separators=(",", ":")).encode()


def _members(leaf: Node[LayerMetadata]) -> bytes:
    """Its part of ``layer_metadata``."""
    members = {
        text: {"file_size": layer.file_size, "generation": layer.generation} | ({"shard": layer.shard} if layer.shard else {})
        for text, (_, layer) in zip(leaf.texts, leaf.items, strict=True)
    }
    return _canonical(members)[1:-1]


def layer_metadata(layers: Iterable[Layer]) -> dict[LayerName, LayerMetadata]:
    """What an index says about these layers."""
    return {layer.name: LayerMetadata.of(layer) for layer in layers}


def listed_layers(index: IndexPart, layer_map: LayerMap) -> list[Layer]:
    """The layers that an index names, with their files in the directory of this map if they are there."""
    reader, layers = layer_map.owner, []
    for name, metadata in index.layers.items():
        last_lsn = name.lsn_start if name.is_image else name.lsn_end - 1
        if last_lsn > index.disk_consistent_lsn:
            log.warning("timeline %s: layer %s lies beyond the index's disk_consistent_lsn; dropped", reader, name)
            continue
        path = layer_map.directory / name.local(metadata.generation)
        resident = layer_map.environment.disk.size_of(path) == metadata.file_size
        owner = metadata.writer(reader)
        layers.append(Layer(layer_map.environment, layer_map.directory, owner, name, metadata.file_size, resident=resident))
    return layers


def naive_now() -> str:
    """The current UTC time as the index writes it."""
    now = time.time()
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(now)) + f".{int(now % 1 * 1e6):06d}"


async def written_generations(remote: RemoteStorage, shard: TenantShardId, timeline: TimelineId) -> list[tuple[int, str]]:
    """The generations that have written an index of the timeline, with its key, in order. Raises RemoteStorageError."""
    prefix = timeline_prefix(shard, timeline)
    keys = await remote.list_keys(prefix + INDEX_NAME)
    generations = [(parse_index_generation(key.removeprefix(prefix)), key) for key in keys]
    return sorted((generation, key) for generation, key in generations if generation is not None)


async def newest_generation(remote: RemoteStorage, owner: LayerOwner) -> int:
    """The newest generation that has written an index of the timeline; -1 without any. Raises RemoteStorageError."""
    written = await written_generations(remote, owner.shard, owner.timeline_id)
    return written[-1][0] if written else -1


async def list_timelines(remote: RemoteStorage, shard: TenantShardId) -> set[TimelineId]:
    """Those that have any object. Raises RemoteStorageError."""
    return {TimelineId.parse(name) for name in await remote.list_directories(timelines_prefix(shard)) if len(name) == 32}


async def list_tenant(remote: RemoteStorage, shard: TenantShardId) -> dict[str, dict[str, StoredObject]]:
    """All objects, by timeline and name. Raises RemoteStorageError."""
    found: dict[str, dict[str, StoredObject]] = defaultdict(dict)
    prefix = timelines_prefix(shard)
    for stored in await remote.list_objects(prefix):
        timeline, _, name = stored.key.removeprefix(prefix).partition("/")
        found[timeline][name] = stored
    return found


async def newest_indexes(
    remote: RemoteStorage, shard: TenantShardId, known: Collection[TimelineId] = ()
) -> dict[TimelineId, tuple[int, str]]:
    """The generation and the key of each timeline's newest index, but for the known ones. Raises RemoteStorageError."""
    slots = asyncio.Semaphore(_PARALLEL_REQUESTS)
    timelines = (await list_timelines(remote, shard)).difference(known)
    listing = await list_tenant(remote, shard) if len(timelines) > FEW_TIMELINES else None

    async def newest(timeline: TimelineId) -> list[tuple[int, str]]:
        if listing is None:
            async with slots:
                found = await written_generations(remote, shard, timeline)
        else:
            generations = ((parse_index_generation(name), one.key) for name, one in listing[str(timeline)].items())
            found = sorted((generation, key) for generation, key in generations if generation is not None)
        if not found:
            log.warning("%s has no index: its creation was never finished", timeline_prefix(shard, timeline))
        return found[-1:]

    found = await asyncio.gather(*map(newest, timelines))
    return {timeline: index for timeline, indexes in zip(timelines, found, strict=True) for index in indexes}


async def find_indexes(
    remote: RemoteStorage, shard: TenantShardId, generation: int, known: Collection[TimelineId] = ()
) -> dict[TimelineId, str]:
    """The key of each timeline's newest index, but for the known ones.

    Raises StaleGeneration when an attachment newer than ``generation`` has written one: what ours could read is out of date.
    Raises RemoteStorageError.
    """
    indexes = await newest_indexes(remote, shard, known)
    last, key = max(indexes.values(), default=(generation, ""))
    if last > generation:
        raise StaleGeneration(
            f"tenant {shard} cannot be attached with generation {generation}: {key} is newer; use generation {last + 1}"
        )
    return {timeline: key for timeline, (_, key) in indexes.items()}
