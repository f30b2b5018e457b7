"""Checks one timeline's layers and index, here and in the bucket, and mends one copy from the other.

Invariants:
* a copy is replaced only by bytes that were checked from the first to the last. Without good ones nothing is touched: of two
  damaged copies a person may still make a whole one;
* an object is stored again only under its own key and with the bytes that belong there, so no reader can notice. Whoever does
  that holds the ``Layer``, and so its object is not deleted before (``Layer.when_unused``);
* only the newest attachment mends: what an older one misses in the bucket, the newer one has deleted.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from prometheus_client import Counter

from neon_services.ground.disk import read_file
from neon_services.ground.errors import CorruptionError
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.ground.storage.cipher import NotAuthentic
from neon_services.pageserver.layers.check import Damage, Read, find_damage, read_local
from neon_services.pageserver.layers.layer import Layer, LayerEnvironment
from neon_services.pageserver.layers.names import LayerName
from neon_services.pageserver.layers.remote_layout import index_key, timeline_prefix
from neon_services.pageserver.maintenance.describe_loss import describe
from neon_services.pageserver.remote.index_part import load_index, newest_generation
from neon_services.pageserver.remote.restore import is_intact
from neon_services.pageserver.timeline.timeline import Timeline

log = logging.getLogger(__name__)

_MISSING = "it is missing"
_INDEX_UPLOAD_S = 60.0
_NAMED = 5  # of the damages in one file

_LAYERS = Counter("pageserver_scrub_layers", "Layers checked for corruption, both locally and in the bucket")
_BYTES = Counter("pageserver_scrub_bytes", "Bytes read to check layers for corruption")
_DAMAGE = Counter("pageserver_scrub_damage", "Corrupt copies of layers found", ["copy", "mended"])

#: Called before so many bytes are read; returns when they may be.
Pace = Callable[[int], Awaitable[None]]


async def at_once(size: int) -> None:
    """Return at once. This is the pacing function of a check without a rate limit."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A damaged copy, and what became of it."""

    copy: str  #: "local", "object" or "index"
    place: str  #: path or key
    what: str
    then: str
    mended: bool


async def scrub_timeline(timeline: Timeline, pace: Pace = at_once, *, is_assigned: bool = False) -> tuple[int, list[Finding]]:
    """Check all layers and the index without a rate limit.

    Return the number of layers and the findings. Raises RemoteStorageError.
    """
    findings = await scrub_index(timeline, is_assigned=is_assigned)
    names = sorted(timeline.layer_map.view.layers)  # not the layers: holding them would keep them from being deleted
    for name in names:
        findings += await scrub_layer(timeline, name, pace)
    return len(names), findings


async def scrub_index(timeline: Timeline, *, is_assigned: bool = False) -> list[Finding]:
    """Check the index in the bucket; write it again when it is damaged. Raises RemoteStorageError, UploadTimeout.

    A timeline without any object looks like one that another node has deleted. It is restored only with ``is_assigned``: the
    control plane or an operator says that it belongs on this node.
    """
    remote, key = timeline.layer_map.environment.remote, index_key(timeline.owner)
    if remote is None or timeline.uploads.paused:
        return []
    try:
        await load_index(remote, key, await remote.get(key))
        timeline.uploads.lost.pop(key, None)
        return []
    except ObjectNotFound:
        what = _MISSING
        if not is_assigned and not await remote.list_keys(timeline_prefix(timeline.owner.shard, timeline.timeline_id)):
            if timeline.state == "Active":
                timeline.uploads.lost[key] = "missing"
                log.error(
                    "timeline %s has no object in the bucket. Unless it was deleted, scrub it to upload it again", timeline
                )
            return []
    except CorruptionError as error:
        what = str(error.__cause__ or error)
    if await newest_generation(remote, timeline.owner) > timeline.owner.generation or timeline.state != "Active":
        return []
    timeline.uploads.rewrite_index()
    await timeline.uploads.wait(_INDEX_UPLOAD_S)  # layers are repaired only for an index that is there
    timeline.uploads.lost.pop(key, None)
    return [_report(timeline, Finding("index", key, what, "it is rewritten", True))]


async def scrub_layer(timeline: Timeline, name: LayerName, pace: Pace = at_once) -> list[Finding]:
    """Check a layer's object and its local file, if the timeline still has it. Raises RemoteStorageError, OSError."""
    layer, environment = timeline.layer_map.get(name), timeline.layer_map.environment
    remote = environment.remote
    if layer is None or remote is None or not layer.uploaded or timeline.uploads.paused:
        return []
    in_bucket = await _check(layer, partial(_read_object, remote, layer.remote_key, pace))
    local = await _check(layer, partial(_read_local, layer, environment, pace)) if layer.resident else None
    _LAYERS.inc()
    if not in_bucket:
        timeline.uploads.lost.pop(layer.remote_key, None)
    if not in_bucket and not local:
        return []
    is_here = timeline.state == "Active" and timeline.layer_map.get(name) is layer
    if not is_here or await newest_generation(remote, timeline.owner) != timeline.owner.generation:
        return []
    if not in_bucket:
        assert local
        if not layer.resident:
            return []  # dropped meanwhile, and not damaged
        if mended := layer.evict():
            await layer.download()
        then = "it is replaced from the bucket" if mended else "it is in use: it is replaced when it is read, or the next time"
        return [_report(timeline, Finding("local", str(layer.path), _text(local), then, mended))]
    if local == [] and await _store_again(timeline, layer):
        timeline.uploads.lost.pop(layer.remote_key, None)
        then = "it is uploaded again from the local copy"
        return [_report(timeline, Finding("object", layer.remote_key, _text(in_bucket), then, True))]
    timeline.uploads.lost[layer.remote_key] = "missing" if in_bucket[0].what == _MISSING else "corrupt"
    copy = "there is no local copy" if local is None else f"the local copy {layer.path} is corrupt, too: {_text(local)}"
    lost = "; ".join(dict.fromkeys(describe(damage.lost) for damage in in_bucket[:_NAMED]))
    then = f"{copy}. Lost data: {lost}. Restore the object from an earlier version or a backup of the bucket"
    return [_report(timeline, Finding("object", layer.remote_key, _text(in_bucket), then, False))]


def _text(damage: list[Damage]) -> str:
    more = f" and {len(damage) - _NAMED} more" if len(damage) > _NAMED else ""
    return ", ".join(each.what for each in damage[:_NAMED]) + more


def _report(timeline: Timeline, finding: Finding) -> Finding:
    _DAMAGE.labels(finding.copy, str(finding.mended).lower()).inc()
    level = logging.WARNING if finding.mended else logging.ERROR
    log.log(level, "timeline %s: %s is corrupt: %s; %s", timeline, finding.place, finding.what, finding.then)
    return finding


# -- reading


async def _check(layer: Layer, read: Read) -> list[Damage]:
    """Return the layer's corruption if a second read confirms it, because a response may break off and memory may err."""
    damage: list[Damage] = []
    for _ in range(2):
        try:
            damage = await find_damage(read, layer.name, layer.owner.timeline_id, layer.file_size)
        except (ObjectNotFound, FileNotFoundError):
            damage = [Damage(_MISSING, layer.name)]
        except NotAuthentic as error:
            damage = [Damage(str(error), layer.name)]
        if not damage:
            break
    return damage


async def _read_object(remote: RemoteStorage, key: str, pace: Pace, start: int, end: int) -> bytes:
    await pace(end - start)
    _BYTES.inc(end - start)
    return await remote.get(key, start, end)


async def _read_local(layer: Layer, environment: LayerEnvironment, pace: Pace, start: int, end: int) -> bytes:
    await pace(end - start)
    _BYTES.inc(end - start)
    return await read_local(environment.disk, environment.threads, layer.path, start, end)


async def _store_again(timeline: Timeline, layer: Layer) -> bool:
    """Store the object from the local file; False when that is not good any more."""
    environment = timeline.layer_map.environment
    remote = environment.remote
    assert remote is not None

    # all of it in memory, because the file may be dropped while the object is on its way
    loop = asyncio.get_running_loop()
    try:
        content = await loop.run_in_executor(environment.writers, read_file, environment.disk, layer.path, layer.file_size + 1)
    except FileNotFoundError:
        return False

    async def store() -> None:
        await remote.put(layer.remote_key, content)  # holds the layer, also when nobody waits any more

    if not await is_intact(content, layer.name, layer.owner.timeline_id, layer.file_size):
        return False
    await environment.writes.carry_out(layer.remote_key, store())
    return True
