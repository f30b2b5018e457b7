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
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from neon_services.control_plane.reconcile.commit_watermarks import Note
from neon_services.control_plane.state.model import Project
from neon_services.ground.errors import CorruptionError
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.lsn import format_lsn
from neon_services.ground.remote_storage import ObjectNotFound
from neon_services.mirror.formats import Base, Blob, Manifest, TimelineManifest, encode
from neon_services.mirror.pages import Index, copy_layers, read_index
from neon_services.mirror.site import Site
from neon_services.mirror.store import Store, directory_of
from neon_services.mirror.wal import WalCopy

ACTIVE_S = 60.0  # after its last change, a timeline is polled without a hint from a control plane
_ATTEMPTS = 3  # compaction replaces layers at any time

#: A timeline's ancestor, and when it was lost last. A base is of no use once either has changed.
Shape = tuple[str, float]


@dataclass(frozen=True, slots=True)
class _Timeline:
    shape: Shape
    base: Base
    blob: Blob
    wal: WalCopy


@dataclass(slots=True)
class _Progress:
    """What a refresh has copied of a timeline; it survives a failed attempt."""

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
            lineage.append((timeline_id, (timeline.ancestor, timeline.lost_at)))
            if timeline.ancestor in needed or timeline.ancestor not in project.timelines:
                break
            timeline_id, timeline = timeline.ancestor, project.timelines[timeline.ancestor]
        needed.update(reversed(lineage))
    return needed


class ProjectCopy:
    """``copy_wal`` and ``refresh`` may run at the same time, but neither beside itself. Both raise NeonError."""

    def __init__(self, site: Site, store: Store, tenant: str, memory: asyncio.Semaphore) -> None:
        self._site, self._store, self._memory = site, store, memory
        self.tenant, self.directory = tenant, directory_of(tenant)
        self.blob: Blob | None = None  #: of the manifest
        self.unsettled: int | None = None  #: as in a point
        self.waits_for = ""  #: why the newest document is not in the manifest
        self._manifest: Manifest | None = None
        self._in_head: dict[str, _Timeline] = {}
        self._newest: dict[str, _Timeline] = {}
        self._progress: dict[tuple[str, float], _Progress] = {}
        self._document: dict[str, Any] = {}
        self._needed: dict[str, Shape] = {}
        self._document_since: float | None = None  # it has not been in the manifest
        self._hints: dict[str, tuple[int, float]] = {}  # the oldest commit position that the manifest lacks, and since when
        self._active_until: dict[str, float] = {}
        self._unread: set[str] = set()  # timelines whose WAL has to be listed
        self._short: set[str] = set()  # timelines whose WAL ends too early, although their layers may not
        self._listing: object = None
        self._working = 0

    async def resume(self) -> None:
        """Continue from the manifest in ``blob``, unless that is of another bucket."""
        assert self.blob is not None
        manifest, timelines = await self._store.load(self.blob, Manifest), {}
        if manifest.source == self._site.place:
            for timeline_id, shape in _needed(msgspec.convert(manifest.document, Project, str_keys=True)).items():
                known = manifest.timelines[timeline_id]
                base, wal = await self._store.load(known.base, Base), self._wal_copy(timeline_id, dict(known.wal))
                timelines[timeline_id] = _Timeline(shape, base, known.base, wal)
            self._manifest, self._in_head, self._newest = manifest, timelines, dict(timelines)

    def tell(self, document: dict[str, Any], project: Project, notes: Mapping[str, Note]) -> None:
        """What the control plane has decided, and how far it has seen each timeline committed."""
        now = time.monotonic()
        if document is not self._document:
            self._document, self._needed = document, _needed(project)
            self._document_since = self._document_since or now
            self._hints = {i: hint for i, hint in self._hints.items() if i in self._needed}
        for timeline_id, (_, lost_at) in self._needed.items():
            note = notes.get(timeline_id)
            if note is not None and note.lost_at == lost_at and note.lsn > self._end_lsn(timeline_id):
                self._hints.setdefault(timeline_id, (note.lsn, now))
        self._active_until = {i: until for i, until in self._active_until.items() if until > now}
        self._unread |= {*self._hints, *self._active_until}

    @property
    def behind_since(self) -> float | None:
        """Since when the manifest lacks something that we know of, on the monotonic clock."""
        times = [self._document_since, *(since for _, since in self._hints.values())]
        return min((one for one in times if one is not None), default=None)

    @property
    def corruption(self) -> str:
        return next((text for timeline in self._newest.values() for text in timeline.wal.corrupt.values()), "")

    @property
    def must_copy_wal(self) -> bool:
        return bool(self._unread) or self._document_since is not None

    @property
    def must_refresh(self) -> bool:
        return bool(self._outdated())

    # -- WAL and the manifest

    async def copy_wal(self) -> None:
        self._begin()
        unread, self._unread = self._unread, set()
        try:
            for timeline_id in sorted(unread):
                found = [known[timeline_id] for known in (self._in_head, self._newest) if timeline_id in known]
                if found:
                    await found[-1].wal.copy_tail(min(one.base.lsn for one in found if one.wal is found[-1].wal))
            await self._write_manifest()
        except BaseException:
            self._unread |= unread
            raise
        finally:
            self._working -= 1
        self._settle()

    async def _write_manifest(self) -> None:
        told = self._document
        document, timelines = told, {i: self._newest[i] for i in self._needed if i in self._newest}
        self.waits_for = self._misfit(timelines)
        if self.waits_for:
            if self._manifest is None:
                return
            document, timelines = self._manifest.document, self._in_head
        manifests = {i: TimelineManifest(one.blob, *one.wal.continuing(one.base.lsn)) for i, one in timelines.items()}
        manifest, now = Manifest(self._site.place, document, manifests), time.monotonic()
        advanced = {i for i, one in manifests.items() if one.end_lsn > self._end_lsn(i)}
        if manifest != self._manifest:
            self.blob = await self._store.put(self.directory, encode(manifest))
        self._manifest, self._in_head = manifest, timelines
        self._active_until |= dict.fromkeys(advanced, now + ACTIVE_S)
        self._hints = {i: hint for i, hint in self._hints.items() if hint[0] > self._end_lsn(i)}
        self._short |= self._hints.keys() - advanced
        if not self.waits_for:
            self._document_since = None if told is self._document else now
        for timeline_id, one in timelines.items():
            one.wal.forget_before(min(one.base.lsn, self._newest.get(timeline_id, one).base.lsn))

    def _misfit(self, timelines: dict[str, _Timeline]) -> str:
        """Why these cannot be in one manifest with the newest document."""
        for timeline_id, shape in self._needed.items():
            if timeline_id not in timelines or timelines[timeline_id].shape != shape:
                return f"the layers of timeline {timeline_id} are not copied yet"
        for timeline_id, one in timelines.items():
            if ancestor := timelines.get(one.base.ancestor):
                if ancestor.wal.continuing(ancestor.base.lsn)[1] < one.base.ancestor_lsn:
                    self._unread.add(one.base.ancestor)
                    self._short.add(one.base.ancestor)
                    return f"the bucket does not have timeline {one.base.ancestor} up to {format_lsn(one.base.ancestor_lsn)}"
            elif one.base.ancestor:
                self._short.add(timeline_id)
                return f"the index of timeline {timeline_id} names an ancestor that the control plane does not know"
        return ""

    def _end_lsn(self, timeline_id: str) -> int:
        known = self._in_head.get(timeline_id)
        if self._manifest is None or known is None or known.shape != self._needed.get(timeline_id):
            return 0
        return self._manifest.timelines[timeline_id].end_lsn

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
        return hash((*pages, *await self._site.wal.list_objects(f"{self.tenant}/")))

    def _outdated(self) -> set[str]:
        known = self._newest
        return {i for i, shape in self._needed.items() if i in self._short or i not in known or known[i].shape != shape}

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
        fresh: dict[str, _Timeline] = {}
        for timeline_id, index in indexes.items():
            try:
                fresh[timeline_id] = await self._copy_base(timeline_id, needed[timeline_id], index)
            except (ObjectNotFound, CorruptionError) as error:
                failures[timeline_id] = error
        for timeline_id, failure in failures.items():
            if timeline_id in self._needed:  # otherwise it was deleted meanwhile
                raise failure
        self._newest = {i: one for i, one in (self._newest | fresh).items() if i in self._needed}
        self._progress.clear()
        self._short.clear()
        self._unread |= fresh.keys()

    async def _copy_base(self, timeline_id: str, shape: Shape, index: Index) -> _Timeline:
        before, name = self._newest.get(timeline_id), (timeline_id, shape[1])
        if before is not None and before.shape[1] != shape[1]:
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
        segments = await done.wal.copy_history(parsed.disk_consistent_lsn, done.segments)
        ancestor = str(parsed.ancestor_timeline or "")
        base = Base(pages, segments, parsed.disk_consistent_lsn, index.owner.generation, ancestor, parsed.ancestor_lsn)
        blob = await self._store.keep(self.directory, encode(base), before.blob if before else None)
        return _Timeline(shape, base, blob, done.wal)

    # -- shared

    def _begin(self) -> None:
        self._working += 1
        if self.unsettled is None:
            self.unsettled = self._store.number

    def _settle(self) -> None:
        """Expiry may judge our blobs once we hold none that the manifest lacks."""
        if self._working or self._progress or self._manifest is None:
            return
        for timeline_id, one in self._newest.items():
            if timeline_id not in self._needed:
                continue
            if one is not self._in_head.get(timeline_id) or one.wal.tail != self._manifest.timelines[timeline_id].wal:
                return
        self.unsettled = None

    def _ttid(self, timeline_id: str) -> TenantTimelineId:
        return TenantTimelineId(TenantId.parse(self.tenant), TimelineId.parse(timeline_id))

    def _wal_copy(self, timeline_id: str, tail: dict[str, Blob]) -> WalCopy:
        return WalCopy(self._site.wal, self._store, self._ttid(timeline_id), tail)
