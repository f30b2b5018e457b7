"""The history of rows: list transactions, show or undo one, and compare data. Neon has none of these routes.

Invariant: rows are read as a role that the caller could get a login for, on branches that the caller may use.
"""

import re
import secrets
import time
from collections.abc import Awaitable, Callable
from typing import Annotated, Any

import msgspec
from aiohttp import web

from neon_services.control_plane.api.authorization import CALLER, require_use
from neon_services.control_plane.api.branches import BranchHandlers, PastLsn, PastTime
from neon_services.control_plane.api.middleware import read_body, read_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.api.undo_login import MARK_BYTES, UndoLogin, discard_trial
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.computes import check_quota
from neon_services.control_plane.nodes.history_jobs import HistoryJobs
from neon_services.control_plane.state.history import former_timelines
from neon_services.control_plane.state.model import Missing, Refused
from neon_services.ground.http import ApiError
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.api_errors import Cause
from neon_services.protocols.row_history import Moment, Order, Status, Stretch

HISTORY = "/projects/{project}/branches/{branch}/history"
#: For ``neon-admin``. Here a branch may be a name, or "-" for the default branch.
OPERATORS_HISTORY = "/control/v1/history/{project}/{branch}"
_PERIOD_S = 3600
_Handler = Callable[[web.Request], Awaitable[web.Response]]


class _Body(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    database_name: Annotated[str | None, about("Defaults to the branch's first.")] = None
    tables: Annotated[list[str], about("Only these, with or without their schemas.")] = []
    limit: Annotated[int, msgspec.Meta(ge=1, le=10_000), about("Of transactions, or of the rows shown of each table.")] = 100


class PeriodBody(_Body):
    since: Annotated[str | None, about("A time or an LSN. Defaults to an hour before the end.")] = None
    until: Annotated[str | None, about("Likewise. Defaults to now.")] = None


class RowsBody(_Body, kw_only=True):
    role_name: Annotated[str | None, about("Whose rights and row security apply. Defaults to the database's owner.")] = None


class TransactionBody(RowsBody, kw_only=True):
    transaction_id: Annotated[str, about("From the list.")]


class UndoBody(RowsBody, kw_only=True):
    """The request to undo one transaction, several transactions, or a period."""

    transaction_id: Annotated[str | None, about("From the list.")] = None
    transaction_ids: Annotated[list[str], msgspec.Meta(max_length=10_000), about("In any order.")] = []
    since: Annotated[str | None, about("A time or an LSN. All writes to the named tables from then on are undone.")] = None
    until: Annotated[
        str | None, about("Where that period ends. It has no default, so that a second run undoes no later write.")
    ] = None
    columns: Annotated[list[str], about("Undo only the updates of these, each as COLUMN or TABLE.COLUMN.")] = []
    except_columns: Annotated[list[str], about("These keep their present values, and cause no conflict.")] = []
    skip_conflicts: Annotated[bool, about("Leave out the rows with conflicts. Otherwise one of them prevents the undo.")] = (
        False
    )
    confirm: Annotated[bool, about("Accept the doubts for which the undo was refused. They become notes.")] = False
    fire_triggers: Annotated[bool, about("Do not disable triggers, which only a table's owner can.")] = False
    apply: Annotated[bool, about("Change the branch, instead of returning SQL.")] = False
    trial: Annotated[bool, about("Apply it to a new branch that expires in a day, and skip conflicts there.")] = False
    in_batches: Annotated[bool, about("Apply it in short transactions, and skip conflicts.")] = False
    password: Annotated[str | None, about("Of the role, to apply an undo if the API does not reveal it.")] = None


class DataDiffBody(RowsBody):
    base_branch_id: Annotated[str | None, about("Defaults to the parent; with a base LSN or time, to this branch.")] = None
    base_lsn: PastLsn | None = None
    base_timestamp: PastTime | None = None
    since_branching: Annotated[bool, about("The base is this branch as it was created, or last reset or restored.")] = False
    lsn: PastLsn | None = None
    timestamp: PastTime | None = None


def history_jobs(services: Services, request: web.Request) -> HistoryJobs:
    """Return the history jobs for the request's branch. A request without a caller is an operator's."""
    project_id, branch_id, state = request.match_info["project"], request.match_info["branch"], services.log.state
    project = state.project(project_id)
    if CALLER not in request and branch_id not in project.branches:
        named = (
            i for i, branch in project.branches.items() if branch.name == branch_id or (branch.default and branch_id == "-")
        )
        branch_id = next(named, branch_id)
    if not project.timelines[project.branch(branch_id).timeline].ready:
        raise Refused(423, f"branch {branch_id} is still being created: try again")
    caller = request[CALLER].id if CALLER in request else "operator"
    return HistoryJobs(services.nodes, services.timelines, services.computes, state, project_id, branch_id, caller)


def for_operator(services: Services, handler: _Handler) -> _Handler:
    """Adapt a handler of the public API to the operator's."""

    async def answer(request: web.Request) -> web.Response:
        await services.computes.newest_state()
        try:
            return await handler(request)
        except Missing as error:
            raise ApiError(404, str(error)) from error
        except (Refused, NodeError) as error:
            raise ApiError(error.status or 503, str(error)) from error

    return answer


def lsn_or_time(text: str | None) -> tuple[str | None, str | None]:
    return (text, None) if text and "/" in text else (None, text)


class RowHistoryHandlers:
    def __init__(self, services: Services, branches: BranchHandlers) -> None:
        self._services, self._branches = services, branches

    def routes(self, base: str = HISTORY, wrap: Any = lambda handler: handler) -> list[web.RouteDef]:
        jobs = (self.transactions, self.transaction, self.undo, self.diff)
        return [
            *(web.post(f"{base}/{job.__name__}", wrap(job)) for job in jobs),
            web.get(f"{base}/jobs/{{job}}", wrap(self.status)),
            web.delete(f"{base}/jobs/{{job}}", wrap(self.cancel)),
        ]

    @route(role="developer", returns=Status)
    async def status(self, request: web.Request) -> dict[str, Any]:
        """Get the progress or the result of the caller's history job.

        It waits up to two seconds for the end. A result stays for ten minutes.
        """
        return await self._status(request, "GET")

    @route(role="developer", returns=Status)
    async def cancel(self, request: web.Request) -> dict[str, Any]:
        """Cancel the caller's history job. What an undo has committed stays."""
        return await self._status(request, "DELETE")

    async def _status(self, request: web.Request, method: str) -> dict[str, Any]:
        jobs = history_jobs(self._services, request)
        return await self.tidy(jobs, await jobs.status(request.match_info["job"], method))

    async def tidy(self, jobs: HistoryJobs, status: dict[str, Any]) -> dict[str, Any]:
        """Discard the trial branch of a job that has no further use for it, and return the job's status."""
        if status["state"] == "failed" or "advice" in status.get("result", {}):
            await discard_trial(self._services, jobs.project_id, jobs.branch_id, status["id"])
        return status

    @route(role="developer", body=PeriodBody, returns=Status, errors=[423, 501])
    async def transactions(self, request: web.Request) -> dict[str, Any]:
        """List the largest transactions of a period."""
        body, jobs = await read_body(request, PeriodBody), history_jobs(self._services, request)
        last, until = await self.moment(jobs, jobs.branch_id, *lsn_or_time(body.until)), lsn_or_time(body.until)[1]
        lsn, since = lsn_or_time(body.since)
        if lsn is None and since is None:
            end = read_time(until, "until", future=False) if until else time.time()
            since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(end - _PERIOD_S))
        elif until and since and read_time(since, "since", future=False) > read_time(until, "until", future=False):
            raise Refused(422, "since must come before until")
        stretches, is_whole = await self.period(jobs, last, lsn, since)
        first = Moment(stretches[0].timeline, stretches[0].start)
        is_told = not is_whole and (body.since or jobs.state.project(jobs.project_id).branch(jobs.branch_id).last_reset_at)
        notes = ["the period begins later, with the branch, its last reset or its retained history"] if is_told else []
        return await self._start(request, jobs, body, Order("transactions", {}, first, last, stretches, notes=notes))

    async def period(self, jobs: HistoryJobs, last: Moment, lsn: str | None, since: str | None) -> tuple[list[Stretch], bool]:
        """Return the stretches of the branch's history from an LSN or a time up to ``last``, oldest first, and whether they
        reach back so far.

        A restore from the branch's own history keeps the commits before its point, so the period continues there.
        """
        project = jobs.state.project(jobs.project_id)
        branch, stretches = project.branch(jobs.branch_id), list[Stretch]()
        own, timeline, end = (branch.timeline, *former_timelines(project, branch)), last.timeline, last.lsn
        if lsn is not None and not re.fullmatch(r"[0-9A-Fa-f]{1,8}/[0-9A-Fa-f]{1,8}", lsn):
            raise Refused(422, f"{lsn!r} is not an LSN such as 0/1A2B3C8")
        wanted: int | None = None if lsn is None else parse_lsn(lsn)
        if wanted is not None and wanted > end:
            raise Refused(422, "since must come before until")
        while project.has_timeline(timeline) and project.timeline_major(timeline) == project.timeline_major(last.timeline):
            begin, readable = await jobs.bounds(timeline)
            if timeline in own:
                if since is not None and read_time(since, "since", future=False) > project.timelines[timeline].created_at:
                    wanted = await self._lsn_at(jobs, timeline, since)
                stretches.insert(0, Stretch(timeline, min(end, max(readable, wanted or 0)), end))
                if wanted is not None and wanted >= begin:
                    return stretches, wanted >= readable
            if (timeline in own and readable > begin) or (timeline not in own and begin < end):  # a snapshot has no commits
                break
            timeline, end = project.timelines[timeline].ancestor, begin
        return stretches, False

    async def _lsn_at(self, jobs: HistoryJobs, timeline: str, moment: str) -> int | None:
        """Return the timeline's LSN at a time, or None if that time is older than the retained history."""
        project = jobs.state.project(jobs.project_id)
        try:
            return parse_lsn(await self._services.timelines.point(jobs.state, project, timeline, None, moment))
        except Refused as error:
            if error.code != Cause.HISTORY_NOT_RETAINED:
                raise
            return None

    @route(role="developer", body=TransactionBody, returns=Status, errors=[423, 501])
    async def transaction(self, request: web.Request) -> dict[str, Any]:
        """Show the rows that a transaction has changed."""
        body, jobs = await read_body(request, TransactionBody), history_jobs(self._services, request)
        return await self._start(request, jobs, body, await self._of_transactions(jobs, [body.transaction_id]))

    @route(role="developer", body=UndoBody, returns=Status, errors=[412, 423, 501])
    async def undo(self, request: web.Request) -> dict[str, Any]:
        """Undo transactions: get the SQL and its conflicts, try it on a new branch, or apply it."""
        body, jobs = await read_body(request, UndoBody), history_jobs(self._services, request)
        ids = body.transaction_ids if body.transaction_id is None else [body.transaction_id, *body.transaction_ids]
        if bool(ids) == bool(body.since) or bool(body.since) != bool(body.until) or (body.since and not body.tables):
            raise Refused(422, "name either transactions from the list, or a period by since, until and its tables")
        if (body.apply and body.trial) or (body.in_batches and not (body.apply or body.trial)):
            raise Refused(422, "choose either --apply or --try (apply or trial in the API); batches need one of the two")
        order = await (self._of_transactions(jobs, ids) if ids else self._of_period(jobs, body))
        branch = jobs.state.project(jobs.project_id).branch(jobs.branch_id)
        if (timeline := order.before.timeline) != branch.timeline:
            last = max(lsn + 1 for _, lsn in order.commits or [(0, order.before.lsn)]) if ids else order.stretches[0].end
            order.after = await jobs.end_of(branch.timeline)
            between, _ = await jobs.between(Moment(timeline, last), order.after)
            if any(one.timeline == timeline and one.start < last for one in between):
                raise Refused(422, f"a restore has already removed this transaction from branch {branch.name}")
        order.kind = "take_back" if not order.xid or body.columns or body.except_columns or body.apply or body.trial else "undo"
        order.skip_conflicts, order.fire_triggers = body.skip_conflicts or body.trial or body.in_batches, body.fire_triggers
        order.columns, order.except_columns, order.confirm = body.columns, body.except_columns, body.confirm
        await self.complete(request, jobs, body, order)
        if not (body.apply or body.trial):
            return await jobs.start(order)
        login, mark = UndoLogin(self._services, request, order.role, body.password), secrets.token_hex(MARK_BYTES)
        branch_id = await login.trial_branch(self._branches, jobs.branch_id, mark) if body.trial else jobs.branch_id
        try:
            order.live, host = await login.to(branch_id)
            order.live.in_batches = body.in_batches
            return await self.tidy(jobs, await jobs.start(order, host, mark))
        except (Refused, NodeError):
            await discard_trial(self._services, jobs.project_id, jobs.branch_id, mark)
            raise

    async def _of_transactions(self, jobs: HistoryJobs, ids: list[str]) -> Order:
        project = jobs.state.project(jobs.project_id)
        branch, commits, timelines = project.branch(jobs.branch_id), set(), set()
        known = (branch.timeline, *former_timelines(project, branch))
        for text in ids:
            parts = re.fullmatch(r"([0-9]{1,10})-([0-9a-f]{6})-([0-9a-f]{1,15})", text.strip())
            timeline = next((i for i in known if parts and i.startswith(parts[2])), "")
            if parts is None or not timeline or int(parts[1]) >> 32:
                fix = "take its ID from the list, and name the branch on which it ran"
                raise Refused(422, f"{text!r} is no transaction of branch {branch.name}: {fix}")
            commits.add((int(parts[1]), int(parts[3], 16)))
            timelines.add(timeline)
        if len(timelines) > 1:
            raise Refused(422, "a restore lies between these transactions: undo the later ones first")
        (xid, lsn), end = min(commits, key=lambda commit: commit[1]), await jobs.end_of(timeline)
        await self._services.timelines.point(jobs.state, project, timeline, format_lsn(Lsn(lsn)), None)
        order = Order("transaction", {}, Moment(timeline, lsn), end, [Stretch(timeline, lsn, end.lsn)])
        order.xid, order.commits = (xid, []) if len(commits) == 1 else (0, sorted(commits))
        return order

    async def _of_period(self, jobs: HistoryJobs, body: UndoBody) -> Order:
        first, last = [await self.moment(jobs, jobs.branch_id, *lsn_or_time(text)) for text in (body.since, body.until)]
        if first.timeline != last.timeline or first.lsn > last.lsn:
            raise Refused(422, "since must come before until, with no restore in between")
        return Order("take_back", {}, first, await jobs.end_of(last.timeline), [Stretch(last.timeline, first.lsn, last.lsn)])

    @route(role="developer", body=DataDiffBody, returns=Status, errors=[423, 501])
    async def diff(self, request: web.Request) -> dict[str, Any]:
        """Compare the rows of two moments or two related branches."""
        body, jobs = await read_body(request, DataDiffBody), history_jobs(self._services, request)
        project = jobs.state.project(jobs.project_id)
        if body.since_branching:
            if body.base_branch_id or body.base_lsn or body.base_timestamp:
                raise Refused(422, "since_branching chooses the base: omit the base's branch, LSN and time")
            begin, readable = await jobs.bounds(project.branch(jobs.branch_id).timeline)
            if readable > begin:
                raise Refused(422, "the retained history does not reach the branch's beginning: choose a later time")
            body.base_lsn = format_lsn(Lsn(begin))
        default = jobs.branch_id if body.base_lsn or body.base_timestamp else project.branch(jobs.branch_id).parent
        if not (base := body.base_branch_id or default):
            raise Refused(422, "the branch has no parent: name another branch, or an earlier moment")
        if CALLER in request:
            require_use(request, base)
        else:
            base = next((i for i, branch in project.branches.items() if branch.name == base), base)
        before = await self.moment(jobs, base, body.base_lsn, body.base_timestamp)
        after = await self.moment(jobs, jobs.branch_id, body.lsn, body.timestamp)
        stretches, fork = await jobs.between(before, after)
        return await self._start(request, jobs, body, Order("diff", {}, before, after, stretches, fork=fork))

    async def moment(self, jobs: HistoryJobs, branch_id: str, lsn: str | None, at: str | None) -> Moment:
        point = await self._branches.point(jobs.project_id, branch_id, lsn, at, only_rows=True)
        return Moment(point.timeline, parse_lsn(point.lsn)) if point.lsn else await jobs.end_of(point.timeline)

    async def _start(self, request: web.Request, jobs: HistoryJobs, body: _Body, order: Order) -> dict[str, Any]:
        await self.complete(request, jobs, body, order)
        return await jobs.start(order)

    async def complete(self, request: web.Request, jobs: HistoryJobs, body: _Body, order: Order) -> None:
        """Add the database, the role and the tables. Raises Refused."""
        check_quota(jobs.state.project(jobs.project_id))
        catalog = await self._services.catalog(jobs.project_id, jobs.branch_id)
        order.database = body.database_name or next(iter(catalog.databases), "postgres")
        order.tables, order.limit = body.tables, body.limit
        if order.database not in (*catalog.databases, "postgres"):
            raise Refused(404, f"database {order.database!r} does not exist on this branch", Cause.DATABASE_NOT_FOUND)
        if isinstance(body, RowsBody):
            database = catalog.databases.get(order.database)
            order.role = body.role_name or (database.owner if database else next(iter(catalog.public_roles), ""))
            order.may_reach_host = CALLER not in request or request[CALLER].is_admin
            if (role := catalog.public_roles.get(order.role)) is None:
                raise Refused(404, f"role {order.role!r} does not exist on this branch: name a role", Cause.ROLE_NOT_FOUND)
            if (role.superuser or role.reaches_host) and not order.may_reach_host:
                raise Refused(403, f"role {order.role} is a superuser, or can reach the compute host: name another role")
