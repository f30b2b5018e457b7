"""The first part of a planned stop of a compute whose sessions the proxy keeps.

Once the drain has begun, all clients wait for the last open transaction. So all that can be done while they work comes before.
"""

import asyncio
import contextlib
import logging
from pathlib import Path

import psycopg

from neon_services.compute.datadir.clean_stop import loses_unlogged
from neon_services.compute.sessions import Server, exists
from neon_services.ground.errors import NeonError

log = logging.getLogger(__name__)

CALM_S = 3.0  #: how long the drain waits for a moment without a long transaction
GRACE_S = 2.0  #: how long the transactions that are open when the drain begins may go on
_TIMEOUT_S, _POLL_S = 20.0, 0.02
#: A backend that has only prepared a statement is active while it waits for its client, and leaves at once.
_LONG_TRANSACTION = (
    "FROM pg_stat_activity WHERE backend_type = 'client backend' AND client_port > 0 AND xact_start < now() - interval '200 ms'"
    " AND (state, wait_event, backend_xid) IS DISTINCT FROM ('active', 'ClientRead', NULL::xid)"
)


async def drain(server: Server, pgdata: Path) -> float:
    """Let each backend leave between two transactions, and then Postgres stop; for how long to wait for that."""
    try:
        async with asyncio.timeout(_TIMEOUT_S), await server.connect() as session:
            await session.execute("CHECKPOINT")
            loses_tables = await _loses_unlogged(pgdata)
            deadline = asyncio.get_running_loop().time() + CALM_S
            while (is_busy := await exists(session, _LONG_TRANSACTION)) and asyncio.get_running_loop().time() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
            log.info("draining sessions%s", ", although a long transaction is open" if is_busy else "")
            # See postgres_ext/neon/sessions/connection.c.
            await session.execute("SET neon.drain = 'loses unlogged tables'" if loses_tables else "RESET neon.drain")
    except (psycopg.Error, TimeoutError) as error:
        log.warning("stopping without a drain, which ends the busy sessions: %s", str(error).strip() or "timeout")
        return 0
    return GRACE_S


async def _loses_unlogged(pgdata: Path) -> bool:
    try:
        return await asyncio.to_thread(loses_unlogged, pgdata)
    except (OSError, NeonError) as error:  # clients still create and drop files
        log.info("the size of the unlogged tables is unknown, so each resume will check them: %s", error)
        return False


async def wait_for_removal(files: list[Path], timeout_s: float) -> None:
    """Wait until the library's cache worker has removed these request files.

    They only warm a cache, so a handover continues after the timeout.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while any(file.exists() for file in files):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
