"""compute_ctl's two HTTP servers: the external one for whoever runs the fleet, the internal one for Postgres itself.

Errors are ``{"error": ...}``; a request that does not fit the status is 412. Without configured keys, only requests from
this machine may change anything. When there is a Unix socket for them, only those that come by it may: other users of the
machine, and the web pages that they look at, reach the port, too.
"""

import asyncio
import ipaddress
import json
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
import prometheus_client
from aiohttp import web

from neon_services.compute.catalog.apply_spec import check_writability
from neon_services.compute.node.node import ComputeNode
from neon_services.compute.node.standby_node import StandbyNode
from neon_services.compute.sessions import Server
from neon_services.compute.spec import parse_config
from neon_services.compute.status import TERMINATING, Status, WrongStatus
from neon_services.compute.tokens import TokenError, TokenVerifier
from neon_services.compute_host.pgbouncer import NoPooler
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.http import is_change_by_web_page, metrics_handler
from neon_services.ground.lsn import format_lsn
from neon_services.protocols.catalogs import SPEC_MAX_BYTES

log = logging.getLogger(__name__)

_OPEN_PATHS = frozenset({"/metrics", "/autoscaling_metrics"})
_HARMLESS = frozenset({"/status", "/metrics.json"})

_up = prometheus_client.Gauge("compute_ctl_up", "Whether compute_ctl runs, by status", ["status"])
_commit_lsn = prometheus_client.Gauge("compute_ctl_commit_lsn", "The last LSN that the safekeepers have committed")
_start_ms = prometheus_client.Gauge("compute_ctl_startup_ms", "Duration of the parts of the start", ["part"])


def _json(value: Any, status: int = 200) -> web.Response:
    return web.Response(text=json.dumps(value), status=status, content_type="application/json")


@web.middleware
async def errors(request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> web.StreamResponse:
    """Answer every error as ``{"error": ...}``."""
    try:
        return await handler(request)
    except web.HTTPException as error:
        return _json({"error": error.text or error.reason}, error.status)
    except WrongStatus as error:
        return _json({"error": str(error)}, 412)
    except TokenError as error:
        return _json({"error": str(error)}, error.status)
    except ConfigError as error:
        return _json({"error": str(error)}, 400)
    except (NeonError, OSError) as error:
        log.error("%s %s: %s", request.method, request.path, error)
        return _json({"error": str(error)}, 500)
    except Exception as error:
        log.exception("%s %s", request.method, request.path)
        return _json({"error": f"internal error: {type(error).__name__}: {error}"}, 500)


def _is_local(request: web.Request) -> bool:
    try:
        return not request.remote or ipaddress.ip_address(request.remote.split("%")[0]).is_loopback
    except ValueError:
        return False


class ExternalApi:
    """The API on ``--external-http-port``."""

    def __init__(self, node: ComputeNode, verifier: TokenVerifier | None, *, obeys_this_machine: bool = True) -> None:
        """Set up the API. Without a ``verifier`` it accepts commands from this machine only, or none at all."""
        self._node = node
        self._verifier = verifier
        self._obeys_this_machine = obeys_this_machine
        self._reports_changes = obeys_this_machine or verifier is not None  # they name roles, and /status may be open to all

    def application(self) -> web.Application:
        application = web.Application(middlewares=[errors, self._authorize], client_max_size=SPEC_MAX_BYTES)
        router = application.router
        router.add_get("/status", self._status)
        router.add_post("/configure", self._configure)
        router.add_post("/promote", self._promote)
        router.add_post("/pooler", self._start_pooler)
        router.add_get("/verifier", self._verifier_of_role)
        router.add_post("/collations", self._collations)
        router.add_post("/checkpoint", self._checkpoint)
        router.add_post("/records", self._records)
        router.add_post("/seal", self._seal)
        router.add_post("/terminate", self._terminate)
        router.add_post("/check_writability", self._check_writability)
        router.add_get("/metrics", self._metrics)
        router.add_get("/metrics.json", self._metrics_json)
        return application

    @web.middleware
    async def _authorize(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if request.path not in _OPEN_PATHS:
            if self._verifier is not None:
                self._verifier.check(request.headers.get("Authorization"))
            elif is_change_by_web_page(request):
                raise TokenError(403, "requests from web pages may not make changes")
            elif request.path not in _HARMLESS and not (self._obeys_this_machine and _is_local(request)):
                who = "this machine" if self._obeys_this_machine else "users with access to --http-socket"
                raise TokenError(403, f"no keys are configured (compute_ctl_config.jwks): only {who} may make this request")
        return await handler(request)

    def _describe(self) -> dict[str, Any]:
        ttid = self._node.spec.ttid
        described: dict[str, Any] = self._node.status.describe(str(ttid.tenant_id), str(ttid.timeline_id))
        if self._reports_changes and self._node.spec.catalog_changes:
            described["catalog_changes"] = msgspec.to_builtins(self._node.outcomes(), str_keys=True)
        if self._reports_changes and (indexes := self._node.collations.summary()):
            described["stale_indexes"] = indexes
        if self._reports_changes and (reasons := self._node.keep_awake.reasons):
            described["kept_awake_by"] = reasons
        return described | {"figures": self._node.figures()}

    async def _status(self, request: web.Request) -> web.Response:
        if "look" in request.query:  # whoever wants to suspend the compute
            await self._node.activity.look_now()
        return _json(self._describe())

    def _running(self, request_name: str) -> ComputeNode:
        if self._node.status.current is not Status.RUNNING:
            raise WrongStatus(f"invalid compute status for {request_name} request: {self._node.status.current.value}")
        return self._node

    async def _configure(self, request: web.Request) -> web.Response:
        body = await _read_json(request)
        await self._running("configuration").reconfigure(parse_config(body).spec)
        return _json(self._describe())

    async def _promote(self, request: web.Request) -> web.Response:
        if not isinstance(self._node, StandbyNode):
            raise WrongStatus("only a standby can be promoted")
        await self._until_stop(self._node.promote(parse_config(await _read_json(request)).spec))
        return _json(self._describe())

    async def _start_pooler(self, _: web.Request) -> web.Response:
        try:
            return _json({"port": await self._node.pooler.start(self._serving())})
        except NoPooler as error:
            return _json({"error": str(error)}, 501)

    async def _verifier_of_role(self, request: web.Request) -> web.Response:
        return _json({"verifier": await self._node.pooler.verifier(self._serving(), request.query.get("role", ""))})

    async def _collations(self, request: web.Request) -> web.Response:
        server = self._serving("collations")
        if database := request.query.get("refresh"):
            await self._node.collations.refresh(server, database)
        return _json(msgspec.to_builtins(await self._node.collations.check(server)))

    async def _records(self, request: web.Request) -> web.Response:
        self._serving("records")
        records = await self._node.recorder.fetch(up_to_now="up_to_now" in request.query)
        return web.Response(body=msgspec.json.encode(records), content_type="application/json")

    async def _checkpoint(self, _: web.Request) -> web.Response:
        self._serving("checkpoint")
        await self._until_stop(self._node.prepare_handover())
        return _json(None)

    async def _until_stop(self, work: Awaitable[None]) -> None:
        """Give up work that waits for a Postgres which has stopped: the process ends only after its requests."""
        task = asyncio.ensure_future(work)
        await asyncio.wait([task, self._node.finished], return_when=asyncio.FIRST_COMPLETED)
        if task.cancel():
            raise WrongStatus("the compute has stopped meanwhile")
        task.result()

    async def _seal(self, request: web.Request) -> web.Response:
        """Seal an idle compute before its suspension, which may follow only if the answer is true."""
        if not (idle_ms := request.query.get("idle_ms", "")).isdecimal() or len(idle_ms) > 15:
            raise ConfigError("idle_ms must be the milliseconds for which the compute has to have been idle")
        self._serving("seal")
        return _json(await self._node.keep_awake.seal(int(idle_ms) / 1000))

    def _serving(self, request_name: str = "pooler") -> Server:
        is_configuring = self._node.status.current in (Status.CONFIGURATION_PENDING, Status.CONFIGURATION)
        return (self._node if is_configuring else self._running(request_name)).server

    async def _terminate(self, request: web.Request) -> web.Response:
        mode = request.query.get("mode", "fast")
        if mode not in ("fast", "immediate"):
            raise ConfigError(f"mode: {mode!r} is neither fast nor immediate")
        node = self._node
        if node.status.current is Status.TERMINATED:
            return _json({"lsn": _text(node)}, 201)
        already = node.status.current in TERMINATING
        node.request_stop(mode, by_http=True)
        await node.finished
        return _json({"lsn": _text(node)}, 201 if already else 200)

    async def _check_writability(self, _: web.Request) -> web.Response:
        node = self._node
        if node.status.current is not Status.RUNNING or node.settings is None:
            raise WrongStatus(f"invalid compute status for check_writability request: {node.status.current.value}")
        await check_writability(node.settings.socket_directory, node.settings.port, node.server.major)
        return _json(True)

    async def _metrics(self, request: web.Request) -> web.Response:
        _up.clear()
        _up.labels(self._node.status.current.value).set(1)
        _commit_lsn.set(self._node.commit_lsn)
        for part, value in self._node.times.describe().items():
            if part.endswith("_ms"):
                _start_ms.labels(part.removesuffix("_ms")).set(value)
        return await metrics_handler(request)

    async def _metrics_json(self, _: web.Request) -> web.Response:
        return _json(self._node.times.describe())


async def _read_json(request: web.Request) -> Any:
    try:
        return json.loads(await request.text())
    except (UnicodeDecodeError, json.JSONDecodeError) as error:
        raise ConfigError(f"the body is not JSON: {error}") from None


def _text(node: ComputeNode) -> str | None:
    return format_lsn(node.final_lsn) if node.final_lsn else None


def internal_application(node: ComputeNode) -> web.Application:
    """Build the API on ``--internal-http-port``, which is only for programs on this machine."""

    async def status(_: web.Request) -> web.Response:
        return _json({"status": node.status.current.value})

    @web.middleware
    async def local_only(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if not _is_local(request):
            raise TokenError(403, "the internal API is for this machine only")
        return await handler(request)

    application = web.Application(middlewares=[errors, local_only], client_max_size=SPEC_MAX_BYTES)
    application.router.add_get("/status", status)
    return application
