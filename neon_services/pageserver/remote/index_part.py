"""``index_part.json``: the one truth about a timeline, in remote storage under a name that carries the writer's generation.

Invariants: every object that an uploaded index names was uploaded before. A timeline exists exactly when it has an index.
Only the newest index is ever read, and only when nothing in it has changed since it was written (``checksum``; indexes from
before there was one have none): an older one would skip WAL that safekeepers have dropped.
"""

import asyncio
import contextlib
import json
import logging
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from crc32c import crc32c

from neon_services.ground.errors import CorruptionError, StaleGeneration, invariant
from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage, StoredObject
from neon_services.pageserver.layers.layer import Layer
from neon_services.pageserver.layers.layer_map import LayerMap, LayerMetadata
from neon_services.pageserver.layers.layer_tree import LayerTree, Node
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.remote_layout import (
    INDEX_NAME,
    parse_index_generation,
    timeline_prefix,
    timelines_prefix,
)
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.remote.layer_lists import apply_entries, apply_list, entry, parse_list_generation

log = logging.getLogger(__name__)

INDEX_VERSION = 15
#: The version for a timeline with wide deltas, which the compaction of a release up to 0.3.0 would corrupt. Such a release
#: refuses this version, because the metadata have another key.
WIDE_INDEX_VERSION = 16
#: The same with most layers in lists (layer_lists.py). Code that knows none refuses it, because ``layer_metadata`` is missing.
LISTS_INDEX_VERSION = 17
_METADATA = {INDEX_VERSION: "metadata_bytes", WIDE_INDEX_VERSION: "timeline_metadata", LISTS_INDEX_VERSION: "timeline_metadata"}
DELETED = b'{"deleted": '  #: how the mark begins that takes the place of a deleted timeline's index
_LARGE_INDEX_BYTES = 32 << 10  # is parsed in a thread
#: With more timelines, one listing of all objects of a tenant is likely to be faster than one for each timeline.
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
    #: Pairs of an LSN and the time by which the WAL up to it had arrived, in seconds since 1970.
    wal_arrivals: tuple[tuple[Lsn, int], ...] = ()
    has_wide_deltas: bool = False  #: see compaction/partitions.py
    lists: tuple[str, ...] = field(default=(), compare=False)  #: the names of those that it was read from or uploaded with
    #: Not stored. An upload puts the layers into lists if it would have to name more itself; 0: never.
    own_entries_max: int = field(default=0, compare=False)

    def to_json(self) -> bytes:
        """The content of an object that names all layers itself."""
        body = self._body(WIDE_INDEX_VERSION if self.has_wide_deltas else INDEX_VERSION)
        tree = self.layers if isinstance(self.layers, LayerTree) else LayerTree[LayerMetadata]().changed(self.layers.items())
        head = _canonical({key: value for key, value in body.items() if key < "layer_metadata"})
        tail = _canonical({key: value for key, value in body.items() if key > "layer_metadata"})
        layers = b",".join([leaf.derived(_members) for leaf in tree.root.leaves()])
        parts, checksum = (head[1:-1], b',"layer_metadata":{', layers, b"},", tail[1:]), crc32c(b"{")
        for part in parts:
            checksum = crc32c(part, checksum)
        return b"".join((b'{"checksum":"%08x",' % checksum, *parts))

    def to_json_with_lists(self, lists: Sequence[str], entries: dict[str, Any]) -> bytes:
        """Return the content of an index whose layers are those of these lists, with the further changes in ``entries``."""
        invariant(self.has_wide_deltas, "a rollback that removes wide deltas must also remove lists")
        body = self._body(LISTS_INDEX_VERSION) | {"layer_lists": list(lists), "layer_changes": entries}
        return _canonical(body | {"checksum": f"{crc32c(_canonical(body)):08x}"})

    def _body(self, version: int) -> dict[str, Any]:
        """Return the JSON fields of the index, without the layers."""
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
        return body

    @classmethod
    def parse(cls, content: bytes, where: str, lists: Mapping[str, bytes] = {}) -> "IndexPart":
        """Read an index, given the lists that it names. Raises CorruptionError naming the object and what is wrong with it."""
        try:
            body = json.loads(content)
            checksum = body.pop("checksum", None)
            if checksum is not None and checksum != f"{crc32c(_canonical(body)):08x}":
                raise ValueError("its checksum does not match its content")
            has_wide_deltas = _METADATA[WIDE_INDEX_VERSION] in body
            metadata = next((body[key] for key in (*_METADATA.values(), "metadata") if key in body), None)
            if not isinstance(metadata, dict):
                raise CorruptionError(f"{where}: metadata of index version {body.get('version')} is not supported")
            layers, names = dict[LayerName, LayerMetadata](), tuple(body.get("layer_lists", ()))
            for name in names:
                if name not in lists:
                    raise ValueError(f"its list {name} is missing")
                apply_list(layers, name, lists[name])
            apply_entries(layers, body["layer_changes" if names else "layer_metadata"])
            prev, ancestor = metadata.get("prev_record_lsn"), metadata.get("ancestor_timeline")
            known = {"version", "layer_metadata", "disk_consistent_lsn", *_METADATA.values(), "metadata"}
            known |= {"layer_lists", "layer_changes", "deleted_at", "archived_at", "leased_lsns", "wal_arrivals"}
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
                lists=names,
            )
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise CorruptionError(
                f"{where} is not a valid index ({type(error).__name__}: {error}): restore this object from an earlier version "
                "or a backup of the bucket, then restart the pageserver or attach the tenant again"
            ) from error
        if index.ancestor_timeline is None and not index.layers and "import_pgdata" not in index.extra:
            raise CorruptionError(f"{where} is not a valid index: a timeline without ancestor has no layers")
        return index


def lists_named(content: bytes) -> list[str]:
    """Return the layer lists that an index names, or an empty list if the index is malformed.

    ``IndexPart.parse`` reports what is wrong with such an index.
    """
    try:
        names = json.loads(content)["layer_lists"] if b'"layer_lists"' in content else []
        return [name for name in names if parse_list_generation(name) is not None]
    except (KeyError, TypeError, ValueError):
        return []


async def load_index(remote: RemoteStorage, key: str, content: bytes) -> IndexPart:
    """Parse an index, and fetch its lists. If its writer has deleted a list meanwhile, return the index that has replaced it.

    Raises CorruptionError, RemoteStorageError, and ObjectNotFound when the timeline is deleted meanwhile.
    """
    prefix, lists = key[: key.rindex("/") + 1], dict[str, bytes]()

    async def fetch(name: str) -> None:
        with contextlib.suppress(ObjectNotFound):  # the parser names it
            lists[name] = await remote.get(prefix + name)

    while True:
        names = lists_named(content)
        await asyncio.gather(*(fetch(name) for name in names if name not in lists))
        if lists.keys() >= set(names) or content == (content := await remote.get(key)):
            break
        if content.startswith(DELETED):
            raise ObjectNotFound(f"the timeline of {key} has just been deleted")
    if len(content) + sum(map(len, lists.values())) < _LARGE_INDEX_BYTES:
        return IndexPart.parse(content, key, lists)
    return await asyncio.to_thread(IndexPart.parse, content, key, lists)


async def self_contained(index: IndexPart, content: bytes) -> bytes:
    """Return the index's content in a form that needs no layer list. ``index`` is what ``load_index`` made of ``content``."""
    return await asyncio.to_thread(index.to_json) if lists_named(content) else content


def _canonical(body: dict[str, Any]) -> bytes:
    """Return the canonical JSON that the CRC-32C covers. It is the same for the same content, whatever the layout was."""
    return json.dumps(body, sort_keys=True, separators=(",", ":")).encode()


def _members(leaf: Node[LayerMetadata]) -> bytes:
    """Return a leaf's part of the JSON object ``layer_metadata``, without braces."""
    return _canonical({text: entry(layer) for text, (_, layer) in zip(leaf.texts, leaf.items, strict=True)})[1:-1]


def layer_metadata(layers: Iterable[Layer]) -> dict[LayerName, LayerMetadata]:
    """Return the index entries of these layers."""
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
    """Return the timelines that have any object in remote storage. Raises RemoteStorageError."""
    return {TimelineId.parse(name) for name in await remote.list_directories(timelines_prefix(shard)) if len(name) == 32}


async def list_tenant(remote: RemoteStorage, shard: TenantShardId) -> dict[str, dict[str, StoredObject]]:
    """Return all objects of a tenant shard's timelines, by timeline and name. Raises RemoteStorageError."""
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
