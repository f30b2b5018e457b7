"""The timelines of an attached tenant shard: what they share, where their files are, and how one is made from its index.

tenant.py loads, changes and deletes them, timeline_creation.py makes new ones.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

from neon_services.ground.admission import Admission
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.lsn import Lsn
from neon_services.ground.remote_storage import RemoteStorage
from neon_services.pageserver.layers.layer import LayerEnvironment
from neon_services.pageserver.layers.owner import LayerOwner
from neon_services.pageserver.layers.shard import TenantShardId
from neon_services.pageserver.location_config import LocationConf, TenantConf
from neon_services.pageserver.read.reconstruct import Reconstructor
from neon_services.pageserver.remote.index_part import IndexPart
from neon_services.pageserver.timeline.timeline import Timeline, TimelineResources


class TimelineFactory(Protocol):
    """Makes the object of a timeline that is to be filled."""

    def __call__(self, initdb_lsn: Lsn, *, first_lsn: Lsn | None = None, pg_version: int | None = None) -> Timeline:
        """Return an empty timeline that is readable from ``initdb_lsn``. Values may be ingested from ``first_lsn`` on."""


class TimelineServices(Protocol):
    """The services that the code above the storage engine provides for a timeline."""

    async def bootstrap(
        self, shard: TenantShardId, timeline_id: TimelineId, pg_version: int, make: TimelineFactory
    ) -> Timeline:
        """Run initdb, call ``make(initdb_lsn)`` and import the data directory into the timeline."""

    def activated(self, timeline: Timeline) -> None:
        """Start receiving WAL for a timeline that has become active."""

    async def stopping(self, timeline: Timeline) -> None:
        """Stop receiving WAL for a timeline that is about to stop."""


@dataclass(slots=True)
class NodeResources:
    """The resources that all tenants of the process share."""

    environment: LayerEnvironment
    reconstructor: Callable[[TenantId, int], Reconstructor]  #: returns the reconstructor for a tenant and a Postgres major
    remote: RemoteStorage
    services: TimelineServices
    node_conf: dict[str, Any] = field(default_factory=dict)
    needs_validation: bool = False  #: a control plane exists, and may give a tenant to another node
    loads: Admission = field(default_factory=lambda: Admission(8))  #: more at once would only delay the reads of clients
    #: How many indexes of one tenant are read at a time; a timeline that a compute asks for waits for those.
    indexes_at_once: int = 16


class TenantTimelines:
    """The timelines of one tenant shard in one generation."""

    def __init__(self, node: NodeResources, shard: TenantShardId, conf: LocationConf, directory: Path) -> None:
        assert conf.generation is not None
        self.node = node
        self.shard = shard
        self.conf = conf
        self.effective = TenantConf(conf.tenant_conf, node.node_conf)
        self.directory = directory
        self.timelines: dict[TimelineId, Timeline] = {}
        self.damaged: dict[TimelineId, str] = {}  #: timelines that exist and cannot be used, with the reason

    @property
    def generation(self) -> int:
        assert self.conf.generation is not None
        return self.conf.generation

    def get_timeline(self, timeline_id: TimelineId) -> Timeline:
        """A timeline that is here. Raises ApiError 404."""
        timeline = self.timelines.get(timeline_id)
        if timeline_id in self.damaged:
            raise ApiError(500, f"timeline {self.shard}/{timeline_id} cannot be used: {self.damaged[timeline_id]}")
        if timeline is None:
            raise ApiError(404, f"timeline {self.shard}/{timeline_id} was not found")
        return timeline

    def refuse_if_superseded(self, timeline: Timeline) -> None:
        """Raise ApiError if the tenant has a newer attachment, which would not know of timelines made or deleted here."""
        if timeline.uploads.superseded:
            raise ApiError(
                409, f"tenant {self.shard} is attached elsewhere with a newer generation: make and delete timelines there"
            )

    def make_timeline(self, timeline_id: TimelineId, index: IndexPart) -> Timeline:
        node = self.node
        self.make_directory(timeline_id)
        resources = TimelineResources(
            environment=node.environment,
            reconstructor=node.reconstructor(self.shard.tenant_id, index.pg_version),
            directory=self.timeline_directory(timeline_id),
            conf=self.effective,
            needs_validation=node.needs_validation,
        )
        ancestor = None if index.ancestor_timeline is None else self.timelines[index.ancestor_timeline]
        return Timeline(LayerOwner(self.shard, timeline_id, self.generation), index, resources, ancestor)

    def timeline_directory(self, timeline_id: TimelineId) -> Path:
        return self.directory / "timelines" / str(timeline_id)

    def make_directory(self, timeline_id: TimelineId) -> Path:
        directory, environment = self.timeline_directory(timeline_id), self.node.environment
        if not environment.disk.exists(directory):
            environment.disk.mkdir(directory)
            if environment.sync:
                environment.disk.sync_directory(directory.parent)
                environment.disk.sync_directory(self.directory)
        return directory

    def apply_mode(self, timeline: Timeline) -> None:
        timeline.uploads.set_mode(may_upload=self.conf.mode != "AttachedStale", may_delete=self.conf.mode == "AttachedSingle")
