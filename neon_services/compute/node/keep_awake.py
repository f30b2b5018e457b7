"""Decides whether an idle compute may be suspended: no user has asked for that, so it may cost only a reconnection."""

import asyncio
import logging
from datetime import UTC, datetime
from pathlib import Path

import psycopg

from neon_services.compute.activity import ActivityWatch
from neon_services.compute.datadir.clean_stop import is_slow_to_keep
from neon_services.compute.sessions import Server, exists
from neon_services.compute.status import ComputeStatus
from neon_services.ground.errors import NeonError
from neon_services.protocols.keep_awake import Reason, known_reasons

log = logging.getLogger(__name__)

_REFRESH_S = 5.0
#: By extension: the reason, the table of its jobs, and the condition of an active one.
_JOBS = {
    "pg_cron": ("cron_jobs", "job", "active"),
    "pg_partman": ("partition_maintenance", "part_config", "automatic_maintenance = 'on'"),
}
# Any role can create a relation of such a name, so only a member of the extension counts.
_TABLE = """
SELECT relnamespace::regnamespace::text, rolsuper, pg_relation_size(pg_class.oid) > 0 FROM pg_extension
JOIN pg_depend ON refclassid = 'pg_extension'::regclass AND refobjid = pg_extension.oid AND classid = 'pg_class'::regclass
JOIN pg_class ON pg_class.oid = objid JOIN pg_roles ON pg_roles.oid = relowner
WHERE deptype = 'e' AND extname = %s AND relname = %s AND relkind = 'r'
"""


class KeepAwake:
    """Tracks the reasons why a compute must not be suspended."""

    def __init__(self, status: ComputeStatus, activity: ActivityWatch, pgdata: Path) -> None:
        self._status, self._activity, self._pgdata = status, activity, pgdata
        self._server: Server | None = None  # of a primary: no other compute runs jobs or has unlogged rows
        self._of_branch: list[str] = []
        self._lock = asyncio.Lock()

    @property
    def reasons(self) -> list[Reason]:
        """Return the reasons to stay awake, as of the last check."""
        return known_reasons([*self._activity.reasons, *self._of_branch])

    async def watch(self, server: Server) -> None:
        """Examine a primary's branch once after each period of activity, until cancelled."""
        self._server = server
        before = examined = None
        while True:
            await asyncio.sleep(_REFRESH_S)
            if (used := self._status.last_active) == before and used != examined:
                examined = used
                await self._examine_branch()
            before = used

    async def seal(self, idle_s: float) -> bool:
        """Return whether the compute has been idle for ``idle_s`` and would lose nothing.

        If so, its sessions are held until the stop.
        """
        if self._activity.reasons:
            return False
        await self._examine_branch()
        if self._of_branch:
            return False
        is_quiet, used = await self._activity.seal(), self._status.last_active
        if is_quiet and (used is None or (datetime.now(UTC) - used).total_seconds() >= idle_s):
            return True
        self._activity.unseal()
        return False

    async def _examine_branch(self) -> None:
        if self._server is not None:
            async with self._lock:
                found = [_JOBS[each[0]][0] for each in self._activity.schedulers if await self._has_jobs(self._server, *each)]
                self._of_branch = found + ["unlogged_tables"] * await self._has_large_tables()

    async def _has_jobs(self, server: Server, extension: str, database: str) -> bool:
        _, table, is_active = _JOBS[extension]
        try:
            async with await self._activity.connect_unnoticed(server, database) as session:
                await session.execute("SET statement_timeout = '5s'")
                for schema, is_superusers, has_pages in await (await session.execute(_TABLE, (extension, table))).fetchall():
                    # A query of another role's table could run that role's functions, as a superuser.
                    return (
                        await exists(session, f"FROM {schema}.{table} WHERE {is_active}") if is_superusers else bool(has_pages)
                    )
                return False
        except psycopg.Error as error:
            log.warning("staying awake, because the jobs of %s cannot be read: %s", extension, error)
            return True

    async def _has_large_tables(self) -> bool:
        try:
            return await asyncio.to_thread(is_slow_to_keep, self._pgdata)
        except FileNotFoundError as error:  # a client has dropped it just now, and so the compute is not idle
            log.debug("the size of the unlogged tables is unknown: %s", error)
            return "unlogged_tables" in self._of_branch
        except (OSError, NeonError) as error:
            log.warning("staying awake, because the size of the unlogged tables is unknown: %s", error)
            return True
