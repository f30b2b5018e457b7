"""The mirror's loop: read the control log, have the projects copied, and write a restore point if anything has changed.

Invariants: nothing is written to the source. No point has an older state of the control log than the one before it. No project
waits for another one.
"""

import asyncio
import logging
import random
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec

from neon_services.control_plane.reconcile.commit_watermarks import Notes, read_notes
from neon_services.control_plane.state.log import ControlLog
from neon_services.ground.errors import CorruptionError, NeonError
from neon_services.ground.storage.filling import read_filling
from neon_services.ground.supervision import report_failure
from neon_services.mirror.formats import Point, encode
from neon_services.mirror.jobs import Jobs
from neon_services.mirror.points import ClusterPart, cluster_state, next_point
from neon_services.mirror.project import ProjectCopy
from neon_services.mirror.records import RecordsCopy
from neon_services.mirror.site import Site
from neon_services.mirror.store import OF_CLUSTER, Store, Superseded
from neon_services.protocols.health import MIRROR_LAG_MAX_S

log = logging.getLogger(__name__)

INTERVAL_S = 12.0
SWEEP_S = 300.0  # all of a project's objects are listed this often
_IDLE_PER_SWEEP = 24  # with more projects, idle ones are listed less often: the cluster makes no request for them
_REFRESHES_AT_ONCE, _LAYERS_AT_ONCE = 8, 3
_ADVICE = "see docs/operate/corruption.md, or give the mirror of another cluster a new prefix"


class _LogReader(ControlLog):
    async def read_checked(self) -> None:
        """Tells an emptied bucket from a log without new entries. Raises CorruptionError, RemoteStorageError."""
        await self.read()
        if not await self._is_same_log():
            raise self._another_log()


class Replicator:
    def __init__(self, site: Site, store: Store, interval_s: float = INTERVAL_S, sweep_s: float = SWEEP_S) -> None:
        self._site, self._store, self._interval_s, self._sweep_s = site, store, interval_s, sweep_s
        self.point: Point | None = None  #: the newest
        self._projects: dict[str, tuple[ProjectCopy, Jobs]] = {}
        self._records, self._of_records = RecordsCopy(site, store, None), Jobs("the audit log and usage")
        self._log: _LogReader | None = None
        self._notes, self._nodes = Notes(), dict[str, Any]()
        self._unconfirmed: Point | None = None
        self._is_resumed = False
        self._error = "it has just started"
        self._current_at = time.monotonic()  # the newest point has all that was known then
        self._memory, self._refreshing = asyncio.Semaphore(_LAYERS_AT_ONCE), asyncio.Semaphore(_REFRESHES_AT_ONCE)

    @property
    def lag_s(self) -> float:
        return time.monotonic() - self._current_at

    @property
    def works(self) -> bool:
        """Whether the last pass has read the source, and the newest point is of that source."""
        return not self._error and self.point is not None and self.point.source == self._site.place

    @property
    def tenants(self) -> set[str]:
        return {copy.tenant for copy, _ in self._projects.values()}

    def problems(self) -> Iterator[str]:
        if self._error:
            yield self._error
        if problem := self._of_records.problem or self._records.corruption:
            yield f"{self._of_records.subject}: {problem}"
        for copy, jobs in self._projects.values():
            if problem := jobs.problem or copy.corruption:
                yield f"{jobs.subject}: {problem}"
            elif (copy.lag_s or 0) > MIRROR_LAG_MAX_S:
                yield f"{jobs.subject}: {copy.waits_for or 'its latest commits are not in the bucket, or not copied yet'}"

    def copy_again(self, directory: str) -> None:
        """Start the copy of a directory again, because the mirror has lost blobs of it."""
        if directory == OF_CLUSTER:
            self._of_records.cancel()
            self._records, self._of_records = RecordsCopy(self._site, self._store, None), Jobs(self._of_records.subject)
            if self.point is not None:
                lost = msgspec.structs.replace(self.point.state, digest="")
                self.point = msgspec.structs.replace(self.point, state=lost, notes=lost)
        for project_id, (copy, jobs) in self._projects.items():
            if copy.directory == directory:
                jobs.cancel()
                self._projects[project_id] = self._new(copy.tenant, jobs.subject)
                self._projects[project_id][0].blob = copy.blob

    async def run(self) -> None:
        """Run mirroring passes until cancelled."""
        try:
            while True:
                began = time.monotonic()
                try:
                    await self._pass(began)
                    self._error = ""
                except NeonError as error:
                    if self._error != str(error):
                        report_failure("mirroring", error, then="; retrying")
                    self._error = str(error)
                    self._is_resumed &= not isinstance(error, Superseded)
                await asyncio.sleep(began + self._interval_s - time.monotonic())
        finally:
            self._cancel()

    def _cancel(self) -> None:
        for jobs in (self._of_records, *(jobs for _, jobs in self._projects.values())):
            jobs.cancel()

    async def _pass(self, began: float) -> None:
        if not self._is_resumed:
            await self._resume()
        await self._confirm()
        if self.point is not None:
            await self._store.check_present(self.point)
        await self._notice_restore()
        control = await self._read_log()
        await self._read_notes(control)
        self._dispatch(control, began)
        await self._wait_for_jobs(began + self._interval_s / 2)
        behind = [copy.behind_since for copy, _ in self._projects.values()]
        await self._write_point(control)
        self._current_at = min(since for since in (began, *behind) if since is not None)

    async def _resume(self) -> None:
        self._cancel()
        numbers = await self._store.numbers()
        self._store.number = max(numbers, default=0)
        self.point, self._unconfirmed = await self._store.point_at(numbers), None
        self._projects, self._of_records = {}, Jobs(self._of_records.subject)
        self._records = RecordsCopy(self._site, self._store, self.point.records if self.point else None)
        if self.point is not None:
            try:
                self._nodes = await self._store.load(self.point.state, dict[str, Any])
                self._notes = (
                    await self._store.load(self.point.notes, Notes) if self.point.source == self._site.place else Notes()
                )
            except CorruptionError as error:
                log.error("%s: copying it again", error)
                self.copy_again(OF_CLUSTER)
        self._is_resumed = True

    async def _notice_restore(self) -> None:
        """Detect that the source bucket was filled from a mirror.

        It then has another history, even if it is in the same place.
        """
        location = self._site.place.partition("+")[0]
        try:
            filling = await read_filling(self._site.control)
        except CorruptionError:
            filling = None
        if filling is not None and not filling.complete:
            raise CorruptionError(f"the {filling.request} into the cluster's bucket is not complete")
        if filling is not None:
            place = f"{location}+{filling.point}"
        else:  # the object may have been lost with others
            place = self.point.source if self.point and self.point.source.startswith(location) else self._site.place
        if place != self._site.place:
            self._site, self._log = replace(self._site, place=place), None
            await self._resume()

    async def _read_log(self) -> _LogReader:
        control, self._log = self._log or _LogReader(self._site.control, writer="mirror"), None
        try:
            await control.read_checked()
        except CorruptionError:  # the next reader begins at a snapshot, which a repair may have written
            raise CorruptionError(f"the cluster's control log is corrupt or incomplete; {_ADVICE}") from None
        except NeonError:
            self._log = control
            raise
        seen = self.point.log_number if self.point is not None and self.point.source == self._site.place else 1
        if control.number < seen:
            raise CorruptionError(f"the cluster's control log ends at entry {control.number}, before entry {seen}; {_ADVICE}")
        self._log = control
        return control

    async def _read_notes(self, control: ControlLog) -> None:
        """Read the source's notes.

        Keep commit positions that the source has lost, because a recovery needs them to report the data loss.
        """
        new, old = await read_notes(self._site.control), self._notes
        timelines = {timeline_id for _, project in control.state.peek() for timeline_id in project.timelines}
        merged = (old.latest | new.latest, old.lost | new.lost)
        self._notes = Notes(*({i: note for i, note in notes.items() if i in timelines} for notes in merged))

    def _new(self, tenant: str, subject: str) -> tuple[ProjectCopy, Jobs]:
        return ProjectCopy(self._site, self._store, tenant, self._memory), Jobs(subject)

    def _dispatch(self, control: ControlLog, now: float) -> None:
        for project_id in self._projects.keys() - control.state.projects.keys():
            self._projects.pop(project_id)[1].cancel()
        for project_id, project in control.state.peek():
            if project_id not in self._projects:
                copy, jobs = self._projects[project_id] = self._new(project.tenant, f"project {project.name}")
                copy.blob = self.point.projects.get(project_id) if self.point else None
                jobs.must_resume = copy.blob is not None
            copy, jobs = self._projects[project_id]
            copy.tell(control.document["projects"][project_id], project, self._notes.latest)
            if copy.is_written:
                jobs.sweep_at = min(jobs.sweep_at, now + self._sweep_s)
            if jobs.must_resume or copy.must_refresh or now >= jobs.sweep_at:
                jobs.begin("copying layers", partial(self._refresh, copy, jobs))
            if not jobs.must_resume and copy.must_copy_wal:
                jobs.begin("copying WAL", copy.copy_wal)
        if now >= self._of_records.sweep_at:
            self._of_records.begin("copying", self._refresh_records)

    async def _refresh(self, copy: ProjectCopy, jobs: Jobs) -> None:
        async with self._refreshing:
            if jobs.must_resume:
                try:
                    await copy.resume()
                except CorruptionError as error:
                    log.error("%s: copying %s again", error, jobs.subject)
                jobs.must_resume = False
            if copy.must_refresh:
                await copy.refresh(everything=False)
            if time.monotonic() >= jobs.sweep_at:
                await self._sweep(copy, jobs)
        if copy.must_copy_wal:
            jobs.begin("copying WAL", copy.copy_wal)

    async def _sweep(self, copy: ProjectCopy, jobs: Jobs) -> None:
        """Refresh all of a project, and schedule the next sweep.

        A failure is not retried at once, because that would read a corrupt layer again and again.
        """
        delay_s = self._sweep_s * random.uniform(0.8, 1)  # so that projects drift apart
        await jobs.attempt("sweeping", partial(copy.refresh, everything=True))
        jobs.sweep_at = time.monotonic() + delay_s * (
            0.2 if "sweeping" in jobs.errors else max(1, len(self._projects) / _IDLE_PER_SWEEP)
        )

    async def _refresh_records(self) -> None:
        records, jobs = self._records, self._of_records
        try:
            await records.refresh()
        except CorruptionError:  # of the mirror's own blobs
            records.blob = None
            raise
        jobs.sweep_at = time.monotonic() + self._sweep_s

    async def _wait_for_jobs(self, deadline: float) -> None:
        """Wait for the running jobs until the deadline. A job that ends later contributes to the next point."""
        everything = (self._of_records, *(jobs for _, jobs in self._projects.values()))
        while (tasks := [task for jobs in everything for task in jobs.tasks.values()]) and time.monotonic() < deadline:
            await asyncio.wait(tasks, timeout=max(deadline - time.monotonic(), 0.001))

    async def _write_point(self, control: ControlLog) -> None:
        before, is_any_behind = self.point, any(copy.behind_since for copy, _ in self._projects.values())
        state = cluster_state(control.document, self._nodes, is_any_behind=is_any_behind)
        of_state = await self._store.keep(OF_CLUSTER, encode(state), before.state if before else None)
        of_notes = await self._store.keep(OF_CLUSTER, encode(self._notes), before.notes if before else None)
        if self._records.blob is None or before is not self.point:  # copy_again() may have run meanwhile
            return
        cluster = ClusterPart(self._site.place, control.number, of_state, of_notes, self._records.blob, self._records.unsettled)
        projects = {i: self._projects[i][0].part(project.name) for i, project in control.state.peek()}
        if point := next_point(before, self._store.number + 1, time.time(), cluster, projects):
            self._unconfirmed, self._nodes = point, state
            await self._confirm()

    async def _confirm(self) -> None:
        """Write the unconfirmed restore point.

        After an error the same point is written again, because the first write may still land.
        """
        if self._unconfirmed is not None:
            await self._store.add_point(self._unconfirmed)
            self.point, self._unconfirmed = self._unconfirmed, None
