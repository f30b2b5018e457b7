"""Starts the jobs of ``protocols/row_history.py`` on compute hosts, and asks for their reports. They are not in the log."""

import hashlib
import re
import secrets
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from neon_services.control_plane.nodes.client import NodeClient, NodeError
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.nodes.specs import make_request, make_spec
from neon_services.control_plane.nodes.timelines import TimelineKeeper
from neon_services.control_plane.state.model import Endpoint, Refused, State
from neon_services.control_plane.state.placement import usable_compute_hosts
from neon_services.ground.auth import Scope
from neon_services.ground.lsn import parse_lsn
from neon_services.protocols.row_history import JOB_PREFIX, Moment, Order, Source, Stretch

_NO_TIMELINE = "0" * 32
_UNITS_MIN = 1.0
_TIMEOUT_S = 15.0


def _tag(host: str) -> str:
    """Return the host's tag, which is part of a job's ID, so that every control plane can find the job's host."""
    return hashlib.sha256(host.encode()).hexdigest()[:8]


@dataclass(frozen=True, slots=True)
class HistoryJobs:
    """Starts and reads the history jobs of one caller on one branch."""

    nodes: NodeClient
    timelines: TimelineKeeper
    computes: Computes
    state: State
    project_id: str
    branch_id: str
    caller: str

    async def end_of(self, timeline: str) -> Moment:
        project = self.state.project(self.project_id)
        return Moment(timeline, parse_lsn(await self.timelines.last_commit(self.state, project, timeline, may_wake=True)))

    async def bounds(self, timeline: str) -> tuple[int, int]:
        """Return the LSN at which a timeline's own WAL begins, and the oldest LSN at which it can be read."""
        project = self.state.project(self.project_id)
        url = f"{self.timelines.tenant_url(self.state, project)}/timeline/{timeline}"
        info = await self.nodes.call(Scope.PAGESERVER_API, "GET", url)
        first = parse_lsn(info["ancestor_lsn"] or info["initdb_lsn"])
        if not info["ancestor_lsn"]:  # safekeepers have none of the WAL that came with an import, or with initdb
            statuses = await self.timelines.at_safekeepers(self.state, project, timeline)
            first = max(first, *(parse_lsn(status["timeline_start_lsn"]) for status in statuses))
        return first, max(first, parse_lsn(info["min_readable_lsn"]), parse_lsn(project.timelines[timeline].first_lsn or "0/0"))

    async def between(self, one: Moment, other: Moment) -> tuple[list[Stretch], Moment | None]:
        """The WAL that only one of them has, and their last common moment unless that is one of them. Raises Refused."""
        timelines, lines = self.state.project(self.project_id).timelines, []
        for moment in (one, other):
            line = [Stretch(moment.timeline, 0, moment.lsn)]
            while (ancestor := timelines[line[-1].timeline].ancestor) in timelines:
                line[-1].start = (await self.bounds(line[-1].timeline))[0]
                line.append(Stretch(ancestor, 0, line[-1].start))
            lines.append({stretch.timeline: stretch for stretch in line})
        if (common := next((i for i in lines[0] if i in lines[1]), None)) is None:
            raise Refused(422, "the branches share no history, as after masking or a refresh: compare two related ones")
        fork = Moment(common, min(line[common].end for line in lines))
        sides = [[*list(line.values())[: list(line).index(common)], replace(line[common], start=fork.lsn)] for line in lines]
        sides = [[stretch for stretch in side if stretch.start < stretch.end] for side in sides]
        return sides[0] + sides[1], fork if all(sides) else None

    async def start(self, order: Order, only_on: str = "", mark: str = "") -> dict[str, Any]:
        """The job's status. ``only_on`` is a compute host, and the job's ID ends with ``mark``. Raises Refused, NodeError."""
        project = self.state.project(self.project_id)
        like = Endpoint(self.branch_id, "", 0, 0, read_only=True)
        if primary := project.endpoints.get(project.primary_of(self.branch_id) or ""):
            like.compute_units, like.preload = max(primary.compute_units, _UNITS_MIN), primary.preload
        places: list[Moment | Stretch] = [order.before, order.after, order.fork or order.after, *order.stretches]
        if len(majors := {project.timeline_major(place.timeline) for place in places}) > 1:
            raise Refused(422, "a major upgrade lies in between, across which rows cannot be compared or undone")
        for timeline in {place.timeline for place in places}:
            order.sources[timeline] = Source(self._spec(timeline, like), (await self.bounds(timeline))[0])
        body = make_request(project, like, order.sources[order.after.timeline].spec | {"history": msgspec.to_builtins(order)})
        self.computes.on_wake(self.project_id)
        problem = NodeError("no compute host takes endpoints of this Postgres major", 503)
        hosts = sorted(usable_compute_hosts(self.state, majors.pop()), key=lambda name: _tag(name + self.project_id))
        for host in [only_on] if only_on else hosts:
            try:
                return await self._ask(host, "POST", f"{JOB_PREFIX}{_tag(host)}{secrets.token_hex(6)}{mark}", body)
            except NodeError as error:
                if error.status in (400, 423):
                    raise Refused(error.status, error.reason) from error
                problem = error
        raise problem

    async def status(self, job_id: str, method: str = "GET") -> dict[str, Any]:
        """Return a job's status, after a short wait for its end.

        With the method DELETE, cancel the job. Raises Refused, NodeError.
        """
        for host in self.state.compute_hosts:
            if re.fullmatch(f"{JOB_PREFIX}{_tag(host)}[0-9a-f]+", job_id):
                try:
                    return await self._ask(host, method, job_id)
                except NodeError as error:
                    if error.status != 404:
                        raise
        raise Refused(404, "this history job is unknown, or its result has expired: ask again")

    async def _ask(self, host: str, method: str, job_id: str, body: Any = None) -> dict[str, Any]:
        url = f"{self.state.compute_hosts[host].url}/v1/endpoint/{job_id}/history"
        url += "?owner=" + quote(f"{self.branch_id} {self.caller}")
        return dict(await self.nodes.call_agent(host, method, url, body, timeout_s=_TIMEOUT_S))

    def _spec(self, timeline: str, like: Endpoint) -> dict[str, Any]:
        project = self.state.project(self.project_id)
        branch = replace(project.branch(self.branch_id), timeline=timeline)
        trial = replace(project, branches=project.branches | {self.branch_id: branch}, endpoints={"history": like})
        token = self.nodes.tokens.for_branch(project, timeline, _NO_TIMELINE)
        state = replace(self.state, projects={self.project_id: trial})
        return make_spec(state, self.project_id, "history", token, self.computes.cluster_settings)
