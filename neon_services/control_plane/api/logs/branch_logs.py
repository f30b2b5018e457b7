"""Neon's routes for the logs of a branch, as ``neon logs`` calls them. The compute agents have the logs of its endpoints."""

import asyncio
import time
from collections import Counter
from typing import Annotated, Literal, NotRequired, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authorization import STATE, is_read_only, may_read_log
from neon_services.control_plane.api.logs.log_records import SEVERITY_NUMBERS, LogRecord, Severity, begins_before, records_of
from neon_services.control_plane.api.middleware import query_number, read_body, read_time
from neon_services.control_plane.api.monitoring import without_passwords
from neon_services.control_plane.api.paging import page_of
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.usage import TIMEOUT_S
from neon_services.control_plane.state.model import Refused
from neon_services.ground.openapi import route
from neon_services.ground.units import parse_duration
from neon_services.ground.validation import about
from neon_services.protocols.usage import LOG_LINES_MAX

_FIELDS = ("entity_id", "service_name", "severity_text", "source")
_PAGES_MAX = 200  # more than an agent keeps of ordinary lines
_Source = Literal["function", "storage", "pg_endpoint"]
_Limit = Annotated[int, about(f"The most values to return, from 1 to {LOG_LINES_MAX}. Defaults to 100.")]
_Since = Annotated[str, about("The length of the window, such as 30m, instead of start_time.")]


class LogQuery(msgspec.Struct):
    """The body of a query. Its window defaults to the last hour."""

    since: _Since | None = None
    start_time: resources.Time | None = None
    end_time: Annotated[resources.Time | None, about("Exclusive. Defaults to now.")] = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=LOG_LINES_MAX)] = 100
    cursor: Annotated[str | None, about("The next_cursor of the previous page.")] = None
    sort_order: Literal["asc", "desc"] = "desc"
    source: _Source | None = None
    service_name: str | None = None
    minimum_severity: Severity | None = None
    severity_text: str | None = None
    body_contains: Annotated[str | None, about("Case-sensitive.")] = None
    scope_name: Annotated[str | None, about("No record has one.")] = None
    trace_id: Annotated[str | None, about("No record has one.")] = None
    logql: Annotated[str | None, about("Not supported.")] = None

    def matches(self, record: LogRecord) -> bool:
        return (
            all(getattr(self, name) in (None, getattr(record, name)) for name in ("source", "service_name", "severity_text"))
            and record.severity_number >= SEVERITY_NUMBERS[self.minimum_severity or "trace"]
            and (self.body_contains or "") in record.message
            and not (self.scope_name or self.trace_id)
        )

    def window(self, default: str) -> tuple[float, float]:
        """Return the start and end of the queried period. Raises Refused if they are invalid."""
        if self.since and self.start_time:
            raise Refused(422, "give since or start_time, not both")
        try:
            end = read_time(self.end_time, "end_time", future=None) if self.end_time else time.time()
            if self.start_time:
                start = read_time(self.start_time, "start_time", future=None)
            else:
                start = end - parse_duration(self.since or default)
        except ValueError as error:
            raise Refused(422, f"the window: {error}") from None
        if start >= end:
            raise Refused(422, "the window is empty: end_time must be after start_time")
        return start, end


class LogRecords(TypedDict):
    logs: list[LogRecord]
    is_truncated: bool
    next_cursor: NotRequired[str]


class LogFields(TypedDict):
    fields: list[str]


class LogFieldValues(TypedDict):
    values: list[str]
    is_truncated: bool


class BranchLogHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        logs = "/projects/{project}/branches/{branch}/logs"
        return [
            web.post(f"{logs}/query", self.query),
            web.get(f"{logs}/fields", self.fields),
            web.get(f"{logs}/fields/{{field_name}}/values", self.values),
        ]

    @route(role="developer", body=LogQuery)
    async def query(self, request: web.Request) -> LogRecords:
        """Search the logs of a branch's endpoints."""
        query = await read_body(request, LogQuery)
        if query.logql is not None:
            raise Refused(422, "logql is not supported: use the other filters, such as body_contains")
        records, seen = dict[str, LogRecord](), Counter[str]()
        for record in await self._matching(request, query, "1h"):
            place = f"{record.entity_id}/{record.timestamp.timestamp()}"
            seen[place] += 1
            records[f"{place}/{seen[place]:06}"] = record
        times = {name: record.timestamp.timestamp() for name, record in records.items()}
        page = page_of(times, query.cursor, query.limit, descending=query.sort_order == "desc")
        answer: LogRecords = {"logs": [records[name] for name in page.ids], "is_truncated": not page.is_last}
        if not page.is_last:
            answer["next_cursor"] = page.cursor
        return answer

    @route(role="viewer")
    async def fields(self, request: web.Request) -> LogFields:
        """List the fields of log records whose values can be listed."""
        request[STATE].project(request.match_info["project"]).branch(request.match_info["branch"])
        return {"fields": list(_FIELDS)}

    @route(
        role="developer",
        query={"since": _Since, "start_time": resources.Time, "end_time": resources.Time, "source": _Source, "limit": _Limit},
        errors=[422],
    )
    async def values(self, request: web.Request) -> LogFieldValues:
        """List the values of such a field, by default in the last six hours."""
        field, limit = request.match_info["field_name"], query_number(request, "limit", 100, LOG_LINES_MAX)
        if field not in _FIELDS:
            raise Refused(422, f"unknown log field {field!r}: choose from {', '.join(_FIELDS)}")
        window = LogQuery(request.query.get("since"), request.query.get("start_time"), request.query.get("end_time"))
        try:
            query = msgspec.structs.replace(window, source=msgspec.convert(request.query.get("source"), _Source | None))
        except msgspec.ValidationError as error:
            raise Refused(422, f"query parameter 'source': {error}") from None
        values = sorted({getattr(record, field) for record in await self._matching(request, query, "6h")})
        return {"values": values[:limit], "is_truncated": len(values) > limit}

    async def _matching(self, request: web.Request, query: LogQuery, default_window: str) -> list[LogRecord]:
        if is_read_only(request):
            raise Refused(403, "logs contain SQL text and data: use an API key that is not read-only")
        state, branch_id = request[STATE], request.match_info["branch"]
        project, (start, end) = state.project(request.match_info["project"]), query.window(default_window)
        project.branch(branch_id)
        found: list[LogRecord] = []
        for endpoint_id in (i for i in project.public_endpoints(branch_id) if may_read_log(request, i)):
            host = project.endpoint(endpoint_id).compute_host
            records = await self._read(host, state.compute_hosts[host].url, endpoint_id, start)
            found += (record for record in records if start <= record.timestamp.timestamp() < end and query.matches(record))
        return found

    async def _read(self, host: str, agent_url: str, endpoint_id: str, start: float) -> list[LogRecord]:
        """Read an endpoint's log back to ``start`` at least. Passwords are redacted before any filter sees them."""
        lines, cursor = list[str](), ""
        for _ in range(_PAGES_MAX):
            url = f"{agent_url}/v1/endpoint/{endpoint_id}/logs?limit={LOG_LINES_MAX}&cursor={cursor}"
            page = await self._services.nodes.call_agent(host, "GET", url, timeout_s=TIMEOUT_S)
            lines[:0], cursor = page["lines"], page.get("cursor")
            if not cursor or begins_before(page["lines"], start):
                break
        return await asyncio.to_thread(lambda: records_of(endpoint_id, without_passwords(lines)))
