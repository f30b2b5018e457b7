"""When the compute was last used: what scale-to-zero decides by.

Counted as use: client sessions that run something (then it is now) or did so last, sessions opened since the last look however
short they were, replication other than walproposer's, enabled logical subscriptions' workers, pg_cron's jobs, autovacuum.
Sessions of compute_ctl are not.

Invariant: what cannot be seen counts as use. That is a session with ``track_activities`` off, and everything while Postgres
does not answer the watch.
"""

import asyncio
import contextlib
import itertools
import logging
from datetime import UTC, datetime

import psycopg

from neon_services.compute.personal_sessions import end_expired_sessions
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, Session
from neon_services.compute.status import ComputeStatus
from neon_services.protocols.personal_logins import PREFIX

log = logging.getLogger(__name__)

POLL_S = 1.0
# Any client can call itself compute_ctl or walproposer, but only ours come by the Unix socket (port -1) as the superuser.
_QUERY = f"""
SELECT max(CASE
    WHEN backend_type = 'client backend' AND state = 'idle' THEN state_change
    WHEN backend_type = 'client backend' AND state IS NOT NULL THEN now()
    WHEN backend_type IN ('walsender', 'autovacuum worker', 'pg_cron') THEN now()
    WHEN backend_type LIKE 'logical replication%worker' THEN now()
  END), now(), (SELECT sum(sessions)::bigint FROM pg_stat_database),
  count(*) FILTER (WHERE backend_type = 'client backend'),
  -- without the shared catalogs, which this query reads
  (SELECT sum(pg_stat_get_db_blocks_hit(oid)) FROM pg_database),
  (SELECT sum(pg_stat_get_db_blocks_fetched(oid) - pg_stat_get_db_blocks_hit(oid)) FROM pg_database),
  -- the walproposer reports as replayed what the pageserver has received
  (SELECT max(sent_lsn - replay_lsn) FROM pg_stat_get_wal_senders() WHERE sync_priority > 0),
  current_setting('max_connections')::int,
  (SELECT sum(tup_inserted + tup_updated + tup_deleted) FROM pg_stat_database), (SELECT sum(deadlocks) FROM pg_stat_database),
  bool_or(wait_event = 'SyncRep'), bool_or(starts_with(usename, '{PREFIX}'))
FROM pg_stat_activity
WHERE (usename = session_user AND client_port = -1 AND application_name IN ('compute_ctl', 'walproposer')) IS NOT TRUE
"""
_FIGURES = ("connections", "buffer_hits", "buffer_reads", "pageserver_lag_bytes", "max_connections", "rows", "deadlocks")


class ActivityWatch:
    """Keeps ``last_active`` of the status up to date: every second, and when somebody is about to decide by it."""

    def __init__(self, status: ComputeStatus) -> None:
        self._status = status
        self._wanted = asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []
        self._own_sessions = 0  # that the statistics have yet to count
        self.figures: dict[str, int] = {}  #: of the last look
        self.has_waiting_commits = False  #: likewise
        self.query_number: int | None = None  #: of the look that Postgres has not answered yet

    async def connect_unnoticed(self, server: Server, database: str) -> Session:
        """A session that does not postpone the suspension."""
        self._own_sessions += 1
        try:
            return await server.connect(database)
        except BaseException:
            self._own_sessions = max(0, self._own_sessions - 1)
            raise

    async def look_now(self) -> None:
        """Return when ``last_active`` is of this moment."""
        looked: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(looked)
        self._wanted.set()
        if not (await asyncio.wait([looked], timeout=POLL_S))[0]:
            self._status.last_active = datetime.now(UTC)

    async def run(self, socket_directory: str, port: int, major: int = 0, superuser: str = SUPERUSER) -> None:
        """Until cancelled."""
        numbers = itertools.count()
        while True:
            try:
                async with await Server(socket_directory, port, major, superuser).connect() as session:
                    await session.execute("SELECT pg_stat_force_next_flush()")  # so the first look counts this session
                    sessions: int | None = None
                    while True:
                        self._wanted.clear()
                        waiting, self._waiting = self._waiting, []
                        self.query_number = next(numbers)
                        row = await (await session.execute(_QUERY)).fetchone()
                        assert row is not None
                        used, now, counted, *figures, waiting_commits, has_personal_logins = row
                        if has_personal_logins:
                            await end_expired_sessions(session)
                        self.has_waiting_commits, self.query_number = bool(waiting_commits), None
                        self.figures = {name: int(n) for name, n in zip(_FIGURES, figures, strict=True) if n is not None}
                        new = 0 if sessions is None else counted - sessions
                        own = self._own_sessions if sessions is None or new < 0 else min(new, self._own_sessions)
                        self._own_sessions -= own
                        if new and new != own:
                            used = now  # a session that came and went between two looks
                        sessions = counted
                        if isinstance(used, datetime):
                            used = used.astimezone(UTC)
                            self._status.last_active = max(used, self._status.last_active or used)
                        for looked in waiting:
                            looked.set_result(None)
                        with contextlib.suppress(TimeoutError):
                            async with asyncio.timeout(POLL_S):
                                await self._wanted.wait()
            except psycopg.Error as error:
                self.figures, self.has_waiting_commits, self.query_number = {}, False, None
                log.debug("activity: %s", error)  # Postgres is stopping, or out of connections for a while
            await asyncio.sleep(POLL_S)
