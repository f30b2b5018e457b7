"""The usage of a project: totals from the readings of meters, and the last known sizes. Pure.

Invariant: the totals are kept together with the highest reading of each meter that they include. So a reading may be added
again, late, or to an older copy, and counts once.
"""

import msgspec
from msgspec.structs import replace

from neon_services.control_plane.state.consumption import History
from neon_services.control_plane.state.model import Project
from neon_services.protocols.usage import METER_LIFE_S, Counters, Meter, TimelineUsage


class ProjectUsage(msgspec.Struct, omit_defaults=True):
    """A project's usage since its creation."""

    total: Counters = Counters()  #: including deleted branches
    branches: dict[str, Counters] = {}
    meters: dict[str, Meter] = {}
    timelines: dict[str, TimelineUsage] = {}
    #: It had used ``byte_hours`` by ``accrued_at``, and has stored ``accruing_bytes`` since.
    byte_hours: float = 0
    accrued_at: float = 0
    accruing_bytes: int = 0
    history: History = msgspec.field(default_factory=History)

    def add(self, meter_id: str, reading: Meter) -> None:
        """Count what is new in a reading."""
        known = self.meters.get(meter_id) or replace(reading, counters=Counters())
        if (reading.counters, reading.branch) != (known.counters, known.branch):
            used = reading.counters.beyond(known.counters)
            self.total = self.total.plus(used)
            self.history.add(reading.changed_at, used)
            self.branches[reading.branch] = self.branches.get(reading.branch, Counters()).plus(used)
            self.meters[meter_id] = replace(reading, counters=reading.counters.at_least(known.counters))

    def set_sizes(self, timeline_id: str, found: TimelineUsage) -> None:
        """Take a pageserver's figures. A logical size stays until a newer one is known."""
        known = self.timelines.get(timeline_id)
        if known is not None and found.logical_lsn != found.last_lsn and found.logical_lsn < known.logical_lsn:
            found = replace(found, logical_bytes=known.logical_bytes, logical_lsn=known.logical_lsn)
        self.timelines[timeline_id] = found

    def sizes(self, project: Project) -> dict[str, TimelineUsage]:
        """Return the known sizes of the project's existing timelines."""
        return {i: self.timelines[i] for i, one in project.timelines.items() if i in self.timelines and not one.deleted_at}

    def lost_objects(self, project: Project, timeline_id: str) -> int:
        """Count the lost objects of a timeline and its ancestors."""
        total = 0
        while timeline_id in project.timelines:
            total += self.timelines[timeline_id].lost_objects if timeline_id in self.timelines else 0
            timeline_id = project.timelines[timeline_id].ancestor or ""
        return total

    def synthetic_bytes(self, project: Project) -> int | None:
        """Return an estimate that does not depend on compression or compaction: the data once, and the retained WAL."""
        total, sizes = 0, self.sizes(project)
        for timeline_id, found in sizes.items():
            changed = found.cutoff_lsn - found.start_lsn
            if project.timelines[timeline_id].ancestor:
                total += min(changed, found.logical_bytes or changed)
            elif found.logical_bytes is None:
                return None
            else:
                total += found.logical_bytes
            total += max(0, found.last_lsn - found.cutoff_lsn)
        return total if sizes else None

    def logical_bytes(self, project: Project) -> int:
        """Return the sum of the logical sizes of the project's branches."""
        sizes = self.sizes(project)
        return sum(sizes[one.timeline].logical_bytes or 0 for one in project.branches.values() if one.timeline in sizes)

    def byte_hours_at(self, now: float) -> float:
        """Return the stored size, integrated over time."""
        return self.byte_hours + self.accruing_bytes * max(0, now - self.accrued_at) / 3600

    def settle(self, project: Project, now: float) -> None:
        """Drop what was deleted, and accrue at the present size from now on. For an idle project, nothing changes."""
        self.timelines = self.sizes(project)
        self.branches = {i: counters for i, counters in self.branches.items() if i in project.branches}
        self.meters = {
            i: meter
            for i, meter in self.meters.items()
            # as long as its source may report it again
            if meter.branch in project.branches or i in project.timelines or meter.changed_at > now - 2 * METER_LIFE_S
        }
        self.history.set_sizes(now, self.synthetic_bytes(project) or 0, self.logical_bytes(project))
        stored = sum(found.stored_bytes for found in self.timelines.values())
        if stored != self.accruing_bytes:
            self.byte_hours, self.accrued_at, self.accruing_bytes = self.byte_hours_at(now), max(now, self.accrued_at), stored
