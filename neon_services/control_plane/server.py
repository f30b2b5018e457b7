"""The control plane's HTTP server: the public API, the proxies' questions, the operator's API and the pageservers' calls.

They have different callers, and different ways to say who one is: an API key for people, tokens for services.
"""

from collections.abc import Awaitable, Callable

from aiohttp import web

from neon_services.control_plane.admin_audit import AdminAudit
from neon_services.control_plane.api.access.grants import GrantHandlers
from neon_services.control_plane.api.access.keys import KeyHandlers
from neon_services.control_plane.api.access.logins import LoginHandlers
from neon_services.control_plane.api.access.oidc import Provider
from neon_services.control_plane.api.access.organization import OrganizationHandlers
from neon_services.control_plane.api.access.sign_in import OAUTH_PATH, SignIn
from neon_services.control_plane.api.account import AccountHandlers
from neon_services.control_plane.api.audit import AuditHandlers
from neon_services.control_plane.api.auditing import Auditing
from neon_services.control_plane.api.backup_schedule import ScheduleHandlers
from neon_services.control_plane.api.branch_recovery import BranchRecoveryHandlers
from neon_services.control_plane.api.branches import BranchHandlers
from neon_services.control_plane.api.catalog import CatalogHandlers
from neon_services.control_plane.api.cluster import ClusterHandlers
from neon_services.control_plane.api.collations import CollationHandlers
from neon_services.control_plane.api.consumption import ConsumptionHandlers
from neon_services.control_plane.api.endpoints import EndpointHandlers
from neon_services.control_plane.api.follow.follow import FollowHandlers
from neon_services.control_plane.api.logs.branch_logs import BranchLogHandlers
from neon_services.control_plane.api.masking import ApprovalHandlers, MaskingHandlers
from neon_services.control_plane.api.middleware import Access
from neon_services.control_plane.api.monitoring import MonitoringHandlers
from neon_services.control_plane.api.past import Past
from neon_services.control_plane.api.projects import ProjectHandlers
from neon_services.control_plane.api.queries.checks import CheckHandlers
from neon_services.control_plane.api.queries.history import QueryHistoryHandlers
from neon_services.control_plane.api.refresh import RefreshHandlers
from neon_services.control_plane.api.restore import RestoreHandlers
from neon_services.control_plane.api.row_history import OPERATORS_HISTORY, RowHistoryHandlers, for_operator
from neon_services.control_plane.api.schema import SchemaHandlers
from neon_services.control_plane.api.services import Services
from neon_services.control_plane.api.sessions import SessionHandlers
from neon_services.control_plane.api.snapshots import SnapshotHandlers
from neon_services.control_plane.api.upgrade import UpgradeHandlers
from neon_services.control_plane.certificate import OfferedCertificate
from neon_services.control_plane.commits_api import CommitsApi
from neon_services.control_plane.console.files import console_routes
from neon_services.control_plane.idle_sessions import IdleSessions
from neon_services.control_plane.import_api import ImportApi
from neon_services.control_plane.node_api import NodeApi
from neon_services.control_plane.proxy_api import ProxyApi
from neon_services.control_plane.reconcile.failover import Failover
from neon_services.control_plane.reconcile.recovery import Recovery
from neon_services.control_plane.state.audit_log import AuditLog
from neon_services.control_plane.state.model import Refused
from neon_services.ground.auth import InvalidToken, KeyRing, Scope, bearer_token
from neon_services.ground.http import ApiError, json_response, make_application
from neon_services.ground.openapi import route
from neon_services.protocols.api_errors import Cause
from neon_services.protocols.judgement import Findings

#: What a service must show, by the beginning of the path. Admin tokens open everything here.
_SCOPES = {
    "/upcall/": Scope.GENERATIONS_API,
    "/control/": Scope.INFRA,
    "/proxy/": Scope.PROXY,
    "/v1/": Scope.PAGESERVER_API,
}
_HEALTH_READ_S = 0.25  # with the wait for nodes and the start of neon-admin, this stays below 2 s
_OPEN = ("/status", "/metrics", "/console/", "/certificate")


@route(role="member")
async def _unknown(request: web.Request) -> web.StreamResponse:
    raise Refused(
        404,
        f"{request.method} {request.path} is not supported: see the API reference for the routes and their methods",
        Cause.ROUTE_NOT_FOUND,
    )


def public_application(services: Services, audit_log: AuditLog | None = None) -> web.Application:
    """Build the application that serves ``/api/v2``."""
    audit_log = audit_log or AuditLog(services.log.storage)
    access = Access(services.computes, Auditing(audit_log, services.log), services.key_uses, services.log)
    application = web.Application(middlewares=[access.middleware])
    endpoints = EndpointHandlers(services)
    branches = BranchHandlers(services, endpoints)
    handlers = (ProjectHandlers(services), branches, endpoints, CatalogHandlers(services), SchemaHandlers(services, branches))
    for group in (
        *handlers,
        CollationHandlers(services),
        MonitoringHandlers(services),
        BranchLogHandlers(services),
        ClusterHandlers(services),
        ScheduleHandlers(services),
        RestoreHandlers(services, branches),
        RowHistoryHandlers(services, branches),
        QueryHistoryHandlers(services),
        CheckHandlers(services, branches),
        MaskingHandlers(branches),
        RefreshHandlers(services, branches),
        ApprovalHandlers(services),
        SnapshotHandlers(services, branches, endpoints),
        UpgradeHandlers(services, branches, endpoints),
        FollowHandlers(services),
        BranchRecoveryHandlers(services, branches, endpoints),
        AccountHandlers(services),
        KeyHandlers(services),
        OrganizationHandlers(services),
        GrantHandlers(services),
        LoginHandlers(services),
        ConsumptionHandlers(services),
        SessionHandlers(services),
        AuditHandlers(audit_log),
    ):
        application.add_routes(group.routes())
    application.router.add_route("*", "/{rest:.*}", _unknown)
    return application


def make_server(
    services: Services,
    keys: KeyRing | None,
    audit_log: AuditLog | None = None,
    failover: Failover | None = None,
    provider: Provider | None = None,
    certificate: OfferedCertificate | None = None,
) -> web.Application:
    """Build the application that serves all APIs on one port. Without ``keys``, services are not authenticated."""
    application = make_application()
    application.middlewares.append(_check_tokens(keys))
    audit_log = audit_log or AuditLog(services.log.storage)
    application.add_subapp(OAUTH_PATH, SignIn(services, audit_log, provider).application())
    application.add_routes(AdminAudit(audit_log, services.log).routes())
    application.add_subapp("/api/v2", public_application(services, audit_log))
    application.add_routes(console_routes())
    branches = BranchHandlers(services, EndpointHandlers(services))
    for history in (RowHistoryHandlers(services, branches), QueryHistoryHandlers(services), CheckHandlers(services, branches)):
        application.add_routes(history.routes(OPERATORS_HISTORY, lambda handler: for_operator(services, handler)))
    proxies, past = web.Application(), Past(services, branches)
    proxies.add_routes(ProxyApi(services.computes, services.front, past, services.diagnosis).routes())
    proxies.add_routes(IdleSessions(services.computes, services.nodes).routes())
    application.add_subapp("/proxy/api/v1", proxies)
    application.add_routes(
        NodeApi(
            services.log,
            services.nodes,
            services.computes,
            Recovery(services.log, services.nodes, services.timelines, services.reconciler),
        ).routes()
    )
    application.add_routes(ImportApi(services).routes())
    application.add_routes(CommitsApi(services).routes())

    async def status(_: web.Request) -> web.Response:
        return json_response(
            {"decisions": services.log.number} | ({"bucket_is_silent": True} if services.log.is_silent else {})
        )

    async def waiting_failovers(_: web.Request) -> web.Response:
        waits = {} if failover is None else failover.waits
        return json_response([{"subject": subject, "reason": reason} for subject, reason in waits.items()])

    async def diagnosis(_: web.Request) -> web.Response:
        found = Findings() if services.diagnosis is None else await services.diagnosis.look()
        return json_response({"problems": [problem.message for problem in found.others], "notes": found.notes})

    async def health(_: web.Request) -> web.Response:
        await services.log.read_soon(_HEALTH_READ_S)
        return json_response(Findings() if services.diagnosis is None else await services.diagnosis.look_now())

    application.router.add_get("/control/v1/health", health)
    application.router.add_get("/control/v1/diagnosis", diagnosis)
    application.router.add_get("/status", status)
    application.router.add_get("/certificate", (certificate or OfferedCertificate()).serve)
    application.router.add_get("/control/v1/failover", waiting_failovers)
    return application


def _check_tokens(keys: KeyRing | None) -> Callable[..., Awaitable[web.StreamResponse]]:
    @web.middleware
    async def check(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if keys is not None and keys.asks and not request.path.startswith(("/api/v2/", *_OPEN)):
            scope = next((scope for prefix, scope in _SCOPES.items() if request.path.startswith(prefix)), Scope.ADMIN)
            try:
                claims = keys.check(bearer_token(request.headers.get("Authorization")))
            except InvalidToken as error:
                raise ApiError(401, str(error)) from None
            if claims.scope not in (scope, Scope.ADMIN):
                raise ApiError(
                    403, f"a token of scope {claims.scope.value} does not give access to {request.path}: it needs {scope.value}"
                )
        return await handler(request)

    return check  # type: ignore[return-value]
