"""Collects usage from the nodes in the background, so that requests read it from memory, and keeps it in the bucket.

Only quotas and placement rest on it, and they may act late. So it is not in the log, and any control plane may replace the
object. Nodes report cumulative readings: what one control plane overwrites of another's work is counted again from
the next report (state/usage.py).
"""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Mapping

import msgspec

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.heartbeats import NodeWatch
from neon_services.control_plane.nodes.usage import ask_compute_host, ask_pageserver
from neon_services.control_plane.state.log import ControlLog, decode_object, encode_object
from neon_services.control_plane.state.model import Project, State
from neon_services.control_plane.state.usage import ProjectUsage
from neon_services.control_plane.state.wal_rates import WalRates
from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import parse_lsn
from neon_services.ground.remote_storage import ObjectNotFound, RemoteStorage
from neon_services.protocols.differences import Copy
from neon_services.protocols.usage import Counters, Meter, TimelineUsage

log = logging.getLogger(__name__)

KEY = "control/usage.json"
POLL_S = 5.0
SAVE_S = 60.0
_SAVED_PER_PERIOD = 1000  # projects: a save rewrites all
_MEASURED_AT_ONCE = 2000
_ALL_METERS_S = 600  # in between, only those that have changed are fetched
_OVERLAP_S = 60  # a reading is dated before it is counted


async def _read(storage: RemoteStorage) -> dict[str, ProjectUsage] | None:
    """Read the saved usage, or return None if the object is missing or corrupt. Raises RemoteStorageError."""
    try:
        return msgspec.convert(decode_object(KEY, await storage.get(KEY)), dict[str, ProjectUsage])
    except ObjectNotFound:
        return None
    except (CorruptionError, msgspec.ValidationError):
        log.error("object %s is corrupt: it is rewritten from what this control plane and the nodes still know", KEY)
        return None


def _unmeasured(project: Project, usage: ProjectUsage) -> list[str]:
    """Return the timelines whose logical size is not known at their end."""
    return [
        timeline_id
        for timeline_id, timeline in project.timelines.items()
        if timeline.ready and not timeline.deleted_at
        if (known := usage.timelines.get(timeline_id)) is None or known.logical_lsn != known.last_lsn
    ]


class UsageLedger:
    """One control plane's view of usage: the object in the bucket, and what nodes have reported since it was saved."""

    def __init__(self) -> None:
        self._projects: dict[str, ProjectUsage] = {}
        self._unsaved: dict[tuple[str, str, str], Meter] = {}  # by project, meter and branch: a restore changes that
        self._unsaved_sizes: dict[tuple[str, str], TimelineUsage] = {}  # by project and timeline
        self._lost_wal: Mapping[str, int] = {}  # by timeline
        self._polled: dict[str, tuple[float, float]] = {}  # by compute host: the last poll, and the last one of all meters
        self._absent: dict[str, set[str]] = {}  # by project: the timelines that its pageserver lacked at the last poll
        self._reports: dict[int, Copy[dict[str, TimelineUsage]]] = {}  # by pageserver
        self._counted: dict[str, tuple[Project | None, object]] = {}  # polls skip a project until it or its report changes
        self.wal_rates = WalRates()

    def of(self, project_id: str) -> ProjectUsage:
        """Return the project's last known usage."""
        return self._projects.get(project_id) or self._projects.setdefault(project_id, ProjectUsage())

    def lost_objects(self, project_id: str, project: Project, timeline_id: str) -> int:
        """Count the lost objects that a timeline needs: its own WAL, and the layers and indexes of it and its ancestors."""
        lacks_index = timeline_id in self._absent.get(project_id, ())
        return self.of(project_id).lost_objects(project, timeline_id) + lacks_index + self._lost_wal.get(timeline_id, 0)

    def losses(self, state: State) -> Counter[str]:
        """Count the lost objects of each timeline that has lost any, without those of its ancestors."""
        found = Counter(self._lost_wal)
        suspects = {i for i, usage in self._projects.items() for sizes in usage.timelines.values() if sizes.lost_objects}
        for project_id in sorted((suspects | {i for i, absent in self._absent.items() if absent}) & state.projects.keys()):
            project = state.projects[project_id]
            found.update(
                {i: sizes.lost_objects for i, sizes in self.of(project_id).sizes(project).items() if sizes.lost_objects}
            )
            found.update(self._absent.get(project_id, ()) if not project.deleting else ())
        return found

    async def load(self, storage: RemoteStorage) -> None:
        """Load the saved usage when the control plane starts. Raises RemoteStorageError."""
        self._projects = await _read(storage) or {}
        self.wal_rates.estimates = dict.fromkeys(self._projects, math.inf)

    async def keep_polling(self, control_log: ControlLog, nodes: NodeClient, watch: NodeWatch | None = None) -> None:
        """Poll the nodes for usage periodically, until cancelled."""
        while True:
            await self.poll(control_log.state, nodes, watch)
            await asyncio.sleep(POLL_S)

    async def keep_saving(self, control_log: ControlLog) -> None:
        """Save the usage to the bucket periodically, until cancelled. Raises RemoteStorageError."""
        while True:
            await asyncio.sleep(SAVE_S * max(1, len(self._projects) / _SAVED_PER_PERIOD))
            await self.save(control_log)

    async def poll(self, state: State, nodes: NodeClient, watch: NodeWatch | None = None) -> None:
        """Ask each compute host and pageserver once for usage. ``watch`` has already asked the safekeepers."""
        self._lost_wal = {} if watch is None else watch.latest[1].lost_wal
        asked = [self._poll_host(state, nodes, name) for name in state.compute_hosts]
        asked += [self._poll_pageserver(state, nodes, node_id) for node_id in state.pageservers]
        for error in await asyncio.gather(*asked, return_exceptions=True):
            if isinstance(error, NodeError):
                log.debug("keeping the last known usage: %s", error)  # heartbeats and alerts report a node that is down
            elif error is not None:
                raise error
        if self.wal_rates.is_due(now := time.monotonic()):
            self.wal_rates.note({i: usage.total.written_bytes for i, usage in self._projects.items()}, now)

    def _add(self, meter_id: str, reading: Meter) -> None:
        self.of(reading.project).add(meter_id, reading)
        self._unsaved[reading.project, meter_id, reading.branch] = reading

    async def _poll_host(self, state: State, nodes: NodeClient, name: str) -> None:
        now = time.monotonic()
        last_at, all_at = self._polled.get(name, (now, -math.inf))
        within_s = None if now > all_at + _ALL_METERS_S else math.ceil(now - last_at) + _OVERLAP_S
        usage = await ask_compute_host(nodes, name, state.compute_hosts[name], within_s)
        self._polled[name] = now, now if within_s is None else all_at
        for meter_id, reading in usage.meters.items():
            if reading.project in state.projects:
                self._add(meter_id, reading)

    async def _poll_pageserver(self, state: State, nodes: NodeClient, node_id: int) -> None:
        copy = self._reports.setdefault(node_id, Copy())
        projects = {i: project for i, project in state.peek() if project.pageserver == node_id and not project.deleting}
        uncounted = (i for i, project in projects.items() if self._counted.get(i, (None,))[0] is not project)
        stale = [timeline_id for i in uncounted for timeline_id in _unmeasured(projects[i], self.of(i))]
        report = await ask_pageserver(nodes, state.pageservers[node_id], stale[-_MEASURED_AT_ONCE:], copy.cursor)
        copy.update(report.tenants, {"cursor": report.cursor, "is_partial": report.is_partial})
        now = time.time()
        for project_id, project in projects.items():
            reported, counted = copy.entries.get(project.tenant), self._counted.get(project_id)
            if counted and counted[0] is project and counted[1] is reported:
                continue
            usage, timelines = self.of(project_id), reported or {}
            if reported is not None:
                ready = {i for i, timeline in project.timelines.items() if timeline.ready and i not in timelines}
                self._absent[project_id] = ready and ready.difference(project.unwanted_timelines())
            for timeline_id, sizes in timelines.items():
                usage.set_sizes(timeline_id, sizes)
                self._unsaved_sizes[project_id, timeline_id] = usage.timelines[timeline_id]
            for branch_id, branch in project.branches.items():
                if found := timelines.get(branch.timeline):
                    timeline = project.timelines[branch.timeline]
                    is_branch = timeline.ancestor or timeline.ancestor_lsn  # a detached one has only the latter
                    upgraded_at = parse_lsn(timeline.first_lsn or "0/0") if is_branch else 0  # that skips LSNs
                    written = Counters(written_bytes=max(0, found.last_lsn - max(found.start_lsn, upgraded_at)))
                    self._add(branch.timeline, Meter(project_id, branch_id, written, now))
            self._counted[project_id] = None if _unmeasured(project, usage) else project, reported

    async def save(self, control_log: ControlLog) -> None:
        """Merge with the object in the bucket, and write that if it changes. Raises RemoteStorageError."""
        stored = await _read(control_log.storage)
        state, now = await control_log.read(), time.time()  # afterwards, so that a new branch is not taken for a deleted one
        before, readings, sizes = msgspec.to_builtins(stored or {}), dict(self._unsaved), dict(self._unsaved_sizes)
        if stored is not None:
            self._projects = stored
        self._counted = {}  # another control plane may have overwritten what was counted
        for (project_id, meter_id, _), reading in readings.items():
            self.of(project_id).add(meter_id, reading)
        for (project_id, timeline_id), found in sizes.items():
            self.of(project_id).set_sizes(timeline_id, found)
        self._absent = {i: absent for i, absent in self._absent.items() if i in state.projects}
        self._projects = {i: usage for i, usage in self._projects.items() if i in state.projects}
        for project_id, usage in self._projects.items():
            usage.settle(state.projects[project_id], now)
        if (after := msgspec.to_builtins(self._projects)) != before:
            await control_log.storage.put(KEY, encode_object(after))
        self._unsaved = {key: reading for key, reading in self._unsaved.items() if reading is not readings.get(key)}
        self._unsaved_sizes = {key: found for key, found in self._unsaved_sizes.items() if found is not sizes.get(key)}
