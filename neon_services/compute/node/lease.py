"""The lease that keeps a compute's history from garbage collection."""

import asyncio
import logging
import time
from collections.abc import Callable

from neon_services.compute.datadir.pageserver_client import lease_lsn
from neon_services.compute.spec import ComputeSpec
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import Lsn

log = logging.getLogger(__name__)


async def keep_lease(spec: Callable[[], ComputeSpec], horizon: Callable[[], Lsn], retry_s: float, margin_s: float) -> Lsn:
    """Renew the lease at the horizon. Return only when the pageserver no longer has that history, with its LSN.

    The spec and the horizon are read for each renewal: the tenant can move, and eviction moves the horizon.
    """
    complaint = ""
    while True:
        pause_s = retry_s
        try:
            now, lsn = spec(), horizon()
            valid_until_ms = await lease_lsn(now.pageserver, now.ttid, lsn, now.storage_auth_token)
            if valid_until_ms is None:
                if lsn == horizon():
                    return lsn
                continue
            left_s = valid_until_ms / 1000 - time.time()
            pause_s = max(min(left_s / 2, left_s - margin_s), 1.0)
            complaint = ""
        except (OSError, TimeoutError, NeonError) as error:
            text = str(error) or type(error).__name__
            if text != complaint:
                log.warning("no lease on the compute's history from the pageserver: %s", text)
            complaint = text
        await asyncio.sleep(pause_s)
