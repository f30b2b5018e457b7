"""Everything is gone but the bucket: the log has told new control planes what there was, and this brings back what safekeepers
had.

Invariants: nothing is made empty over something that was there. WAL is taken from the bucket only when all members of a
timeline answer and a majority has lost it; a member that is silent may be the one that has it. A member that still has it may
have lagged behind that majority, so the others copy it from there only when neither bucket nor pageserver has more. Up to
where a timeline was kept is in the log before a majority of its safekeepers have it: from then on its end moves, and a
recovery that was cut off could not tell any more what it had found.
"""

import asyncio
import contextlib
import logging
import time
from dataclasses import dataclass, replace
from typing import Any

from neon_services.control_plane.nodes.client import NodeClient, NodeError, safekeeper_url
from neon_services.control_plane.nodes.timelines import TimelineKeeper, membership_of
from neon_services.control_plane.reconcile.commit_watermarks import Notes, read_notes
from neon_services.control_plane.reconcile.reconciler import Reconciler
from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Project, Refused, State
from neon_services.ground.auth import Scope
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.lsn import format_lsn, parse_lsn

log = logging.getLogger(__name__)

_TIMEOUT_S = 600.0
_ATTACH_ATTEMPTS, _ATTACH_RETRY_S = 20, 0.5


@dataclass(frozen=True, slots=True)
class Kept:
    """A branch after the recovery.

    ``restored``: a quorum of its safekeepers had lost it just now. ``lost_at``: when that was found last, in seconds since
    1970; 0 for never. What was committed behind ``lsn`` was lost then: at least ``lost_bytes``, for ``noted_lsn`` was committed
    by the time ``noted_at``. Where the bucket has no note from before the loss, ``noted_lsn`` is empty.
    """

    project: str
    branch: str
    restored: bool
    lsn: str
    lost_at: float
    url: str  # of the timeline at its pageserver
    noted_lsn: str = ""
    noted_at: float = 0
    lost_bytes: int = 0


def _is_wanted(state: State, project_id: str, timeline_id: str) -> bool:
    """Return whether a timeline should exist, because one that is being deleted looks lost, too."""
    project = state.projects.get(project_id)
    if project is None or project.deleting:
        return False
    return timeline_id in project.timelines and timeline_id not in project.unwanted_timelines()


def _rank(status: Any) -> tuple[int, int]:
    return status["acceptor_state"]["epoch"], parse_lsn(status["flush_lsn"])


async def _checkpoint(nodes: NodeClient, timeline_url: str) -> None:
    """Checkpoint a timeline and wait for the upload.

    Raises NodeError. This retries, because a pageserver that has just started answers 404 or 503 until it has attached the
    tenant.
    """
    for attempts_left in reversed(range(_ATTACH_ATTEMPTS)):
        try:
            await nodes.call(
                Scope.PAGESERVER_API, "PUT", f"{timeline_url}/checkpoint?wait_until_uploaded=true", timeout_s=_TIMEOUT_S
            )
            return
        except NodeError as error:
            if not attempts_left or (error.status != 503 and error.code != ErrorCode.TENANT_NOT_ATTACHED):
                raise
        await asyncio.sleep(_ATTACH_RETRY_S)


class Recovery:
    """Brings timelines back to safekeepers that have lost them."""

    def __init__(self, control_log: ControlLog, nodes: NodeClient, timelines: TimelineKeeper, reconciler: Reconciler) -> None:
        self._log = control_log
        self._nodes = nodes
        self._timelines = timelines
        self._reconciler = reconciler

    async def recover(self, state: State) -> list[Kept]:
        """Recover all timelines, and return what is kept of each branch. The call is idempotent.

        Raises Refused, after all that can be done: one timeline that cannot come back keeps only its own branches away.
        """
        kept: dict[str, Kept] = {}
        failures: dict[str, Refused] = {}  # by timeline
        silent: dict[int, Refused] = {}  # by safekeeper: each costs one timeout, and not one for each timeline
        for project_id, project in state.projects.items():
            with contextlib.suppress(NodeError):  # new branches may wait for the WAL of older ones, which comes below
                await self._reconciler.reconcile(project_id)  # its pageserver is to have it
            names = {branch.timeline: branch.name for branch in project.branches.values()}
            for timeline_id, timeline in project.timelines.items():
                if not timeline.ready or not _is_wanted(self._log.state, project_id, timeline_id):
                    continue
                if timeline.ancestor in failures:  # it would wait for WAL that does not come
                    failures[timeline_id] = failures[timeline.ancestor]
                    continue
                try:
                    restored, lsn, lost_at = await self._timeline(state, project_id, timeline_id, silent)
                except Refused as error:
                    failures[timeline_id] = error
                except NodeError as error:
                    if _is_wanted(await self._log.read(), project_id, timeline_id):
                        failures[timeline_id] = Refused(500, f"{project.name}/{names.get(timeline_id, timeline_id)}: {error}")
                else:
                    if timeline_id in names:
                        url = f"{self._timelines.tenant_url(state, project)}/timeline/{timeline_id}"
                        kept[timeline_id] = Kept(project.name, names[timeline_id], restored, lsn, lost_at, url)
        if failures:
            reasons = "; ".join(dict.fromkeys(map(str, failures.values())))
            raise Refused(max(error.status for error in failures.values()), f"{reasons}. Other branches are still reconciled")
        return await self._with_losses(kept)

    async def _with_losses(self, kept: dict[str, Kept]) -> list[Kept]:
        notes = await read_notes(self._log.storage) if any(branch.lost_at for branch in kept.values()) else Notes()
        for timeline_id, branch in kept.items():
            if note := notes.before(timeline_id, branch.lost_at):
                lost_bytes = max(note.lsn - parse_lsn(branch.lsn), 0)
                kept[timeline_id] = replace(branch, noted_lsn=format_lsn(note.lsn), noted_at=note.at, lost_bytes=lost_bytes)
        return list(kept.values())

    async def _timeline(
        self, state: State, project_id: str, timeline_id: str, silent: dict[int, Refused]
    ) -> tuple[bool, str, float]:
        """Recover one timeline.

        Return whether it had to be restored, the LSN up to which it was kept, and when it was last lost.
        """
        project = state.projects[project_id]
        timeline = project.timelines[timeline_id]
        path = f"/tenant/{project.tenant}/timeline/{timeline_id}"
        members = {i: safekeeper_url(state.safekeepers[i]) for i in timeline.safekeepers}
        found = await self._look(members, path, silent)
        having = [i for i, status in found.items() if status is not None]
        lost, lost_at = len(members) - len(having) > len(members) // 2, timeline.lost_at  # a quorum may have had more
        urls = dict(members)
        if lost and timeline.new_safekeepers:  # while the members change, the new ones may have everything already
            new = {i: safekeeper_url(state.safekeepers[i]) for i in timeline.new_safekeepers if i not in members}
            urls, found = urls | new, found | await self._look(new, path, silent)
            having = [i for i, status in found.items() if status is not None]
        if having and lost:
            await self._complete(state, project_id, timeline_id, {urls[i] + path: found[i] for i in having})
            found = {i: await self._nodes.call(Scope.SAFEKEEPER_DATA, "GET", urls[i] + path) for i in having}
            # the others copy that, and the next compute commits it
            end = max((found[i] for i in having), key=_rank)["flush_lsn"]
        elif having:
            end = max((str(found[i]["commit_lsn"]) for i in having), key=parse_lsn)
        else:
            having, end = await self._restore(state, project_id, timeline_id, {i: url + path for i, url in members.items()})
        if lost:
            lost_at = await self._note(state, project_id, timeline_id, end)
        body = {
            "tenant_id": project.tenant,
            "timeline_id": timeline_id,
            "mconf": membership_of(state, timeline),
            "http_hosts": [urls[i].removesuffix("/v1") for i in having],
            "require_all_hosts": True,  # what a member has lost, the others together know
        }
        for url in (members[i] for i in members if i not in having):
            await self._post(f"{url}/pull_timeline", body)
        return lost, end if lost else timeline.kept_lsn or end, lost_at

    async def _look(self, urls: dict[int, str], path: str, silent: dict[int, Refused]) -> dict[int, Any]:
        """Return each safekeeper's status of a timeline, or None where the timeline is missing. Raises Refused."""
        found = {}
        for i, url in urls.items():
            if i in silent:
                raise silent[i]
            try:
                found[i] = await self._nodes.find(Scope.SAFEKEEPER_DATA, url + path)
            except NodeError as error:
                refusal = Refused(409, f"a safekeeper may have WAL that no other one has, and does not answer: {error}")
                if error.status is None:  # otherwise only this timeline may be broken there
                    silent[i] = refusal
                raise refusal from None
        return found

    async def _restore(self, state: State, project_id: str, timeline_id: str, urls: dict[int, str]) -> tuple[list[int], str]:
        """Make a timeline again that all safekeepers have lost; which of them have it then, and where it ends."""
        project = state.projects[project_id]
        end = await self._pageserver_end(state, project, timeline_id)
        # so much is kept in any case, and one safekeeper may be all there are
        await self._note(state, project_id, timeline_id, end)
        first = next(iter(urls))
        offloaded = await self._nodes.call(Scope.SAFEKEEPER_DATA, "GET", f"{urls[first]}/offloaded_wal")
        if offloaded["end_lsn"] == "0/0":  # there was never a full segment, nor a rest
            missing = await self._timelines.register(state, project, timeline_id, end)
            return [i for i in urls if i not in missing], end
        mconf = membership_of(state, project.timelines[timeline_id])
        answer = await self._post(f"{urls[first]}/restore", {"mconf": mconf, "pageserver_lsn": end})
        log.warning("timeline %s was restored from the bucket up to %s", timeline_id, answer["kept_lsn"])
        return [first], str(answer["kept_lsn"])

    async def _complete(self, state: State, project_id: str, timeline_id: str, survivors: dict[str, Any]) -> None:
        """Restore the members that survived the loss of a majority from the WAL kept elsewhere, if that is more than the best
        of them has.
        """
        project = state.projects[project_id]
        end = await self._pageserver_end(state, project, timeline_id)
        mconf = membership_of(state, project.timelines[timeline_id])
        for url in sorted(survivors, key=lambda url: _rank(survivors[url]), reverse=True):
            answer = await self._post(f"{url}/restore", {"mconf": mconf, "pageserver_lsn": end, "survivor": True})
            if not answer["replaced"]:
                return
            log.warning("timeline %s had lagged at %s, and is restored up to %s", timeline_id, url, answer["kept_lsn"])

    async def _pageserver_end(self, state: State, project: Project, timeline_id: str) -> str:
        """Checkpoint the timeline and return the pageserver's last record LSN. A timeline that continues from there needs that
        LSN to be durable.
        """
        pages = f"{self._timelines.tenant_url(state, project)}/timeline/{timeline_id}"
        await _checkpoint(self._nodes, pages)
        return str((await self._nodes.call(Scope.PAGESERVER_API, "GET", pages))["last_record_lsn"])

    async def _note(self, before: State, project_id: str, timeline_id: str, kept_lsn: str) -> float:
        """Record in the control log the LSN up to which a timeline was kept. Return when its loss was found."""
        former_loss = before.projects[project_id].timelines[timeline_id].lost_at  # it may have been kept just as far then

        def note(state: State) -> float:
            project = state.projects.get(project_id)
            if project is None or timeline_id not in project.timelines:  # deleted meanwhile
                return 0
            timeline = project.timelines[timeline_id]
            if timeline.kept_lsn != kept_lsn or timeline.lost_at == former_loss:
                timeline.kept_lsn, timeline.lost_at = kept_lsn, max(time.time(), timeline.lost_at + 1)  # whatever clocks say
            return timeline.lost_at

        return await self._log.decide(f"timeline {timeline_id} was lost, and is kept up to {kept_lsn}", note)

    async def _post(self, url: str, body: dict[str, Any]) -> Any:
        return await self._nodes.call(Scope.SAFEKEEPER_DATA, "POST", url, body, timeout_s=_TIMEOUT_S)
