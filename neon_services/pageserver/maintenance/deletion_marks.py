"""Removes the marks of deleted timelines when they expire, so that they do not pile up until the next attachment."""

import asyncio
from collections.abc import Callable, Iterable

from neon_services.ground.errors import NeonError
from neon_services.ground.supervision import report_failure
from neon_services.pageserver.tenants.tenant import Tenant

PERIOD_S = 3600.0


async def sweep_deletion_marks(tenants: Callable[[], Iterable[Tenant]]) -> None:
    """Remove expired deletion marks periodically, until cancelled. A tenant without an expired mark costs no request."""
    while True:
        await asyncio.sleep(PERIOD_S)
        for tenant in list(tenants()):
            try:
                await tenant.sweep_marks()
            except NeonError as error:
                report_failure("removing deletion marks", error, subject=f"tenant {tenant.shard}", then="; retrying")
