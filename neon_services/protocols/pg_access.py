"""Tokens at a service with the Postgres wire protocol: the token is the password, in clear text, as in Neon.

Invariant: with keys, a connection without accepted claims carries out no command, and claims of a tenant reach that tenant
only: ``check_read`` is asked with the timeline of every command, not with what the startup packet seemed to be about.
"""

import logging

from neon_services.ground.auth import Claims, InvalidToken, KeyRing, Scope
from neon_services.ground.ids import TenantId, TenantTimelineId
from neon_services.protocols.pgserver import ServerConnection
from neon_services.protocols.pgwire import ServerError

log = logging.getLogger(__name__)

SQLSTATE = "XX000"  # Neon's; 28000 would be more to the point


class PgAccess:
    """The access rules of one port.

    Without keys, every client is admitted. A token of ``scope`` reaches all tenants; with None, only tenants' tokens are
    accepted.
    """

    def __init__(self, keys: KeyRing | None = None, scope: Scope | None = None) -> None:
        self._keys = keys
        self._allowed = {Scope.TENANT, Scope.TIMELINE, scope}

    async def admit(self, connection: ServerConnection) -> Claims | None:
        """Ask a new connection for its token; what it may do, None for everything. Raises ServerError."""
        if self._keys is None or not self._keys.asks:
            return None
        password = await connection.ask_password()
        try:
            claims = self._keys.check(password)
        except InvalidToken as error:
            log.warning("connection from %s refused: %s", connection.peer, error)
            raise ServerError(SQLSTATE, f"JWT authentication error: {error}", "FATAL") from None
        if claims.scope not in self._allowed:
            log.warning("connection from %s refused: a token of scope %s", connection.peer, claims.scope)
            raise ServerError(
                SQLSTATE, f"JWT authentication error: a token of scope {claims.scope} is not for this port", "FATAL"
            )
        return claims


def check(claims: Claims | None, tenant_id: TenantId) -> None:
    """Whether commands about this tenant are allowed. Raises ServerError."""
    if claims is not None and claims.scope in (Scope.TENANT, Scope.TIMELINE) and claims.tenant_id != tenant_id:
        raise ServerError(SQLSTATE, "permission denied: the token is for another tenant")


def check_read(claims: Claims | None, ttid: TenantTimelineId) -> None:
    """Whether commands about this timeline are allowed. Raises ServerError."""
    check(claims, ttid.tenant_id)
    if claims is not None and claims.scope is Scope.TIMELINE and claims.reads != ttid.timeline_id:
        raise ServerError(SQLSTATE, "permission denied: the token is confined to another timeline")


def check_write(claims: Claims | None, ttid: TenantTimelineId) -> None:
    """Whether WAL may be written to this timeline: a compute writes to its own branch only. Raises ServerError."""
    check(claims, ttid.tenant_id)
    if claims is not None and claims.timeline_id not in (None, ttid.timeline_id):
        raise ServerError(SQLSTATE, "permission denied: the token is for the WAL of another timeline")
