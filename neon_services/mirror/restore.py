"""Fills an empty prefix from a restore point. The cluster is then recovered from that prefix as from its own bucket.

Invariants: a prefix with other data is never touched. Until all has arrived, no control plane starts on it. A run that was
interrupted is continued from the same point.
"""

import math
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import msgspec

from neon_services.control_plane.reconcile import commit_watermarks
from neon_services.control_plane.state.log import ControlLog, encode_object, entry_key
from neon_services.ground.errors import ConfigError
from neon_services.ground.remote_storage import RemoteStorage
from neon_services.ground.storage.filling import Filling, read_filling, write_filling
from neon_services.mirror.formats import Base, Blob, Manifest, Point, Records
from neon_services.mirror.site import Site
from neon_services.mirror.store import Store, for_each


def format_time(seconds: float) -> str:
    return datetime.fromtimestamp(math.ceil(seconds), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


async def choose_point(store: Store, at: float | None) -> Point:
    """Return the newest restore point, or the newest one up to the time ``at``. Raises NeonError."""
    numbers = await store.numbers()
    if not numbers:
        raise ConfigError("the mirror has no restore point: check its bucket and prefix")
    point = await store.point_at(numbers, math.inf if at is None else at)
    if point is None:
        raise ConfigError(f"the mirror's oldest restore point is of {format_time((await store.point(numbers[0])).at)}")
    return point


async def restore(store: Store, target: Site, at: float | None) -> list[str]:
    """Restore a point into the target, and return the lines of a report. Raises NeonError."""
    request = f"restore of {'the newest point' if at is None else format_time(at)} from a mirror"
    filling = await read_filling(target.control)
    if filling is not None and filling.request != request:
        raise ConfigError(f"the target is taken by the {filling.request}: repeat that, or choose a new prefix")
    if filling is None and await target.has_data():
        raise ConfigError("the target has a cluster's objects, and nothing is overwritten: choose a new prefix or bucket")
    point = await (choose_point(store, at) if filling is None else store.point(filling.point))
    # The mirror may have gone on to follow a recovered cluster.
    later = [number for number in await store.numbers() if number > point.number]
    latest = await store.last_point(later, lambda other: other.source == point.source) or point
    manifests = await _manifests(store, point)
    if filling is None or not filling.complete:
        if filling is None:
            await write_filling(target.control, Filling(request, point.number))
        for manifest in manifests.values():
            await _restore_project(store, manifest, target)
        await _restore_control(store, point, manifests, latest, target.control)
        await write_filling(target.control, Filling(request, point.number, complete=True))
    repeated = ["an earlier run had completed this restore, so nothing was copied"] if filling and filling.complete else []
    return [*_report(point, manifests, manifests if latest is point else await _manifests(store, latest)), *repeated]


async def _manifests(store: Store, point: Point) -> dict[str, Manifest]:
    manifests = {}

    async def load(project_id: str) -> None:
        manifests[project_id] = await store.load(point.projects[project_id], Manifest)

    await for_each(point.projects, load)
    return {project_id: manifests[project_id] for project_id in point.projects}


async def _copy(store: Store, blobs: dict[str, Blob], storage: RemoteStorage, prefix: str) -> None:
    present = {stored.key: stored.size for stored in await storage.list_objects(prefix)}

    async def copy(key: str) -> None:
        await storage.put(key, await store.get(blobs[key]))

    await for_each([key for key, blob in blobs.items() if present.get(key) != blob.size], copy)


async def _restore_project(store: Store, manifest: Manifest, target: Site) -> None:
    tenant, pages, wal = manifest.document["tenant"], dict[str, Blob](), dict[str, Blob]()
    generation = manifest.document.get("generation", 1)
    for timeline_id, timeline in manifest.timelines.items():
        base = await store.load(timeline.base, Base)
        pages |= base.pages
        wal |= {f"{tenant}/{timeline_id}/{name}": blob for name, blob in (base.segments | timeline.wal).items()}
        generation = max(generation, base.generation)  # an index may have been read after a later failover
    await _copy(store, pages, target.pages, f"tenants/{tenant}/")
    await _copy(store, wal, target.wal, f"{tenant}/")
    manifest.document["generation"] = generation + 1


async def _restore_control(
    store: Store, point: Point, manifests: dict[str, Manifest], latest: Point, storage: RemoteStorage
) -> None:
    records = await store.load(point.records, Records)
    for key, blob in records.files.items():
        await storage.put(key, await store.get(blob))
    for blob in records.audit.values():
        events = await store.load(blob, dict[str, str])
        await for_each(events.items(), lambda event: storage.put(event[0], event[1].encode()))
    # With the latest notes, the recovery reports all that was committed after the point as lost.
    notes = await store.load(latest.notes, commit_watermarks.Notes)
    await storage.put(commit_watermarks.KEY, encode_object(msgspec.to_builtins(notes)))
    document = await store.load(point.state, dict[str, Any]) | {
        "projects": {i: manifest.document for i, manifest in manifests.items()}
    }
    entry = {"id": f"mirror-{point.source}-{point.number}", "at": point.at, "by": "mirror", "what": "restore", "patch": {}}
    log = ControlLog(storage, writer="mirror")
    log.begin_at(point.log_number, entry, document)
    await storage.put(entry_key(point.log_number), encode_object(entry))
    await log.store_snapshot()


def _branches(manifests: dict[str, Manifest]) -> dict[str, str]:
    """Return the names of the branches, as PROJECT/BRANCH, by branch ID."""
    return {
        branch_id: f"{manifest.document['name']}/{branch['name']}"
        for manifest in manifests.values()
        for branch_id, branch in manifest.document.get("branches", {}).items()
        if not manifest.document.get("deleting")
    }


def _report(point: Point, manifests: dict[str, Manifest], latest: dict[str, Manifest]) -> Iterator[str]:
    branches = _branches(manifests)
    yield f"restore point {point.number} of {format_time(point.at)}: {len(manifests)} projects, {len(branches)} branches"
    names = {manifest.document["name"] for manifest in manifests.values()}
    for name, since in point.lagging.items():
        what = f"its copy had lagged since {format_time(since)}" if name in names else "lost: its first copy was not complete"
        yield f"{name}: {what}"
    for branch_id, name in _branches(latest).items():
        if branch_id not in branches:
            yield f"{name}: lost: it was created after the restore point"


async def verify(store: Store, point: Point) -> int:
    """Read every blob of a point, and return their total size. Raises NeonError."""
    blobs = await store.blobs_of_cluster(point)
    for manifest in point.projects.values():
        blobs += await store.blobs_of_manifest(manifest)

    async def read(blob: Blob) -> None:
        await store.get(blob)

    await for_each(blobs, read)
    return sum(blob.size for blob in blobs)
