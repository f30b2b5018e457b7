"""Leases in the control log, by which other control planes tell running work from abandoned work."""

import asyncio
import logging
import time
from collections.abc import Callable

from neon_services.control_plane.state.log import ControlLog
from neon_services.control_plane.state.model import Filling, State, Upgrade
from neon_services.ground.errors import NeonError

log = logging.getLogger(__name__)


async def keep_lease(control_log: ControlLog, work: str, find: Callable[[State], Filling | Upgrade], lease_s: float) -> None:
    """Renew the lease until cancelled. It outlasts two failed renewals."""

    def renew(state: State) -> None:
        find(state).until = time.time() + lease_s

    while True:
        await asyncio.sleep(lease_s / 4)
        try:
            await control_log.decide(f"{work} goes on", renew)
        except NeonError as error:
            log.warning("cannot renew the lease on %s: %s", work, error)
