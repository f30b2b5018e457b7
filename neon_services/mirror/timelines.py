"""How far each timeline of a project is copied, and whether the copies can form a manifest. Nothing here does I/O."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from neon_services.ground.lsn import format_lsn
from neon_services.mirror.formats import Base, Blob, TimelineManifest
from neon_services.mirror.wal import WalCopy


class Shape(NamedTuple):
    """The fields of a timeline that a base depends on. A base is useless once either field has changed."""

    ancestor: str
    lost_at: float


@dataclass(frozen=True, slots=True)
class Version:
    """A copied base, and the WAL that continues it."""

    shape: Shape
    base: Base
    blob: Blob
    wal: WalCopy


class Published(NamedTuple):
    """A timeline's version and entry in the project's manifest."""

    version: Version
    entry: TimelineManifest


class Commit(NamedTuple):
    lsn: int
    known_since: float


class State(Enum):
    UNNEEDED = auto()  #: the newest document does without the timeline
    NO_BASE = auto()  #: none is copied, or only one of another shape
    BASE_BEHIND = auto()  #: WAL alone has not brought the copy up to date, and a newer index may
    STREAMING = auto()  #: only new WAL has to be copied


@dataclass(slots=True)
class TimelineCopy:
    needed: Shape | None = None  #: the shape that the newest document requires
    newest: Version | None = None
    published: Published | None = None
    missing_commit: Commit | None = None  #: the oldest that a control plane has reported and the manifest lacks
    poll_until: float = 0.0
    must_list_wal: bool = False
    is_base_behind: bool = False

    @property
    def state(self) -> State:
        if self.needed is None:
            return State.UNNEEDED
        if self.newest is None or self.newest.shape != self.needed:
            return State.NO_BASE
        return State.BASE_BEHIND if self.is_base_behind else State.STREAMING

    @property
    def end_lsn(self) -> int:
        """Return the LSN up to which the manifest has the timeline in the needed shape, or 0."""
        return self.published.entry.end_lsn if self.published and self.published.version.shape == self.needed else 0

    @property
    def versions(self) -> list[Version]:
        """Return the versions in use, the newest last."""
        return [one for one in (self.published.version if self.published else None, self.newest) if one is not None]

    @property
    def has_unpublished_blobs(self) -> bool:
        """Whether a later manifest may name blobs that are stored already, and that the present one does not name."""
        if self.needed is None or self.newest is None:
            return False
        if self.published is None or self.published.version is not self.newest:
            return True
        return self.newest.wal.tail != self.published.entry.wal

    def begin_pass(self, committed_lsn: int, now: float) -> None:
        """Decide whether this pass lists the WAL. To save requests, WAL is listed only while a commit is missing, and for a
        while after new WAL.
        """
        if self.needed is None:
            self.missing_commit = None
        elif self.missing_commit is None and committed_lsn > self.end_lsn:
            self.missing_commit = Commit(committed_lsn, now)
        if self.poll_until <= now:
            self.poll_until = 0.0
        if self.missing_commit or self.poll_until:
            self.must_list_wal = True

    def end_refresh(self, fresh: Version | None) -> None:
        """Record a refresh of the project, which may have copied a base of this timeline."""
        self.newest = (fresh or self.newest) if self.needed else None
        self.is_base_behind = False
        self.must_list_wal |= fresh is not None

    def publish(self, published: Published | None, *, has_advanced: bool, poll_until: float) -> None:
        """Record a manifest that is stored."""
        self.published = published
        if self.missing_commit and self.missing_commit.lsn <= self.end_lsn:
            self.missing_commit = None
        if has_advanced:
            self.poll_until = poll_until
        elif self.missing_commit:
            self.is_base_behind = True


class Lack(Enum):
    BASE = "the layers of timeline {timeline} are not copied yet"
    BRANCH_POINT = "the bucket does not have timeline {timeline} up to {lsn}"
    KNOWN_ANCESTOR = "the index of timeline {timeline} names an ancestor that the control plane does not know"


class Obstacle(NamedTuple):
    lack: Lack
    timeline_id: str
    lsn: int = 0

    def __str__(self) -> str:
        return self.lack.value.format(timeline=self.timeline_id, lsn=format_lsn(self.lsn))


def find_obstacle(needed: Mapping[str, Shape], versions: Mapping[str, Version]) -> Obstacle | None:
    """Return why these versions cannot be in one manifest with the document that needs these timelines, or None if they can."""
    for timeline_id, shape in needed.items():
        if timeline_id not in versions or versions[timeline_id].shape != shape:
            return Obstacle(Lack.BASE, timeline_id)
    for timeline_id, one in versions.items():
        if ancestor := versions.get(one.base.ancestor):
            if ancestor.wal.continuing(ancestor.base.lsn)[1] < one.base.ancestor_lsn:
                return Obstacle(Lack.BRANCH_POINT, one.base.ancestor, one.base.ancestor_lsn)
        elif one.base.ancestor:
            return Obstacle(Lack.KNOWN_ANCESTOR, timeline_id)
    return None
