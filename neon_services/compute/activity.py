"""Finds out when the compute was last used, which decides when it is suspended.

Counted as use: client sessions that run something (then it is now) or did so last, sessions opened since the last look however
short they were, replication other than walproposer's, enabled logical subscriptions' workers, pg_cron's jobs, autovacuum.
Sessions of compute_ctl are not. The state that idle sessions hold is no use, but a reason to stay awake (node/keep_awake.py).

Invariant: what cannot be seen counts as use. That is a session with ``track_activities`` off, and everything while Postgres
does not answer the watch.
"""

import asyncio
import contextlib
import itertools
import logging
import time
from datetime import UTC, datetime

import psycopg

from neon_services.compute.personal_sessions import end_expired_sessions
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, Session
from neon_services.compute.status import TERMINATING, ComputeStatus
from neon_services.protocols.personal_logins import PREFIX

log = logging.getLogger(__name__)

POLL_S = 1.0
_SEAL_S = 5.0  # if no stop follows a seal in this time, the sessions go on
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
  bool_or(wait_event = 'SyncRep'), bool_or(starts_with(usename, '{PREFIX}')),
  concat_ws(' ', current_setting('neon.session_states', true), string_agg(DISTINCT CASE
    WHEN backend_type = 'client backend' AND state <> 'idle' THEN 'transaction'
    WHEN backend_type = 'walsender' THEN 'replication'
    WHEN backend_type = 'autovacuum worker' THEN 'autovacuum'
    WHEN backend_type LIKE 'logical replication%worker' THEN 'subscription'
  END, ' ')),
  ARRAY(SELECT ARRAY[extension, datname::text] FROM pg_database JOIN (
    SELECT 'pg_cron', current_setting('cron.database_name', true)
      WHERE current_setting('cron.launch_active_jobs', true) IS DISTINCT FROM 'off'
    UNION SELECT 'pg_partman', btrim(string_to_table(current_setting('pg_partman_bgw.dbname', true), ','), ' "')
  ) worker (extension, name) ON datname = name AND datallowconn)
FROM pg_stat_activity
WHERE (usename = session_user AND client_port = -1 AND application_name IN ('compute_ctl', 'walproposer')) IS NOT TRUE
"""
_FIGURES = ("connections", "buffer_hits", "buffer_reads", "pageserver_lag_bytes", "max_connections", "rows", "deadlocks")


class ActivityWatch:
    """Keeps ``last_active`` of the status up to date: every second, and before any decision that depends on it."""

    def __init__(self, status: ComputeStatus) -> None:
        self._status = status
        self._wanted = asyncio.Event()
        self._waiting: list[asyncio.Future[None]] = []
        self._own_sessions = 0  # that the statistics have yet to count
        self.figures: dict[str, int] = {}  #: the figures from the last query of Postgres
        self.has_waiting_commits = False  #: whether commits were waiting at that query
        self.reasons: set[str] = set()  #: why that query found that the compute must stay awake; see protocols/keep_awake.py
        #: From that query: each extension whose worker serves a database, and that database.
        self.schedulers: list[list[str]] = []
        self._sealed_until = 0.0
        self._is_sealed_and_quiet = False
        self.query_number: int | None = None  #: the number of the query that Postgres has not answered yet

    async def connect_unnoticed(self, server: Server, database: str) -> Session:
        """Open a session that does not postpone the suspension."""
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

    async def seal(self) -> bool:
        """Keep all sessions from beginning a statement, and look. Whether none is busy or holds state."""
        self._sealed_until, self._is_sealed_and_quiet = time.monotonic() + _SEAL_S, False
        await self.look_now()
        return self._is_sealed_and_quiet

    def unseal(self) -> None:
        self._sealed_until = 0.0
        self._wanted.set()

    async def _follow_seal(self, session: Session, is_sealed: bool | None) -> bool:
        """Set or reset ``neon.seal`` as needed, and return whether it is set (postgres_ext/neon/sessions/suspension.c)."""
        seals = time.monotonic() < self._sealed_until or bool(self._sealed_until and self._status.current in TERMINATING)
        if seals != is_sealed:
            await session.execute("SET neon.seal = on" if seals else "RESET neon.seal")
        self._sealed_until = self._sealed_until if seals or time.monotonic() < self._sealed_until else 0.0
        return seals

    async def run(self, socket_directory: str, port: int, major: int = 0, superuser: str = SUPERUSER) -> None:
        """Poll Postgres for activity, until cancelled."""
        numbers = itertools.count()
        while True:
            try:
                async with await Server(socket_directory, port, major, superuser).connect() as session:
                    await session.execute("SELECT pg_stat_force_next_flush()")  # so the first look counts this session
                    sessions: int | None = None
                    is_sealed: bool | None = None
                    while True:
                        self._wanted.clear()
                        waiting, self._waiting = self._waiting, []
                        self.query_number = next(numbers)
                        is_sealed = await self._follow_seal(session, is_sealed)
                        row = await (await session.execute(_QUERY)).fetchone()
                        assert row is not None
                        used, now, counted, *figures, waiting_commits, has_personal_logins, states, self.schedulers = row
                        self.reasons = set(states.split()) - {"unknown"}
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
                        self._is_sealed_and_quiet = is_sealed and not states.strip()
                        for looked in waiting:
                            looked.set_result(None)
                        with contextlib.suppress(TimeoutError):
                            async with asyncio.timeout(POLL_S):
                                await self._wanted.wait()
            except psycopg.Error as error:
                self.figures, self.has_waiting_commits, self.query_number = {}, False, None
                log.debug("activity: %s", error)  # Postgres is stopping, or out of connections for a while
            await asyncio.sleep(POLL_S)
