"""The routes of the query history. Compute agents have it, so reading it wakes nothing. Neon has none of these routes.

Invariant: a caller needs the rights of the endpoint's log, because the texts show what an application does.
"""

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Annotated, Any, get_args

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authorization import CALLER, is_read_only, may_read_log
from neon_services.control_plane.api.middleware import query_number, read_time
from neon_services.control_plane.api.queries.hosts import EndpointHistory, Totals, totals_of
from neon_services.control_plane.api.queries.periods import length, moment, periods
from neon_services.control_plane.api.queries.pile_ups import Tree, trees
from neon_services.control_plane.api.row_history import HISTORY, history_jobs
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.state.model import Refused
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols import query_history
from neon_services.protocols.query_history import (
    KEPT_S,
    SLICE_S,
    Activity,
    Busy,
    Figures,
    LockingSession,
    PileUp,
    Queries,
    Query,
    Question,
    Span,
    Statement,
    WaitPoint,
)

_PERIOD_S, _POINTS_MAX = 3600, 360
_LIMIT, _LIMIT_MAX = 20, 1000
_PARAMETERS = {
    "since": Annotated[resources.Time, about("Defaults to an hour before the end.")],
    "until": Annotated[resources.Time, about("Defaults to now.")],
    "endpoint_id": Annotated[str, about("Defaults to the branch's primary.")],
    "limit": Annotated[int, about(f"Of each list, from 1 to {_LIMIT_MAX}. Defaults to {_LIMIT}.")],
}
_ORDERS: dict[str, Callable[[Totals, Totals | None], float]] = {
    "total": lambda now, _: now.microseconds,
    "mean": lambda now, _: now.mean_ms,
    "calls": lambda now, _: now.calls,
    "slower": lambda now, before: (now.mean_ms - before.mean_ms) * now.calls if before else 0,
}


def _period(request: web.Request, notes: list[str]) -> Span:
    """Return the requested period, as far as the history reaches. Raises Refused."""
    now, since, until = time.time(), request.query.get("since"), request.query.get("until")
    end = min(now, read_time(until, "until", future=None)) if until else now
    start = read_time(since, "since", future=False) if since else end - _PERIOD_S
    if start >= end:
        raise Refused(422, "since must come before until")
    if end <= now - KEPT_S:
        raise Refused(422, f"the query history is kept for {KEPT_S // 86400} days: choose a later period")
    if start < now - KEPT_S - 60:
        notes.append(f"the period begins later, because the query history is kept for {KEPT_S // 86400} days")
    return int(max(start, now - KEPT_S)), math.ceil(end)


def _left_out(count: int, limit: int, what: str) -> list[str]:
    return [f"the list has {limit} of {count} {what}: a shorter period or a higher limit shows others"] if count > limit else []


def _figures(totals: Totals) -> Figures:
    return Figures(totals.calls, totals.microseconds / 1000, round(totals.mean_ms, 4), totals.rows, totals.pages)


def _query(statement: Statement, now: Totals, before: Totals | None) -> Query:
    return Query(**msgspec.structs.asdict(_figures(now)), statement=statement, previous=_figures(before) if before else None)


def _pile_up(tree: Tree, texts: dict[str, Statement]) -> PileUp:
    sessions = [
        LockingSession(one.depth, one.count, one.pid, one.application, one.state, texts[one.statement]) for one in tree.lines
    ]
    return PileUp(moment(tree.start), moment(tree.end), sessions)


class QueryHistoryHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self, base: str = HISTORY, wrap: Any = lambda handler: handler) -> list[web.RouteDef]:
        return [web.get(f"{base}/activity", wrap(self.activity)), web.get(f"{base}/queries", wrap(self.queries))]

    def _history(self, request: web.Request) -> EndpointHistory:
        jobs = history_jobs(self._services, request)
        project = jobs.state.project(jobs.project_id)
        endpoints, wanted = project.public_endpoints(jobs.branch_id), request.query.get("endpoint_id")
        endpoint_id = wanted or project.primary_of(jobs.branch_id) or next(iter(endpoints), "")
        if endpoint_id not in endpoints:
            name = project.branch(jobs.branch_id).name
            raise Refused(404, f"branch {name} has no endpoint{f' {wanted}' if wanted else ', and so no query history'}")
        if CALLER in request and is_read_only(request):
            raise Refused(403, "the query history contains SQL text: use an API key that is not read-only")
        if CALLER in request and not may_read_log(request, endpoint_id):
            raise Refused(403, "this endpoint has served protected data, so only an owner may read its query history")
        return EndpointHistory(self._services.nodes, jobs.state, endpoint_id, project.endpoint(endpoint_id))

    @route(role="developer", query=_PARAMETERS, returns=Activity, errors=[422, 423])
    async def activity(self, request: web.Request) -> dict[str, Any]:
        """Show what was busy in a period, what it waited for, and who blocked whom."""
        history, limit = self._history(request), query_number(request, "limit", _LIMIT, _LIMIT_MAX)
        start, end = _period(request, history.notes)
        step = SLICE_S * math.ceil((end - start) / _POINTS_MAX / SLICE_S)
        start, end = start - start % SLICE_S, min(end + -end % SLICE_S, math.ceil(time.time()))
        excerpt = await history.ask(Question("activity", start, end, step))
        gaps, suspended = history.divide((start, end), excerpt)
        series, waits = defaultdict[int, Counter[str]](Counter), Counter[tuple[str, str]]()
        for at, wait, count in excerpt.series:
            series[at][wait] += count
        for wait, statement, count in excerpt.waits:
            waits[wait, statement] += count

        def known_s(first: int, last: int) -> int:
            return max(1, last - first - length(gaps, (first, last)))

        points = []
        for at, counts in sorted(series.items()):
            seconds = known_s(at, min(at + step, end))
            points.append(WaitPoint(moment(at), {wait: round(count / seconds, 4) for wait, count in counts.most_common()}))
        found, busiest = await asyncio.to_thread(trees, excerpt.blocks), waits.most_common(limit)
        ids = {name for (_, name), _ in busiest} | {line.statement for tree in found[:limit] for line in tree.lines}
        texts, seconds = await history.statements(ids), known_s(start, end)
        answer = Activity(
            since=moment(start),
            until=moment(end),
            endpoint_id=history.id,
            gaps=periods(gaps),
            notes=history.notes + _left_out(len(waits), limit, "waits") + _left_out(len(found), limit, "pile-ups"),
            suspended=periods(suspended),
            step_seconds=step,
            points=points,
            busiest=[Busy(round(count / seconds, 4), count, wait, texts[name]) for (wait, name), count in busiest],
            pile_ups=[_pile_up(tree, texts) for tree in found[:limit]],
        )
        return dict(msgspec.to_builtins(answer))

    @route(
        role="developer",
        query=_PARAMETERS
        | {"sort": Annotated[query_history.Order, about("`slower`: by the time lost against the period before.")]},
        returns=Queries,
        errors=[422, 423],
    )
    async def queries(self, request: web.Request) -> dict[str, Any]:
        """List the statements of a period, with their figures in the period before."""
        history, limit = self._history(request), query_number(request, "limit", _LIMIT, _LIMIT_MAX)
        if (sort := request.query.get("sort", "total")) not in _ORDERS:
            raise Refused(
                422, f"query parameter 'sort' must be one of {', '.join(get_args(query_history.Order))}, not {sort!r}"
            )
        start, end = _period(request, history.notes)
        excerpt = await history.ask(Question("counters", start, end))
        start, end = min([start, *(span[0] for span in excerpt.covered)]), max([end, *(span[1] for span in excerpt.covered)])
        now, before = totals_of(excerpt), totals_of(await history.ask(Question("counters", 2 * start - end, start)))
        ranks = {name: _ORDERS[sort](totals, before.get(name)) for name, totals in now.items()}
        ranked = sorted((name for name in now if sort != "slower" or ranks[name] > 0), key=lambda name: -ranks[name])
        texts = await history.statements(ranked[:limit])
        queries = [_query(texts[name], now[name], before.get(name)) for name in ranked[:limit]]
        gaps, _ = history.divide((start, end), excerpt)
        notes = history.notes + [query_history.FULL] * excerpt.was_full + _left_out(len(ranked), limit, "statements")
        return dict(msgspec.to_builtins(Queries(moment(start), moment(end), history.id, periods(gaps), notes, queries)))
