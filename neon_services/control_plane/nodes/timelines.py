"""Makes tenants and timelines on pageservers and safekeepers, and removes them.

Invariants: every step may be repeated, also by another control plane at the same time, and comes to the same end. A timeline
counts as ready only when a majority of its safekeepers and its pageserver have it; nobody writes to it before that.
"""

import asyncio
import logging
import time
from collections.abc import Coroutine
from datetime import datetime
from typing import Any
from urllib.parse import quote

import msgspec

from neon_services.control_plane.nodes.attachments import pageserver_url
from neon_services.control_plane.nodes.client import NodeClient, NodeError, safekeeper_url
from neon_services.control_plane.nodes.computes import Computes
from neon_services.control_plane.state.model import Missing, Project, Refused, State, Timeline
from neon_services.control_plane.state.placement import NoRoom
from neon_services.ground.auth import Scope
from neon_services.ground.lsn import MAX_LSN, branch_lsn, format_lsn, parse_lsn
from neon_services.protocols.api_errors import Cause
from neon_services.protocols.catalogs import StoredCatalog
from neon_services.protocols.follow import SourceState

log = logging.getLogger(__name__)

_CREATE_TIMEOUT_S = 120.0
_DETACH_TIMEOUT_S = 86400.0
_LOOK_TIMEOUT_S = 5.0
_LAST_ANSWER_S = 1.0
_CONFIRMED_WITHIN_S = 2.0
_CONFIRMED_AFTER_START_S = 30.0
_LOOK_AGAIN_S = 0.02


class Unconfirmed(NodeError):
    """Commits may have been acknowledged of which safekeepers do not know yet that they are: only a compute can tell them."""


class BeforeBranchPoint(Refused):
    """An LSN is in the history of the timeline's ancestor."""


def membership_of(state: State, timeline: Timeline) -> dict[str, Any]:
    """The membership configuration of a timeline."""
    members, new_members = (
        [{"id": i, "host": state.safekeepers[i].host, "pg_port": state.safekeepers[i].port} for i in ids]
        for ids in (timeline.safekeepers, timeline.new_safekeepers)
    )
    return {"generation": timeline.safekeepers_generation, "members": members, "new_members": new_members or None}


class TimelineKeeper:
    """The steps. ``State`` says what there should be."""

    def __init__(self, nodes: NodeClient, computes: Computes) -> None:
        self._nodes = nodes
        self._computes = computes

    # -- pageservers

    def tenant_url(self, state: State, project: Project) -> str:
        """The tenant at its pageserver."""
        return f"{pageserver_url(state.pageservers[project.pageserver])}/tenant/{project.tenant}"

    async def create(self, state: State, project: Project, timeline_id: str) -> list[int]:
        """Create a timeline everywhere; the safekeepers that did not answer. Raises NodeError without a majority of them."""
        timeline = project.timelines[timeline_id]
        url = f"{self.tenant_url(state, project)}/timeline"
        info = await self._nodes.find(Scope.PAGESERVER_API, f"{url}/{timeline_id}")
        is_new_branch = info is None and bool(timeline.ancestor)
        if info is None:
            body: dict[str, Any] = {"new_timeline_id": timeline_id, "pg_version": project.timeline_major(timeline_id)}
            if timeline.ancestor:
                body = {"new_timeline_id": timeline_id, "ancestor_timeline_id": timeline.ancestor}
                if timeline.ancestor_lsn:
                    body["ancestor_start_lsn"] = timeline.ancestor_lsn
                else:
                    body["ancestor_committed_lsn"] = await self._committed(state, project, timeline.ancestor)
            info = await self._pageserver("POST", url, body)
        return await self.register(state, project, timeline_id, info["last_record_lsn"], is_new_branch=is_new_branch)

    async def register(
        self, state: State, project: Project, timeline_id: str, start: str, *, is_new_branch: bool = False
    ) -> list[int]:
        """Create it empty at its safekeepers; those that did not answer. Raises NodeError without a majority of them."""
        timeline = project.timelines[timeline_id]
        members = {node_id: state.safekeepers[node_id] for node_id in timeline.safekeepers}
        body = {
            "tenant_id": project.tenant,
            "timeline_id": timeline_id,
            "mconf": membership_of(state, timeline),
            "pg_version": project.timeline_major(timeline_id) * 10000,
            "start_lsn": start,
            "commit_lsn": start,
        } | ({"id_drawn_at": timeline.created_at} if is_new_branch else {})
        answers = await _ask_majority(
            {
                node_id: self._nodes.call(Scope.SAFEKEEPER_DATA, "POST", f"{safekeeper_url(member)}/tenant/timeline", body)
                for node_id, member in members.items()
            }
        )
        failures = {node_id: answer for node_id, answer in answers.items() if isinstance(answer, BaseException)}
        for error in failures.values():
            if not isinstance(error, NodeError) or not error.may_pass or len(failures) > (len(members) - 1) // 2:
                raise error
            log.warning("timeline %s is created without one safekeeper, which receives it later: %s", timeline_id, error)
        return list(failures)

    async def complete(
        self, state: State, project: Project, timeline_id: str, missing: int, lost: tuple[int, ...] = ()
    ) -> None:
        """Give a timeline to a member that has not got it, from the others. Raises NodeError.

        ``lost``: members that had it. What they had acknowledged and promised only all others together know, if most have it.
        """
        timeline = project.timelines[timeline_id]
        others = [i for i in timeline.safekeepers if i != missing and i not in lost]
        if lost and len(others) <= len(timeline.safekeepers) // 2:
            raise NodeError(
                f"most safekeepers of timeline {timeline_id} have lost it ({lost}): run site.yml, which restores it"
            )
        body = {
            "tenant_id": project.tenant,
            "timeline_id": timeline_id,
            "http_hosts": [safekeeper_url(state.safekeepers[i]).removesuffix("/v1") for i in others],
            "mconf": membership_of(state, timeline),
            "require_all_hosts": bool(lost),
        }
        url = f"{safekeeper_url(state.safekeepers[missing])}/pull_timeline"
        await self._nodes.call(Scope.SAFEKEEPER_DATA, "POST", url, body, timeout_s=_CREATE_TIMEOUT_S)

    async def delete(self, state: State, project: Project, timeline_id: str) -> None:
        """Delete a timeline everywhere, WAL first: whoever still writes to it is stopped by that. Raises NodeError."""
        await self._delete_wal(state, project, timeline_id)
        url = f"{self.tenant_url(state, project)}/timeline/{timeline_id}"
        if await self._nodes.find(Scope.PAGESERVER_API, url) is not None:
            await self._pageserver("DELETE", url)

    async def detach(self, state: State, project: Project, timeline_id: str) -> None:
        """Ask the pageserver to copy what a timeline inherits, so that the timeline needs no ancestor. Raises NodeError."""
        url = f"{self.tenant_url(state, project)}/timeline/{timeline_id}/detach_ancestor"
        await self._nodes.call(Scope.PAGESERVER_API, "PUT", url, timeout_s=_DETACH_TIMEOUT_S)

    async def delete_tenant(self, state: State, project: Project) -> None:
        """Delete the tenant, which is attached, with all its objects. Raises NodeError."""
        await self.delete_wal(state, project)
        await self._pageserver("DELETE", self.tenant_url(state, project))

    async def delete_wal(self, state: State, project: Project) -> None:
        """Delete everything that safekeepers have of a tenant. Raises NodeError."""
        for timeline_id in project.timelines:
            await self._delete_wal(state, project, timeline_id)

    async def _delete_wal(self, state: State, project: Project, timeline_id: str) -> None:
        timeline = project.timelines[timeline_id]
        for node_id in {*timeline.safekeepers, *timeline.new_safekeepers, *timeline.former_safekeepers}:
            safekeeper = state.safekeepers.get(node_id)
            if safekeeper is None:
                continue
            url = f"{safekeeper_url(safekeeper)}/tenant/{project.tenant}/timeline/{timeline_id}"
            try:
                await self._nodes.call(Scope.SAFEKEEPER_DATA, "DELETE", url)
            except NodeError as error:
                if error.status is not None or safekeeper.scheduling != "draining":
                    raise
                log.warning(
                    "timeline %s is deleted without safekeeper %d, which is being decommissioned: %s",
                    timeline_id,
                    node_id,
                    error,
                )

    # -- positions

    async def last_commit(self, state: State, project: Project, timeline_id: str, *, may_wake: bool) -> str:
        """Return a commit LSN that covers every commit that was acknowledged before the call. Raises NodeError."""
        if may_wake:
            return await self._committed(state, project, timeline_id)
        if (committed := await self._confirmed(state, project, timeline_id, _CONFIRMED_WITHIN_S)) is None:
            raise Unconfirmed(f"the compute of timeline {timeline_id} did not stop cleanly: try again", 423)
        return committed

    async def _committed(self, state: State, project: Project, timeline_id: str) -> str:
        """Return a commit LSN that covers every acknowledged commit, and start a compute if that is needed. Raises NodeError.

        A client hears of its commit before the safekeepers do. They hear of it from the compute within milliseconds; when that
        has died meanwhile, from the next one. So that one is started.
        """
        if (committed := await self._confirmed(state, project, timeline_id, _CONFIRMED_WITHIN_S)) is not None:
            return committed
        owner = next((branch_id for branch_id, branch in project.branches.items() if branch.timeline == timeline_id), None)
        if owner is None or project.takes_outside_wal(owner):  # no client was told of the rest
            return max((committed for _, _, committed in await self._positions(state, project, timeline_id)), key=parse_lsn)
        if project.is_run_by_others(owner):
            name = project.branches[owner].name
            raise Unconfirmed(f"the last commits are not confirmed yet: start the static compute of branch {name}", 423)
        project_id = next(i for i, other in state.projects.items() if other.tenant == project.tenant)
        log.info("a compute of branch %s starts, to confirm the last commits of timeline %s", owner, timeline_id)
        try:
            if (primary := project.primary_of(owner)) and not project.endpoints[primary].disabled:
                await self._computes.wake(project_id, primary)
            else:
                await self._computes.run_primary(project_id, owner)
        except Missing as error:  # a concurrent request has finished with the same temporary compute
            log.info("timeline %s: %s", timeline_id, error)
        except (NodeError, NoRoom) as error:
            raise Unconfirmed(f"the last commits of timeline {timeline_id} wait for its endpoint: {error}", 423) from error
        if (committed := await self._confirmed(state, project, timeline_id, _CONFIRMED_AFTER_START_S)) is None:
            raise Unconfirmed(f"the last commits of timeline {timeline_id} are not confirmed yet", 423)
        return committed

    async def _confirmed(self, state: State, project: Project, timeline_id: str, patience_s: float) -> str | None:
        """Wait until the WAL that the safekeepers have now is committed, and return the commit LSN. Return None after
        ``patience_s``.
        """
        written, deadline = None, time.monotonic() + patience_s
        while True:
            positions = await self._positions(state, project, timeline_id)
            written = written or max((term, parse_lsn(flushed)) for term, flushed, _ in positions)[1]
            committed = max((committed for _, _, committed in positions), key=parse_lsn)
            if parse_lsn(committed) >= written:
                return committed
            if time.monotonic() >= deadline:
                return None
            await asyncio.sleep(_LOOK_AGAIN_S)

    async def _positions(self, state: State, project: Project, timeline_id: str) -> list[tuple[int, str, str]]:
        """Return the term of the last record, the flush LSN and the commit LSN from each of a majority of the timeline's
        safekeepers.
        """
        found = await self.at_safekeepers(state, project, timeline_id)
        return [(answer["acceptor_state"]["epoch"], answer["flush_lsn"], answer["commit_lsn"]) for answer in found]

    async def at_safekeepers(self, state: State, project: Project, timeline_id: str) -> list[Any]:
        """Return the timeline's status from a majority of its safekeepers. Raises NodeError."""
        members = project.timelines[timeline_id].safekeepers
        path = f"tenant/{project.tenant}/timeline/{timeline_id}"
        urls = {node_id: f"{safekeeper_url(state.safekeepers[node_id])}/{path}" for node_id in members}
        answers = await _ask_majority(
            {
                node_id: self._nodes.call(Scope.SAFEKEEPER_DATA, "GET", url, timeout_s=_LOOK_TIMEOUT_S)
                for node_id, url in urls.items()
            }
        )
        found = [answer for answer in answers.values() if not isinstance(answer, BaseException)]
        if len(found) <= len(members) // 2:
            problem = next(answer for answer in answers.values() if isinstance(answer, BaseException))
            raise NodeError(f"too few safekeepers report the commit LSN of timeline {timeline_id}: {problem}") from problem
        return found

    async def point(self, state: State, project: Project, timeline_id: str, lsn: str | None, moment: str | None) -> str:
        """The LSN of a point in a timeline's history, which is kept for some minutes: time enough to branch there.

        Neither LSN nor moment means the end, and is "". Raises Refused when that history is not there.
        """
        url = f"{self.tenant_url(state, project)}/timeline/{timeline_id}"
        if lsn is None and moment is None:
            # as it is now, and not when its pageserver is back: the client may go on to change what he wants to keep
            await self._nodes.call(Scope.PAGESERVER_API, "GET", url, timeout_s=_LOOK_TIMEOUT_S)
            return ""
        first = project.timelines[timeline_id].first_lsn or "0/0"
        try:
            end = await self._committed(state, project, timeline_id)
            if lsn is not None:
                if parse_lsn(lsn) > parse_lsn(end):
                    raise Refused(422, f"{lsn} is not written yet: the branch ends at {end}")
                begin = (await self._pageserver("GET", url))["ancestor_lsn"]
                ancestor = project.timelines[timeline_id].ancestor
                if ancestor and project.timeline_major(ancestor) != project.timeline_major(timeline_id):
                    begin = first
                if parse_lsn(lsn) < parse_lsn(begin or "0/0"):
                    raise BeforeBranchPoint(422, f"the branch begins at {begin}: choose a later LSN, or its parent")
                if parse_lsn(lsn) < parse_lsn(first):
                    raise Refused(422, f"the branch was still being created at {lsn}: choose {first} or a later LSN")
                # the branch will begin at the next possible start of a record
                await self._pageserver("POST", f"{url}/lsn_lease", {"lsn": format_lsn(branch_lsn(parse_lsn(lsn)))})
                return lsn
            query = f"timestamp={quote(str(moment), safe='')}&with_lease=true&committed_lsn={quote(end, safe='')}"
            found = await self._pageserver("GET", f"{url}/get_lsn_by_timestamp?{query}")
        except NodeError as error:
            if error.may_pass:
                raise
            raise Refused(
                422, f"that point is older than the retained history: {error.reason}", Cause.HISTORY_NOT_RETAINED
            ) from None
        if found["kind"] == "past" and not await self._nothing_forgotten(url, found["lsn"]):
            raise Refused(
                422,
                f"{moment} is older than the retained history of the branch: choose a later time",
                Cause.HISTORY_NOT_RETAINED,
            )
        # Clients saw the first role and database from the creation on, though the first start made them.
        return max(str(found["lsn"]), first, key=parse_lsn)

    async def catalog(self, state: State, project: Project, timeline_id: str, lsn: str = "") -> StoredCatalog | None:
        """Roles and databases at an LSN, or with all acknowledged commits; None from a pageserver that cannot read them.

        Raises NodeError.
        """
        timeline = project.timelines[timeline_id]
        if not timeline.ready and not lsn:  # it will begin with what its ancestor has
            ancestor = timeline.ancestor
            return await self.catalog(state, project, ancestor, timeline.ancestor_lsn) if ancestor else StoredCatalog([], [])
        query = f"lsn={quote(lsn, safe='')}"
        if not lsn:
            try:
                query = f"committed_lsn={quote(await self._committed(state, project, timeline_id), safe='')}"
            except NodeError as error:  # then nothing commits, and the pageserver has all that anybody can tell
                log.warning("timeline %s: %s", timeline_id, error)
                query = ""
        url = f"{self.tenant_url(state, project)}/timeline/{timeline_id}"
        found = await self._nodes.find(Scope.PAGESERVER_API, f"{url}/catalog?{query}")
        if found is None and await self._nodes.find(Scope.PAGESERVER_API, url) is None:
            raise NodeError(f"the pageserver of timeline {timeline_id} has not attached it yet: try again", 503)
        catalog, follow = None if found is None else msgspec.convert(found, StoredCatalog), project.follow
        if catalog and follow and follow.timeline == timeline_id and (holders := follow.password_holders()) is not None:
            return catalog.with_passwords_of(holders)
        return catalog

    async def source_state(self, state: State, project: Project, timeline_id: str, lsn: str) -> SourceState | None:
        """Return the note that a logical follower had last written at an LSN, or None if its source has no unreplicated data.

        Raises NodeError.
        """
        url = f"{self.tenant_url(state, project)}/timeline/{timeline_id}/source_state"
        note = (await self._pageserver("GET", f"{url}?lsn={quote(lsn, safe='')}"))["note"]
        try:
            return msgspec.json.decode(note, type=SourceState) if note else None
        except msgspec.DecodeError as error:
            raise NodeError(f"timeline {timeline_id} has a malformed note of its follower at {lsn}: {error}", 422) from None

    async def unlogged(self, state: State, project: Project, timeline_id: str) -> list[str]:
        """The unlogged tables and sequences whose contents a timeline lacks at its end. Raises NodeError."""
        query = f"committed_lsn={quote(await self._committed(state, project, timeline_id), safe='')}"
        found = await self._pageserver("GET", f"{self.tenant_url(state, project)}/timeline/{timeline_id}/unlogged?{query}")
        return list(found["lacking"])

    async def commit_time(self, state: State, project: Project, timeline_id: str, lsn: str = "") -> float:
        """Return the time of the last commit up to an LSN, or of the last commit that the pageserver has. Raises NodeError."""
        url = f"{self.tenant_url(state, project)}/timeline/{timeline_id}/get_timestamp_of_lsn"
        found = await self._pageserver("GET", f"{url}?lsn={quote(lsn or format_lsn(MAX_LSN), safe='')}")
        return datetime.fromisoformat(found).timestamp()

    async def _nothing_forgotten(self, url: str, first: str) -> bool:
        """Whether a timeline's history begins at this LSN. Then it was as it was there until its first commit."""
        info = await self._pageserver("GET", url)
        return parse_lsn(first) <= max(parse_lsn(info["initdb_lsn"]), parse_lsn(info["ancestor_lsn"] or "0/0"))

    async def _pageserver(self, method: str, url: str, body: Any = None) -> Any:
        return await self._nodes.call(Scope.PAGESERVER_API, method, url, body, timeout_s=_CREATE_TIMEOUT_S)


async def _ask_majority(calls: dict[int, Coroutine[Any, Any, Any]]) -> dict[int, Any]:
    """Return each safekeeper's answer or exception. Once a majority has answered, the others get only a short time more."""
    tasks = {asyncio.ensure_future(call): node_id for node_id, call in calls.items()}
    waiting: set[asyncio.Future[Any]] = set(tasks)
    try:
        while waiting and sum(task.done() and task.exception() is None for task in tasks) <= len(tasks) // 2:
            _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if waiting:
            _, waiting = await asyncio.wait(waiting, timeout=_LAST_ANSWER_S)
    finally:
        for task in waiting:
            task.cancel()
    late = NodeError(f"no answer within {_LAST_ANSWER_S:.0f} s after the other safekeepers answered")
    return {node_id: late if task in waiting else task.exception() or task.result() for task, node_id in tasks.items()}
