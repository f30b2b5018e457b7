"""The routes of the migration check and of index advice, which start history jobs. Neon has neither.

Invariant: a caller sees the statements of a branch that it may not use only if the project shares them.
"""

import asyncio
import math
import re
import secrets
import time
from fnmatch import fnmatchcase
from typing import Annotated, Any

import msgspec
from aiohttp import web

from neon_services.control_plane.api.authorization import CALLER, may_read_log, require_use
from neon_services.control_plane.api.branches import BranchHandlers
from neon_services.control_plane.api.middleware import read_body, read_time
from neon_services.control_plane.api.queries.hosts import EndpointHistory, by_id, totals_of
from neon_services.control_plane.api.queries.periods import length
from neon_services.control_plane.api.row_history import HISTORY, RowHistoryHandlers, RowsBody, history_jobs, lsn_or_time
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.api.undo_login import MARK_BYTES, UndoLogin, discard_trial
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.history_jobs import HistoryJobs
from neon_services.control_plane.state.configuration import settings_of
from neon_services.control_plane.state.model import Refused
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols import migration_check
from neon_services.protocols.migration_check import Recorded, Workload
from neon_services.protocols.query_history import KEPT_S, TEXT_CHARACTERS, Excerpt, Question
from neon_services.protocols.row_history import Moment, Order, Status, Stretch

_PLANNER_SETTINGS = ("enable_*", "*_page_cost", "cpu_*", "*_collapse_limit", "effective_cache_size", "work_mem", "search_path")
_TEXTS_CHARACTERS = 8 << 20  # the order has to fit a specification, even with every character escaped
_Fields = dict[str, Any]


class _Body(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    database_name: Annotated[str | None, about("Defaults to the branch's first.")] = None


class CheckBody(_Body, kw_only=True):
    role_name: Annotated[str | None, about("Plans the statements of roles that cannot. Defaults to the database's owner.")] = (
        None
    )
    statements_of: Annotated[str | None, about("The ID or name of a branch. Defaults to the default branch.")] = None
    statements_since: Annotated[str | None, about("A statement that last ran before only warns. Defaults to a week ago.")] = (
        None
    )
    locks_only: Annotated[bool, about("Check no statements.")] = False
    since: Annotated[str | None, about("A time or an LSN. Defaults to the branch's creation or last reset.")] = None
    until: Annotated[str | None, about("Likewise. Defaults to now.")] = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=10_000), about("Of the findings in the text and the Markdown.")] = 20


class AdviceBody(_Body, kw_only=True):
    statement: Annotated[
        str,
        msgspec.Meta(min_length=1, max_length=TEXT_CHARACTERS),
        about("The ID of a recorded statement, the beginning of one, or SQL."),
    ]
    values: Annotated[list[str | None] | None, about("One for each parameter. With them the statement is run.")] = None
    role_name: Annotated[str | None, about("The owner of the tables. Defaults to the database's owner.")] = None
    password: Annotated[str | None, about("Of the role, if the API does not reveal it.")] = None


class CheckHandlers:
    def __init__(self, services: Services, branches: BranchHandlers) -> None:
        self._services, self._branches, self._rows = services, branches, RowHistoryHandlers(services, branches)

    def routes(self, base: str = HISTORY, wrap: Any = lambda handler: handler) -> list[web.RouteDef]:
        return [web.post(f"{base}/check", wrap(self.check)), web.post(f"{base}/advise", wrap(self.advise))]

    @route(role="developer", body=CheckBody, returns=Status, errors=[423, 501])
    async def check(self, request: web.Request) -> _Fields:
        """Check what the migration on a branch would do to production."""
        body, jobs = await read_body(request, CheckBody), history_jobs(self._services, request)
        if body.locks_only and (body.statements_of or body.statements_since):
            raise Refused(422, "a check of the locks alone takes no statements: leave out one of these options")
        last = await self._rows.moment(jobs, jobs.branch_id, *lsn_or_time(body.until))
        stretches = await self._migration(jobs, body, last)
        order = Order("check", {}, Moment(stretches[0].timeline, stretches[0].start), last, stretches)
        await self._rows.complete(request, jobs, RowsBody(**_common(body), limit=body.limit), order)
        order.is_database_named = body.database_name is not None
        if not body.locks_only:
            source, project = self._source(request, jobs, body.statements_of), jobs.state.project(jobs.project_id)
            order.workload = await self._workload(jobs, source, order.database)
            if not body.since and (parent := project.branch(jobs.branch_id).parent) not in ("", None, source):
                order.workload.is_parent = False
                order.notes = [
                    f"what its parent {project.branch(parent).name} has changed before this branch began is not checked"
                ]
            if body.statements_since:
                order.workload.since = int(read_time(body.statements_since, "statements_since", future=False))
        return await jobs.start(order)

    async def _migration(self, jobs: HistoryJobs, body: CheckBody, last: Moment) -> list[Stretch]:
        """Return all WAL of the migration. Raises Refused."""
        project = jobs.state.project(jobs.project_id)
        branch = project.branch(jobs.branch_id)
        if project.takes_outside_wal(jobs.branch_id):
            raise Refused(422, f"{branch.name} follows a Postgres that leaves no trace: run the migration on a branch of it")
        if body.since:
            stretches, is_whole = await self._rows.period(jobs, last, *lsn_or_time(body.since))
        elif branch.default or not project.timelines[last.timeline].ancestor:
            raise Refused(
                422, f"name the branch on which the migration has run, or give since to check a period of {branch.name}"
            )
        else:
            first, readable = await jobs.bounds(last.timeline)
            stretches, _ = await self._rows.period(jobs, last, None, None)
            # A reset begins the branch again, whereas a restore from its own history keeps the commits before.
            is_whole = (
                bool(stretches) and stretches[0].start == (await jobs.bounds(stretches[0].timeline))[0] and readable <= first
            )
        if not is_whole:
            raise Refused(
                422, f"the retained history of {branch.name} begins later: give a later since, or migrate a new branch"
            )
        return stretches

    def _source(self, request: web.Request, jobs: HistoryJobs, wanted: str | None) -> str:
        """Return the ID of the branch whose statements are checked. Raises Refused."""
        project = jobs.state.project(jobs.project_id)
        source = wanted or project.default_branch()
        if source not in project.branches:
            source = next((i for i, branch in project.branches.items() if branch.name == source), source)
        if CALLER in request and not (project.shares_statements and source == project.default_branch()):
            try:
                require_use(request, source)
                if not all(may_read_log(request, one) for one in project.public_endpoints(source)):
                    raise Refused(403, "an endpoint of that branch has served protected data")
            except Refused as error:
                fix = "an owner can share those of the default branch with the project's setting share_statements_with_branches"
                raise Refused(
                    403, f"the check needs the statements of a branch that is closed to you ({error}): {fix}"
                ) from None
        project.branch(source)
        return source

    async def _workload(self, jobs: HistoryJobs, branch_id: str, database: str, prefix: str = "") -> Workload:
        """Collect the statements of all endpoints of a branch."""
        project, end = jobs.state.project(jobs.project_id), math.ceil(time.time())
        endpoints = {i: project.endpoint(i) for i in project.public_endpoints(branch_id)}
        histories = [EndpointHistory(self._services.nodes, jobs.state, *one) for one in endpoints.items()]
        question, whole = Question("recorded", end - KEPT_S, end, database=database, prefix=prefix), Excerpt()
        workload = Workload(project.branch(branch_id).name, since=question.start)
        for history, part in zip(histories, await asyncio.gather(*(one.ask(question) for one in histories)), strict=True):
            whole.counters += part.counters
            whole.statements += part.statements
            whole.last_seen |= {name: max(at, whole.last_seen.get(name, 0)) for name, at in part.last_seen.items()}
            workload.missing += history.notes
            workload.was_full |= part.was_full
            workload.seconds = max(workload.seconds, length(part.covered, (question.start, end)))
        totals, room = totals_of(whole), _TEXTS_CHARACTERS
        statements = by_id(whole.statements).values()
        recorded = [
            Recorded(one, totals[one.id].calls if one.id in totals else 0, whole.last_seen[one.id]) for one in statements
        ]
        for one in sorted(recorded, key=lambda one: -one.calls):
            if (room := room - len(one.statement.text)) < 0:
                workload.missing.append(f"{workload.branch} has more than {_TEXTS_CHARACTERS >> 20} MB of statements")
                break
            workload.statements.append(one)
        for endpoint in list(endpoints.values())[:1]:
            settings = settings_of(project, endpoint) | dict(self._services.computes.cluster_settings)
            workload.settings = {k: v for k, v in settings.items() if any(fnmatchcase(k, one) for one in _PLANNER_SETTINGS)}
        return workload

    @route(role="developer", body=AdviceBody, returns=Status, errors=[412, 423, 501])
    async def advise(self, request: web.Request) -> _Fields:
        """Build indexes for a statement on a trial branch, and report their effect."""
        body, jobs = await read_body(request, AdviceBody), history_jobs(self._services, request)
        last = await self._rows.moment(jobs, jobs.branch_id, None, None)
        order, text = Order("advise", {}, last, last), body.statement.strip()
        await self._rows.complete(request, jobs, RowsBody(**_common(body)), order)
        prefix = text.lower() if re.fullmatch(r"\w+", text) else ""
        order.workload = await self._workload(jobs, self._source(request, jobs, jobs.branch_id), order.database, prefix)
        if prefix:
            found = [one.statement for one in order.workload.statements if one.statement.id.startswith(prefix)]
            if len(found) != 1:
                where = f"of {order.workload.branch} in database {order.database}"
                raise Refused(422, f"{len(found)} recorded statements {where} have the ID {text!r}: take one from the queries")
            text = found[0].text
        order.question = migration_check.Question(text, body.values)
        login, mark = UndoLogin(self._services, request, order.role, body.password), secrets.token_hex(MARK_BYTES)
        branch_id = await login.trial_branch(self._branches, jobs.branch_id, mark, "advice")
        try:
            order.live, host = await login.to(branch_id)
            return await self._rows.tidy(jobs, await jobs.start(order, host, mark))
        except (Refused, NodeError):
            await discard_trial(self._services, jobs.project_id, jobs.branch_id, mark)
            raise


def _common(body: CheckBody | AdviceBody) -> _Fields:
    return {"database_name": body.database_name, "role_name": body.role_name}
