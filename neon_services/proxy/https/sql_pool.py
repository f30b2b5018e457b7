"""Sessions for SQL over HTTP, which wait a while for the next request of the same client.

Invariants: a session is only used again with the same password, name and options, and nothing of its last user is left in it.
Its backend ends before a request if that login would fail now (postgres_ext/neon/sessions/logins.c), and the request then gets
a new session.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from neon_services.proxy.computes import CONNECT_TIMEOUT_S, Computes
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.https.sql_session import SqlSession, StatementFailed, log_in
from neon_services.proxy.metrics import POOLED_SESSIONS
from neon_services.proxy.naming import Target

log = logging.getLogger(__name__)

MAX_IDLE_PER_ENDPOINT = 20
MAX_AGE_S = 300.0
RESET_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class Login:
    """The target and credentials of a requested session. The password is left out of its repr."""

    target: Target
    user: str
    database: str
    password: str = field(repr=False)
    options: str = ""
    keep: bool = True  #: whether the session may wait for another request


@dataclass(slots=True, eq=False)
class _Pooled:
    session: SqlSession
    leave: Callable[[], None]
    expires: asyncio.TimerHandle
    reset: "asyncio.Task[None] | None" = None  #: cleans up behind the last user


class SqlPool:
    """This proxy's pool of sessions for SQL over HTTP."""

    def __init__(self, computes: Computes) -> None:
        self.computes = computes
        self._idle: dict[Login, list[_Pooled]] = {}
        self._idle_of_endpoint: Counter[str] = Counter()
        self._all: set[_Pooled] = set()
        self._requests: set[asyncio.Task[Any]] = set()
        self._last_tasks: set[asyncio.Task[None]] = set()  # of sessions that have ended

    @asynccontextmanager
    async def session(self, login: Login, address: str) -> AsyncIterator[SqlSession]:
        """Lend a session for one request. Raises Refusal, ServerError or NeonError if there is none for this client."""
        task = asyncio.current_task()
        assert task is not None
        self._requests.add(task)
        try:
            pooled = await self._take(login, address) or await self._open(login, address)
            try:
                yield pooled.session
            except StatementFailed:
                self._give_back(login, pooled)
                raise
            except BaseException:
                self._end(pooled)
                raise
            self._give_back(login, pooled)
        finally:
            self._requests.discard(task)

    async def stop(self) -> None:
        """End all sessions. The requests have been cancelled; what they run at computes must be, too."""
        if self._requests:
            await asyncio.wait(self._requests, timeout=CONNECT_TIMEOUT_S)
        for pooled in list(self._all):
            self._end(pooled)
        await asyncio.gather(*self._last_tasks, return_exceptions=True)

    async def _open(self, login: Login, address: str) -> _Pooled:
        parameters = {
            "user": login.user,
            "database": login.database,
            "client_encoding": "UTF8",
            "application_name": "sql-over-http",
        }
        if login.options:
            parameters["options"] = login.options

        async def connect(compute: Compute) -> SqlSession:
            return await log_in(compute, parameters, login.password)

        self.computes.admit_client(address)()
        session, leave = await self.computes.reach(login.target, address, connect)
        pooled: _Pooled = _Pooled(
            session, leave, asyncio.get_running_loop().call_later(MAX_AGE_S, lambda: self._expire(login, pooled))
        )
        self._all.add(pooled)
        POOLED_SESSIONS.inc()
        forget = self.computes.moves.watch(session.compute, session.abort)
        session.lost.add_done_callback(lambda _: forget())
        session.lost.add_done_callback(lambda _: self._expire(login, pooled))  # its compute stops, for instance
        return pooled

    async def _take(self, login: Login, address: str) -> _Pooled | None:
        while idle := self._idle.get(login):
            pooled = idle[-1]  # the others may grow old
            self._forget_idle(login, pooled)
            try:
                await self.computes.check_address(login.target.endpoint, address)
                if pooled.reset is not None:
                    await asyncio.shield(pooled.reset)
            except BaseException:
                self._end(pooled)
                raise
            if not pooled.session.closed:
                return pooled
        return None

    def _forget_idle(self, login: Login, pooled: _Pooled) -> bool:
        idle = self._idle.get(login, [])
        if pooled not in idle:
            return False
        idle.remove(pooled)
        if not idle:
            del self._idle[login]
        self._idle_of_endpoint[login.target.endpoint] -= 1
        if not self._idle_of_endpoint[login.target.endpoint]:
            del self._idle_of_endpoint[login.target.endpoint]
        return True

    def _expire(self, login: Login, pooled: _Pooled) -> None:
        """End a session that is too old or closed. A session that is in use ends after its request."""
        if self._forget_idle(login, pooled) or pooled.session.closed:
            self._end(pooled)

    def _give_back(self, login: Login, pooled: _Pooled) -> None:
        old = pooled.expires.when() <= asyncio.get_running_loop().time()
        full = self._idle_of_endpoint[login.target.endpoint] >= MAX_IDLE_PER_ENDPOINT
        session = pooled.session
        if old or full or not login.keep or session.closed or session.in_transaction or session.has_large_buffer:
            self._end(pooled)
            return
        pooled.reset = asyncio.get_running_loop().create_task(self._reset(login, pooled))
        self._idle.setdefault(login, []).append(pooled)  # at once: a client's next request is often quicker than the reset
        self._idle_of_endpoint[login.target.endpoint] += 1

    async def _reset(self, login: Login, pooled: _Pooled) -> None:
        """Reset a session, so that its temporary tables, locks and settings do not reach the next request."""
        try:
            async with asyncio.timeout(RESET_TIMEOUT_S):
                await pooled.session.command("DISCARD ALL")
        except (StatementFailed, OSError) as error:
            log.info(
                "a session of endpoint %s is not used again: %s", login.target.endpoint, str(error) or type(error).__name__
            )
            self._forget_idle(login, pooled)
            self._end(pooled)

    def _end(self, pooled: _Pooled) -> None:
        if pooled in self._all:
            self._all.remove(pooled)
            POOLED_SESSIONS.dec()
            pooled.expires.cancel()
            pooled.leave()
            for task in (pooled.reset, pooled.session.cancelling):
                if task is not None and not task.done():
                    self._last_tasks.add(task)
                    task.add_done_callback(self._last_tasks.discard)
        pooled.session.close()
