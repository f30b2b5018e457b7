"""The log and the recent metrics of an endpoint. Its compute agent has both, so Postgres is neither started nor asked."""

import asyncio
import re
from typing import Annotated, Any, TypedDict

import msgspec
from aiohttp import web

from neon_services.control_plane.api import resources
from neon_services.control_plane.api.authorization import STATE, is_read_only, may_read_log
from neon_services.control_plane.api.middleware import format_time, page_query, query_number
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.nodes.client import NodeError
from neon_services.control_plane.nodes.usage import TIMEOUT_S
from neon_services.control_plane.state.model import Refused
from neon_services.ground.openapi import route
from neon_services.ground.validation import about
from neon_services.protocols.usage import HISTORY_HOURS, LOG_CURSOR, LOG_LINES_MAX, Sample, Samples

_DEFAULT_LINES = 200
_PASSWORD = re.compile(r"""(\bpassword\s*)(?:[=$%]|(?:E|U&)?['"]).*|(://[^\s:@/]*:)[^\s/]*(?=@)""", re.IGNORECASE)


class LogPagination(TypedDict, total=False):
    cursor: Annotated[str, about("Pass it to get older lines. Absent at the beginning of the log.")]


class Log(TypedDict):
    lines: Annotated[list[str], about("Oldest first.")]
    pagination: LogPagination


class MetricsSample(Sample):
    time: Annotated[resources.Time, about("The end of the interval. Figures are null when unknown.")]  # type: ignore[assignment]


class Metrics(TypedDict):
    interval_seconds: Annotated[int, about("10 for one hour. For more it is 300, with means of CPU and hit ratio, else peaks.")]
    samples: Annotated[list[MetricsSample], about("Oldest first. There are none for suspended time.")]


def without_passwords(lines: list[str]) -> list[str]:
    """Redact the passwords in log lines.

    Postgres logs a failed statement whole, and a project-scoped key must not learn a superuser's password from that.
    """
    return _PASSWORD.sub(r"\1\2[redacted]", "\n".join(lines)).split("\n") if lines else []


class MonitoringHandlers:
    def __init__(self, services: Services) -> None:
        self._services = services

    def routes(self) -> list[web.RouteDef]:
        endpoint = "/projects/{project}/endpoints/{endpoint}"
        return [web.get(f"{endpoint}/logs", self.logs), web.get(f"{endpoint}/metrics", self.metrics)]

    @route(role="developer", query=page_query(_DEFAULT_LINES, LOG_LINES_MAX), errors=[422])
    async def logs(self, request: web.Request) -> Log:
        """Read the Postgres log, from its end; not with a read-only key."""
        if is_read_only(request):
            raise Refused(403, "logs contain SQL text and data: use an API key that is not read-only")
        if not may_read_log(request, request.match_info["endpoint"]):
            raise Refused(403, "this endpoint has served protected data, so only an owner may read its log: create another one")
        limit, cursor = query_number(request, "limit", _DEFAULT_LINES, LOG_LINES_MAX), request.query.get("cursor", "")
        if cursor and not re.match(LOG_CURSOR, cursor):
            raise Refused(422, f"{cursor!r} is not a cursor: use pagination.cursor of the previous page")
        page = await self._ask(request, f"logs?limit={limit}&cursor={cursor}")
        lines = await asyncio.to_thread(without_passwords, page["lines"])
        return {"lines": lines, "pagination": {"cursor": page["cursor"]} if page.get("cursor") else {}}

    @route(
        role="viewer",
        query={"hours": Annotated[int, about(f"How far back, from 1 to {HISTORY_HOURS}. Defaults to 1.")]},
        errors=[422],
    )
    async def metrics(self, request: web.Request) -> Metrics:
        """Get the CPU, memory, connections, cache hit ratio and lag of up to a week, with their limits."""
        hours = query_number(request, "hours", 1, HISTORY_HOURS)
        found = msgspec.convert(await self._ask(request, f"metrics?hours={hours}"), Samples)
        fields: list[dict[str, Any]] = [msgspec.structs.asdict(one) | {"time": format_time(one.time)} for one in found.samples]
        samples = [MetricsSample(**one) for one in fields]
        return {"interval_seconds": found.interval_seconds, "samples": samples}

    async def _ask(self, request: web.Request, path: str) -> Any:
        state, endpoint_id = request[STATE], request.match_info["endpoint"]
        host = state.project(request.match_info["project"]).endpoint(endpoint_id).compute_host
        url = f"{state.compute_hosts[host].url}/v1/endpoint/{endpoint_id}/{path}"
        try:
            return await self._services.nodes.call_agent(host, "GET", url, timeout_s=TIMEOUT_S)
        except NodeError as error:
            if error.status is None:
                raise NodeError(f"compute host {host} does not answer: try again when it is back ({error})") from error
            raise
