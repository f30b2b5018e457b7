"""The copy of one project. WAL is copied within seconds; bases are refreshed beside that, and may take hours.

Invariants:
* A manifest has every timeline that its document needs, and each ancestor reaches the LSN at which its child begins. Until a
  newer document can have that, the manifest keeps the older one and still gets new WAL.
* An index is read before those of its descendants, and they are taken together or not at all. So a child still existed when its
  ancestor's garbage collection had last run.
* A blob that has left the manifest never returns to it; expiry relies on that.
"""

import asyncio
import time
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from neon_services.control_plane.reconcile.commit_watermarks import Note
from neon_services.control_plane.state.model import Project
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.remote_storage import ObjectNotFound
from neon_services.mirror.formats import Base, Blob, Manifest, TimelineManifest, encode
from neon_services.mirror.pages import Index, copy_layers, read_index
from neon_services.mirror.points import ProjectPart
from neon_services.mirror.site import Site
from neon_services.mirror.store import Store, directory_of
from neon_services.mirror.timelines import Lack, Published, Shape, State, TimelineCopy, Version, find_obstacle
from neon_services.mirror.wal import WalCopy

ACTIVE_S = 60.0  # after its last change, a timeline is polled without a hint from a control plane
_ATTEMPTS = 3  # compaction replaces layers at any time


@dataclass(slots=True)
class _Progress:
    """The objects of a timeline that a refresh has copied. This record survives a failed attempt."""

    wal: WalCopy
    pages: dict[str, Blob] = field(default_factory=dict)
    segments: dict[str, Blob] = field(default_factory=dict)


def _needed(project: Project) -> dict[str, Shape]:
    """The timelines without which the project could not be recovered, ancestors first."""
    unwanted = set(project.unwanted_timelines())
    needed: dict[str, Shape] = {}
    for timeline_id, timeline in project.timelines.items():
        lineage = []
        while timeline_id not in unwanted and timeline.ready and not timeline.deleted_at and not project.deleting:
            lineage.append((timeline_id, Shape(timeline.ancestor, timeline.lost_at)))
            if timeline.ancestor in needed or timeline.ancestor not in project.timelines:
                break
            timeline_id, timeline = timeline.ancestor, project.timelines[timeline.ancestor]
        needed.update(reversed(lineage))
    return needed


class ProjectCopy:
    """Copies one project.

    ``copy_wal`` and ``refresh`` may run at the same time, but neither twice at once. Both raise NeonError.
    """

    def __init__(self, site: Site, store: Store, tenant: str, memory: asyncio.Semaphore) -> None:
        self._site, self._store, self._memory = site, store, memory
        self.tenant, self.directory = tenant, directory_of(tenant)
        self.blob: Blob | None = None  #: the blob that holds the manifest
        self.unsettled: int | None = None  #: expiry keeps the blobs written from this point number on
        self.waits_for = ""  #: why the newest document is not in the manifest
        self._manifest: Manifest | None = None
        self._timelines = defaultdict[str, TimelineCopy](TimelineCopy)
        self._progress: dict[tuple[str, float], _Progress] = {}
        self._document: dict[str, Any] = {}
        self._needed: dict[str, Shape] = {}
        self._document_since: float | None = None  # since when the manifest has had an older document
        self._listing: object = None
        self._working = 0

    async def resume(self) -> None:
        """Continue from the manifest in ``blob``, unless that is of another bucket."""
        assert self.blob is not None
        manifest, timelines = await self._store.load(self.blob, Manifest), {}
        if manifest.source == self._site.place:
            for timeline_id, shape in _needed(msgspec.convert(manifest.document, Project, str_keys=True)).items():
                known = manifest.timelines[timeline_id]
                base, wal = await self._store.load(known.base, Base), self._wal_copy(timeline_id, known.wal)
                timelines[timeline_id] = Published(Version(shape, base, known.base, wal), known)
            self._manifest = manifest
            for timeline_id, published in timelines.items():
                copy = self._timelines[timeline_id]
                copy.published, copy.newest = published, published.version

    def tell(self, document: dict[str, Any], project: Project, notes: Mapping[str, Note]) -> None:
        """Update the copy with the control plane's decisions, and with how far it has seen each timeline committed."""
        now = time.monotonic()
        if document is not self._document:
            self._document, self._needed = document, _needed(project)
            self._document_since = self._document_since or now
            for timeline_id in (*self._timelines, *self._needed):
                self._timelines[timeline_id].needed = self._needed.get(timeline_id)
        for timeline_id, copy in list(self._timelines.items()):
            note = notes.get(timeline_id)
            copy.begin_pass(note.lsn if note and copy.needed and note.lost_at == copy.needed.lost_at else 0, now)
            if copy.state is State.UNNEEDED and not (copy.versions or copy.must_list_wal):
                del self._timelines[timeline_id]

    def part(self, name: str) -> ProjectPart:
        return ProjectPart(name, self.directory, self.blob, self.lag_s, self.unsettled)

    @property
    def behind_since(self) -> float | None:
        """Return the monotonic time since which the manifest has lacked a known change, or None if it lacks none."""
        times = [copy.missing_commit.known_since for copy in self._timelines.values() if copy.missing_commit]
        return min((one for one in (self._document_since, *times) if one is not None), default=None)

    @property
    def lag_s(self) -> float | None:
        return time.monotonic() - since if (since := self.behind_since) else None

    @property
    def corruption(self) -> str:
        return next((text for copy in self._timelines.values() if copy.newest for text in copy.newest.wal.corrupt.values()), "")

    @property
    def is_written(self) -> bool:
        return any(copy.poll_until for copy in self._timelines.values())

    @property
    def must_copy_wal(self) -> bool:
        return self._document_since is not None or any(copy.must_list_wal for copy in self._timelines.values())

    @property
    def must_refresh(self) -> bool:
        return bool(self._outdated())

    # -- WAL and the manifest

    async def copy_wal(self) -> None:
        self._begin()
        due = sorted(i for i, copy in self._timelines.items() if copy.must_list_wal)
        for timeline_id in due:  # before any wait, so that a commit that is reported meanwhile causes another listing
            self._timelines[timeline_id].must_list_wal = False
        try:
            for timeline_id in due:
                if found := self._timelines[timeline_id].versions:
                    await found[-1].wal.copy_tail(min(one.base.lsn for one in found if one.wal is found[-1].wal))
            await self._write_manifest()
        except BaseException:
            for timeline_id in due:
                self._timelines[timeline_id].must_list_wal = True
            raise
        finally:
            self._working -= 1
        self._settle()

    async def _write_manifest(self) -> None:
        document, now = self._document, time.monotonic()
        versions = {i: newest for i in self._needed if (newest := self._timelines[i].newest)}
        obstacle = find_obstacle(self._needed, versions)
        self.waits_for = str(obstacle or "")
        if obstacle is None:
            await self._publish(document, versions, now)
            self._document_since = None if document is self._document else now
            return
        lacking = self._timelines[obstacle.timeline_id]
        lacking.is_base_behind |= obstacle.lack is not Lack.BASE
        lacking.must_list_wal |= obstacle.lack is Lack.BRANCH_POINT
        if self._manifest is not None:
            versions = {i: old.version for i in self._manifest.timelines if (old := self._timelines[i].published)}
            await self._publish(self._manifest.document, versions, now)

    async def _publish(self, document: dict[str, Any], versions: dict[str, Version], now: float) -> None:
        pack, entries = self._store.pack(self.directory), dict[str, TimelineManifest]()
        for timeline_id, one in versions.items():
            wal, end_lsn = one.wal.continuing(one.base.lsn)
            blobs = {name: part if isinstance(part, Blob) else await pack.add(part) for name, part in wal.items()}
            entries[timeline_id] = TimelineManifest(one.blob, blobs, end_lsn)
        manifest = Manifest(self._site.place, document, entries)
        advanced = {i for i, entry in entries.items() if entry.end_lsn > self._timelines[i].end_lsn}
        if manifest != self._manifest:
            blob = await pack.add(encode(manifest))
            await self._store.write(pack)
            self.blob = blob
        self._manifest = manifest
        for timeline_id in self._timelines.keys() | versions.keys():  # tell() may have dropped a record during the write
            copy, version = self._timelines[timeline_id], versions.get(timeline_id)
            published = Published(version, entries[timeline_id]) if version else None
            copy.publish(published, has_advanced=timeline_id in advanced, poll_until=now + ACTIVE_S)
            if version:
                version.wal.tail |= entries[timeline_id].wal
                version.wal.forget_before(min(one.base.lsn for one in copy.versions))

    # -- bases

    async def refresh(self, *, everything: bool) -> None:
        """Copy the bases that the manifest is waiting for, or all, if the project's objects have changed."""
        self._begin()
        try:
            listing = await self._list() if everything else self._listing
            for attempts_left in reversed(range(_ATTEMPTS)):
                try:
                    await self._refresh(set(self._needed) if listing != self._listing else self._outdated())
                    break
                except ObjectNotFound:
                    if not attempts_left:
                        raise
            self._listing = listing
        finally:
            self._working -= 1
        self._settle()

    async def _list(self) -> int:
        pages = await self._site.pages.list_objects(f"tenants/{self.tenant}/")
        # Listing written WAL is slow in a versioned bucket, and needless: its next layer changes the other listing.
        return hash((*pages, *([] if self.is_written else await self._site.wal.list_objects(f"{self.tenant}/"))))

    def _outdated(self) -> set[str]:
        return {i for i, copy in self._timelines.items() if copy.state in (State.NO_BASE, State.BASE_BEHIND)}

    async def _refresh(self, chosen: set[str]) -> None:
        needed, indexes = self._needed, dict[str, Index]()
        failures: dict[str, Exception] = {}
        for timeline_id, (ancestor, _) in needed.items():
            if timeline_id in chosen or ancestor in chosen:
                chosen.add(timeline_id)
                try:
                    indexes[timeline_id] = await read_index(self._site.pages, self._ttid(timeline_id))
                except (ObjectNotFound, CorruptionError) as error:
                    failures[timeline_id] = error
        fresh: dict[str, Version] = {}
        for timeline_id, index in indexes.items():
            try:
                fresh[timeline_id] = await self._copy_base(timeline_id, needed[timeline_id], index)
            except (ObjectNotFound, CorruptionError) as error:
                failures[timeline_id] = error
        for timeline_id, failure in failures.items():
            if timeline_id in self._needed:  # otherwise it was deleted meanwhile
                raise failure
        self._progress.clear()
        for timeline_id in self._timelines.keys() | fresh.keys():
            self._timelines[timeline_id].end_refresh(fresh.get(timeline_id))

    async def _copy_base(self, timeline_id: str, shape: Shape, index: Index) -> Version:
        before, name = self._timelines[timeline_id].newest, (timeline_id, shape.lost_at)
        if before is not None and before.shape.lost_at != shape.lost_at:
            before = None  # after a loss, the same LSNs hold other WAL
        if name not in self._progress:
            self._progress[name] = (
                _Progress(self._wal_copy(timeline_id, {}))
                if before is None
                else _Progress(before.wal, dict(before.base.pages), dict(before.base.segments))
            )
        done, parsed = self._progress[name], index.parsed
        pages = await copy_layers(self._site.pages, self._store, index, done.pages, self._memory)
        pages[index.key] = await self._store.keep(self.directory, index.content, done.pages.get(index.key))
        segments = await done.wal.copy_history(parsed.disk_consistent_lsn, done.segments, before.base.lsn if before else 0)
        ancestor = str(parsed.ancestor_timeline or "")
        base = Base(pages, segments, parsed.disk_consistent_lsn, index.owner.generation, ancestor, parsed.ancestor_lsn)
        blob = await self._store.keep(self.directory, encode(base), before.blob if before else None)
        return Version(shape, base, blob, done.wal)

    # -- shared

    def _begin(self) -> None:
        self._working += 1
        if self.unsettled is None:
            self.unsettled = self._store.number

    def _settle(self) -> None:
        """Stop protecting recent blobs from expiry, once the manifest names every blob that is still needed."""
        if self._working or self._progress or self._manifest is None:
            return
        if not any(copy.has_unpublished_blobs for copy in self._timelines.values()):
            self.unsettled = None

    def _ttid(self, timeline_id: str) -> TenantTimelineId:
        return TenantTimelineId(TenantId.parse(self.tenant), TimelineId.parse(timeline_id))

    def _wal_copy(self, timeline_id: str, tail: dict[str, Blob]) -> WalCopy:
        return WalCopy(self._site.wal, self._store, self._ttid(timeline_id), tail)
