"""The agent's HTTP API, for the control plane."""

import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec
from aiohttp import web

from neon_services import __version__
from neon_services.compute_agent.agent import Agent
from neon_services.compute_agent.installation import SettingsToCheck
from neon_services.compute_agent.wanted import parse_wanted
from neon_services.compute_host.pgbouncer import NoPooler, find_pgbouncer
from neon_services.ground.auth import InvalidToken, KeyRing, Scope, bearer_token
from neon_services.ground.http import ApiError, json_response, make_application, query_int, read_json_object, require_field
from neon_services.ground.validation import convert
from neon_services.lanes.structures import why_unavailable
from neon_services.protocols import query_history
from neon_services.protocols.catalogs import SPEC_MAX_BYTES
from neon_services.protocols.differences import Journal
from neon_services.protocols.links import Question
from neon_services.protocols.usage import HISTORY_HOURS, LOG_LINES_MAX

_LATE_S = 2.0  # less than a control plane waits before a failover
_OPEN_PATHS = frozenset({"/metrics", "/v1/status"})


def _authorize(keys: KeyRing, agent_id: str) -> Any:
    """Return a middleware that accepts only tokens that name this host.

    Other tokens open more, and anybody with a shell on this host could capture them.
    """

    @web.middleware
    async def check(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if keys.asks and request.path not in _OPEN_PATHS:
            try:
                claims = keys.check(bearer_token(request.headers.get("Authorization")))
            except InvalidToken as error:
                raise ApiError(401, str(error)) from None
            if claims.scope is not Scope.COMPUTE_AGENT:
                raise ApiError(
                    403, f"a token of scope {claims.scope} is not for compute agents: use only scope {Scope.COMPUTE_AGENT} here"
                )
            if claims.compute_host != agent_id:
                raise ApiError(403, "the token is for another compute host")
        return await handler(request)

    return check


def _refuse_if_late(body: dict[str, Any]) -> None:
    """Raise ApiError for a request that took too long to arrive.

    The work may have failed over meanwhile, and a start here would fence its successor.
    """
    if isinstance(sent_at := body.get("sent_at"), float) and time.monotonic() > sent_at + _LATE_S:
        raise ApiError(408, f"the request took more than {_LATE_S:g} s to arrive: send it again")


def _pooler_problem() -> str:
    try:
        find_pgbouncer()
    except NoPooler as error:
        return str(error)
    return ""


class HttpApi:
    """The agent's HTTP handlers, which parse requests and leave the work to the agent."""

    def __init__(self, agent: Agent, agent_id: str, pg_distrib_dir: Path) -> None:
        self._agent = agent
        self._slow_path = why_unavailable()
        self._journal = Journal[str]()
        self._id = agent_id
        self._pg_distrib_dir = pg_distrib_dir

    def application(self, keys: KeyRing | None) -> web.Application:
        """Build the aiohttp application. Without ``keys``, requests are not authenticated."""
        application = make_application(max_body_bytes=SPEC_MAX_BYTES)
        if keys is not None:
            application.middlewares.append(_authorize(keys, self._id))
        router = application.router
        router.add_get("/v1/status", self._status)
        router.add_get("/v1/running", self._running)
        router.add_get("/v1/problems", self._problems)
        router.add_post("/v1/links", self._links)
        router.add_get("/v1/usage", self._usage)
        router.add_get("/v1/endpoint/{endpoint_id}/logs", self._logs)
        router.add_get("/v1/endpoint/{endpoint_id}/metrics", self._samples)
        router.add_post("/v1/endpoint/{endpoint_id}/excerpt", self._excerpt)
        router.add_get("/v1/endpoint", self._list)
        router.add_get("/v1/endpoint/{endpoint_id}", self._describe)
        router.add_put("/v1/endpoint/{endpoint_id}", self._wake)
        router.add_delete("/v1/endpoint/{endpoint_id}", self._delete)
        router.add_post("/v1/endpoint/{endpoint_id}/suspend", self._suspend)
        router.add_post("/v1/endpoint/{endpoint_id}/checkpoint", self._checkpoint)
        router.add_post("/v1/endpoint/{endpoint_id}/fence", self._fence)
        router.add_post("/v1/endpoint/{endpoint_id}/upgrade", self._upgrade)
        router.add_post("/v1/endpoint/{endpoint_id}/copy", self._copy)
        router.add_post("/v1/endpoint/{endpoint_id}/history", self._history)
        router.add_get("/v1/endpoint/{endpoint_id}/history", self._history)
        router.add_delete("/v1/endpoint/{endpoint_id}/history", self._history)
        router.add_post("/v1/endpoint/{endpoint_id}/follow", self._follow)
        router.add_get("/v1/endpoint/{endpoint_id}/schema", self._schema)
        router.add_post("/v1/endpoint/{endpoint_id}/collations", self._collations)
        router.add_post("/v1/endpoint/{endpoint_id}/pooler", self._start_pooler)
        router.add_get("/v1/endpoint/{endpoint_id}/verifier", self._verifier)
        router.add_get(r"/v1/postgres/{major:\d{2}}/libraries", self._libraries)
        router.add_post(r"/v1/postgres/{major:\d{2}}/check_settings", self._check_settings)
        return application

    async def _status(self, _: web.Request) -> web.Response:
        majors = sorted(int(path.parts[-3]) for path in self._pg_distrib_dir.glob("[0-9]*/bin/postgres"))
        status = {"id": self._id, "version": __version__, "pg_versions": majors, "slow_path": self._slow_path}
        return json_response(status | self._agent.room() | {"held_back": self._agent.held_back()})

    async def _running(self, _: web.Request) -> web.Response:
        return json_response(self._agent.running() | {"clock": time.monotonic()})

    async def _problems(self, _: web.Request) -> web.Response:
        return json_response(msgspec.to_builtins(self._agent.problems()))

    async def _links(self, request: web.Request) -> web.Response:
        return json_response(self._agent.links.answer(convert(await read_json_object(request), Question)))

    async def _usage(self, request: web.Request) -> web.Response:
        usage = self._agent.usage(query_int(request, "changed_within_s"), request.query.get("after"))
        return json_response(msgspec.to_builtins(usage))

    async def _logs(self, request: web.Request) -> web.Response:
        limit = min(query_int(request, "limit") or LOG_LINES_MAX, LOG_LINES_MAX)
        page = await self._agent.log_page(request.match_info["endpoint_id"], limit, request.query.get("cursor", ""))
        return json_response(msgspec.to_builtins(page))

    async def _samples(self, request: web.Request) -> web.Response:
        hours = min(query_int(request, "hours") or 1, HISTORY_HOURS)
        return json_response(msgspec.to_builtins(await self._agent.samples(request.match_info["endpoint_id"], hours)))

    async def _excerpt(self, request: web.Request) -> web.Response:
        question = convert(await read_json_object(request), query_history.Question)
        excerpt = await self._agent.excerpt(request.match_info["endpoint_id"], question)
        return web.Response(body=excerpt, content_type="application/json")

    async def _list(self, request: web.Request) -> web.Response:
        endpoints = await self._agent.describe_all(request.query.get("tenant_id"))
        answer: dict[str, Any] = {"endpoints": endpoints, "pooler_problem": _pooler_problem()}
        if "since" in request.query and "tenant_id" not in request.query:
            by_id = {endpoint["endpoint_id"]: endpoint for endpoint in endpoints}
            listed, position = self._journal.since(request.query["since"], by_id)
            answer |= {"endpoints": [by_id[i] for i in listed], **position}
        return json_response(answer)

    async def _start_pooler(self, request: web.Request) -> web.Response:
        if problem := _pooler_problem():
            raise ApiError(501, problem)
        return json_response({"port": await self._agent.start_pooler(request.match_info["endpoint_id"])})

    async def _verifier(self, request: web.Request) -> web.Response:
        role = request.query.get("role", "")
        return json_response({"verifier": await self._agent.verifier(request.match_info["endpoint_id"], role)})

    async def _describe(self, request: web.Request) -> web.Response:
        return json_response(await self._agent.describe(request.match_info["endpoint_id"]))

    async def _wake(self, request: web.Request) -> web.Response:
        body = await read_json_object(request)
        wanted = parse_wanted(body)
        _refuse_if_late(body)
        return json_response(await self._agent.wake(request.match_info["endpoint_id"], wanted))

    async def _suspend(self, request: web.Request) -> web.Response:
        keep_cache = "drop_cache" not in request.query
        return json_response(await self._agent.suspend(request.match_info["endpoint_id"], keep_cache=keep_cache))

    async def _checkpoint(self, request: web.Request) -> web.Response:
        await self._agent.checkpoint(request.match_info["endpoint_id"])
        return await self._describe(request)

    async def _fence(self, request: web.Request) -> web.Response:
        version = require_field(await read_json_object(request), "configuration_version", int)
        await self._agent.fence(request.match_info["endpoint_id"], version)
        return json_response(None)

    async def _upgrade(self, request: web.Request) -> web.Response:
        body = await read_json_object(request)
        await self._agent.upgrade(request.match_info["endpoint_id"], parse_wanted(body), require_field(body, "upgrade_to", int))
        return json_response(None)

    async def _history(self, request: web.Request) -> web.Response:
        job_id, owner = request.match_info["endpoint_id"], request.query.get("owner", "")
        if request.method == "POST":
            self._agent.history.start(job_id, owner, parse_wanted(await read_json_object(request)))
        status = await self._agent.history.status(job_id, owner, cancels=request.method == "DELETE")
        return web.Response(body=status, content_type="application/json")

    async def _copy(self, request: web.Request) -> web.Response:
        wanted = parse_wanted(await read_json_object(request))
        columns = await self._agent.copy(request.match_info["endpoint_id"], wanted)
        return json_response(columns if wanted.config["spec"]["copy"].get("reports_columns") else None)

    async def _follow(self, request: web.Request) -> web.Response:
        body = await read_json_object(request)
        asked: dict[str, Any] = require_field(body, "request", dict)
        if not asked.get("question"):  # plain orders are repeated every second
            _refuse_if_late(body)
        return json_response(
            msgspec.to_builtins(await self._agent.follow(request.match_info["endpoint_id"], parse_wanted(body), asked))
        )

    async def _schema(self, request: web.Request) -> web.Response:
        database = request.query.get("database", "")
        return json_response({"sql": await self._agent.schema(request.match_info["endpoint_id"], database)})

    async def _collations(self, request: web.Request) -> web.Response:
        report = await self._agent.collations(request.match_info["endpoint_id"], request.query.get("refresh", ""))
        return json_response(msgspec.to_builtins(report))

    async def _delete(self, request: web.Request) -> web.Response:
        await self._agent.delete(request.match_info["endpoint_id"], has_moved="has_moved" in request.query)
        return json_response(None)

    async def _libraries(self, request: web.Request) -> web.Response:
        return json_response({"libraries": await self._agent.installation.libraries(int(request.match_info["major"]))})

    async def _check_settings(self, request: web.Request) -> web.Response:
        try:
            wish = msgspec.convert(await read_json_object(request), SettingsToCheck)
        except msgspec.ValidationError as error:
            raise ApiError(400, str(error)) from None
        return json_response({"need_restart": await self._agent.installation.check(int(request.match_info["major"]), wish)})
