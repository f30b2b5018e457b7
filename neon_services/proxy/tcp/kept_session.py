"""A session that outlives its backends; see docs/internals/sessions.md.

Invariants: a new backend gets the client's bytes only after it has restored the whole snapshot, and only bytes that no backend
has executed. Each resume is a login, which passes the IP allow list and Postgres's own checks.
"""

import asyncio
import ctypes
import logging
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from ctypes import c_bool, c_char_p, c_int, c_size_t, c_void_p
from dataclasses import dataclass
from functools import partial

from neon_services.ground.libraries import bind_native
from neon_services.protocols import pgwire
from neon_services.proxy.cancel import Cancelling
from neon_services.proxy.computes import Computes
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.metrics import DETACHED_SESSIONS, ENDED_SESSIONS, KEPT_SESSIONS, RESUMED_SESSIONS
from neon_services.proxy.naming import Startup, Target
from neon_services.proxy.refusals import Refusal
from neon_services.proxy.shared_answers import Unanswered
from neon_services.proxy.tcp.backends import Backend
from neon_services.proxy.tcp.channel import Channel
from neon_services.proxy.tcp.detached import DetachedSessions

log = logging.getLogger(__name__)

_library = bind_native(
    kept_new=(c_void_p,),
    kept_attach=(c_bool, c_void_p, c_void_p, c_char_p, c_size_t),
    kept_is_leaving=(c_bool, c_void_p),
    kept_detach=(c_int, c_void_p, c_void_p),
    kept_snapshot=(c_void_p, c_void_p, c_void_p),
    kept_has_pending=(c_bool, c_void_p),
    kept_free=(None, c_void_p),
)

_PARAMETER = b"neon_proxy.session"
_NO_OBSTACLE, _CLOSED, _TORN = 0, -1, -2
_ADMIN_SHUTDOWN, _CONNECTION_FAILURE = "57P01", "08006"
#: The obstacles are numbered from 1, as in neon_native/proxy/marks.h.
_OBSTACLES = (
    ("in_flight", "a statement or transaction was in progress, and its outcome is unknown"),
    ("too_large", "its prepared statements and settings are too large"),
    ("temporary_objects", "it has temporary objects"),
    ("listen", "it listens for notifications"),
    ("held_cursor", "it has a cursor WITH HOLD"),
    ("advisory_lock", "it holds an advisory lock"),
    ("library", "it has used an extension or language that may keep state, such as dblink"),
    ("random_seed", "it has set the seed of random()"),
    ("replication", "it has a temporary replication slot, a replication origin or a backup in progress"),
    ("asynchronous_commit", "its last commit was asynchronous, and may be lost"),
    ("time_literal", "it has prepared a date or time literal under another TimeZone, DateStyle or IntervalStyle"),
    ("unlogged_tables", "it has used unlogged tables, which have been emptied"),
    ("login", "its role has another password now, or is not permitted to log in"),
    ("other_defaults", "ALTER ROLE or ALTER DATABASE has changed its default settings"),
    ("state", "it could not set its role or one of its settings again; the endpoint's log says why"),
)
#: The refusals that postgres_ext/neon/sessions gives. A tenant must not be able to invent labels.
_REFUSALS = ("other_version", "other_data", "other_defaults", "unlogged_tables", "idle_timeout")

_LEADER_PATIENCE_S = 2.0
_ORIGIN = struct.Struct("!xI2x32s17xI")

Relay = Callable[[Backend, int], Awaitable[None]]


def may_keep(compute: Compute, startup: Startup) -> bool:
    return compute.keeps_sessions and b"replication" not in startup.parameters


def first_packet(compute: Compute, startup: Startup, *, ends_tls: bool = False) -> bytes:
    """Return the startup packet, which asks for a kept session where that is possible, and for TLS to end after its login."""
    return (
        startup.packet_with(_PARAMETER, b"new-clear" if ends_tls else b"new") if may_keep(compute, startup) else startup.packet
    )


def resume_packet(startup: Startup) -> bytes:
    return startup.packet_with(_PARAMETER, b"resume")


class ResumeOrder:
    """Lets one session go first among those that resume at the same time.

    Otherwise each would try the old address, and each backend would build the relation cache that the first one saves.
    """

    def __init__(self) -> None:
        self._leaders: dict[str, asyncio.Future[None]] = {}

    def has_leader(self, endpoint: str) -> bool:
        return endpoint in self._leaders

    @asynccontextmanager
    async def turn(self, endpoint: str) -> AsyncIterator[None]:
        if (leader := self._leaders.get(endpoint)) is not None:
            await asyncio.wait([leader], timeout=_LEADER_PATIENCE_S)
            yield
            return
        self._leaders[endpoint] = asyncio.get_running_loop().create_future()
        try:
            yield
        finally:
            self._leaders.pop(endpoint).set_result(None)


@dataclass(slots=True)
class KeptSession:
    client: Channel
    address: str
    target: Target
    log_in: Callable[[Compute], Awaitable[Backend]]
    key: bytes  #: the cancel key that the client knows
    computes: Computes
    cancelling: Cancelling
    order: ResumeOrder
    detached: DetachedSessions

    async def run(self, backend: Backend, relay: Relay) -> None:
        """Serve the session, across its backends, until it ends."""
        if not (kept := _library().kept_new()):
            raise MemoryError("no memory for a session")
        last_message = b""
        try:
            with KEPT_SESSIONS.track_inprogress():
                await self._serve(kept, backend, relay)
        except Refusal as error:
            ENDED_SESSIONS.labels(error.kind).inc()
            log.info("a session of %s at %s cannot resume: %s", self.address, self.target.endpoint, error)
            text = f"terminating connection because its compute has stopped and the session cannot resume: {error}"
            sqlstate = _CONNECTION_FAILURE if error.kind == "in_flight" else _ADMIN_SHUTDOWN
            last_message = pgwire.error_response(text, sqlstate, "FATAL")
        finally:
            _library().kept_free(kept)
        await self.client.say_last(last_message)

    async def _serve(self, kept: int, backend: Backend, relay: Relay) -> None:
        library, first = _library(), b""
        while True:
            self.detached.note_login(self.target.endpoint)
            with closing(backend.channel):
                if not library.kept_attach(kept, backend.channel.pointer, first, len(first)):
                    raise MemoryError("no memory for a session")
                await relay(backend, kept)
                outcome, detached_at = library.kept_detach(kept, backend.channel.pointer), time.monotonic()
            if outcome in (_CLOSED, _TORN):
                ENDED_SESSIONS.labels("closed" if outcome == _CLOSED else "in_flight").inc()
                return
            if outcome != _NO_OBSTACLE:
                reason, text = _OBSTACLES[outcome - 1] if outcome <= len(_OBSTACLES) else ("state", "its state cannot move")
                raise Refusal(text, reason)
            snapshot, statuses = _snapshot(kept), backend.statuses
            # Without keep_sessions no stop drains, so a missing last mark is then no sign of a crash.
            has_crashed = backend.compute.keeps_sessions and not library.kept_is_leaving(kept)
            is_idle = not library.kept_has_pending(kept)
            first, early = await self._wait(snapshot, detached_at, wakes=has_crashed) if is_idle else (b"", None)
            if first == b"X":  # the relay would not recognize the rest of this Terminate, and report a lost statement
                if early is not None:
                    early.channel.close()
                ENDED_SESSIONS.labels("closed").inc()
                return
            with self.cancelling.postponed(self.key):
                backend = early or await self._resume(snapshot, detached_at)
            RESUMED_SESSIONS.labels("handover" if library.kept_is_leaving(kept) else "crash").inc()
            # server_version, for one, may have changed. Some pools take any other message to an idle client for a fault.
            self.client.write(b"".join(new for name, new in backend.statuses.items() if not early or new != statuses.get(name)))

    async def _wait(self, snapshot: memoryview, detached_at: float, *, wakes: bool) -> tuple[bytes, Backend | None]:
        """Return the tag of the client's next message, or a new backend if the endpoint runs before that. Raises Refusal."""
        timeline, idle_timeout_s = _read_origin(snapshot)
        reading = asyncio.create_task(self._read_tag())
        resuming = asyncio.create_task(self._resume_when_running(timeline, snapshot, detached_at, wakes=wakes))
        try:
            with DETACHED_SESSIONS.track_inprogress():
                done, _ = await asyncio.wait([reading, resuming], timeout=idle_timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            reading.cancel()
            resuming.cancel()
            await asyncio.wait([reading, resuming])
        if not done:
            raise Refusal("it was idle for longer than idle_session_timeout", "idle_timeout")
        return b"" if reading.cancelled() else reading.result(), None if resuming.cancelled() else resuming.result()

    async def _read_tag(self) -> bytes:
        try:
            return await self.client.read(1)
        except ConnectionResetError:
            return b"X"

    async def _resume_when_running(self, timeline: str, snapshot: memoryview, detached_at: float, *, wakes: bool) -> Backend:
        """Resume the session once its endpoint runs. Raises Refusal, whose kind is the reason.

        A backend that crashes has not checked its login. Only a new one can show that the session is dead, so one session
        wakes the endpoint, as a pool without kept sessions would by connecting again.
        """
        if wakes and not self.order.has_leader(self.target.endpoint):
            try:
                return await self._resume(snapshot, detached_at)
            except Refusal as error:
                if error.kind != "unavailable":
                    raise
                log.info("idle sessions wait until endpoint %s runs again: %s", self.target.endpoint, error)
        is_new = True
        while True:
            compute = await self.detached.until_running(self.target.endpoint, timeline, is_new=is_new)
            try:
                with _reasons():
                    await self.computes.check_address(self.target.endpoint, self.address)
                    async with self.detached.logins, self.computes.moves.unless_stale(compute):
                        return await self._connect(snapshot, detached_at, compute)
            except (OSError, Unanswered) as error:
                log.debug("an idle session at %s waits for another compute: %s", self.target.endpoint, error)
                is_new = False

    async def _resume(self, snapshot: memoryview, detached_at: float) -> Backend:
        """Wake the endpoint and resume the session. Raises Refusal, whose kind is the reason."""
        with _reasons():
            async with self.order.turn(self.target.endpoint):
                return await self.computes.reach_again(self.target, self.address, partial(self._connect, snapshot, detached_at))

    async def _connect(self, snapshot: memoryview, detached_at: float, compute: Compute) -> Backend:
        backend = await self.log_in(compute)
        with ExitStack() as on_failure:
            on_failure.callback(backend.channel.close)
            await backend.read_until(b"Z")
            if not backend.secret:
                raise Refusal("the endpoint runs an older release now", "other_version")
            backend.channel.write(_resume_request(self.key, snapshot, time.monotonic() - detached_at))
            try:
                await backend.read_until(b"Z")
            except Refusal as error:
                raise Refusal(str(error), error.code if error.code in _REFUSALS else "state") from error
            on_failure.pop_all()
        return backend


@contextmanager
def _reasons() -> Iterator[None]:
    """Give the refusal of a login the kind under which the session's end is counted."""
    try:
        yield
    except Refusal as error:
        if error.kind not in (*_REFUSALS, "state", "login"):
            error.kind = "login" if error.kind in ("user", "address_not_allowed") else "unavailable"
        raise


def _snapshot(kept: int) -> memoryview:
    """Return a view of the relay's own snapshot of the session, which changes only while a backend is attached."""
    length = c_size_t()
    address = _library().kept_snapshot(kept, ctypes.byref(length))
    return memoryview((ctypes.c_char * length.value).from_address(address) if address else b"")


def _read_origin(snapshot: memoryview) -> tuple[str, float | None]:
    """Return the timeline and idle_session_timeout, as postgres_ext/neon/sessions/snapshot.c writes them."""
    _, timeline, timeout_ms = _ORIGIN.unpack(bytes(snapshot[: _ORIGIN.size]).ljust(_ORIGIN.size))
    return timeline.decode("latin-1"), timeout_ms / 1000 if timeout_ms else None


def _resume_request(key: bytes, snapshot: memoryview, idle_s: float) -> bytes:
    """Encode the request that ``resume()`` in postgres_ext/neon/sessions/connection.c reads."""
    state = struct.pack("!qH", int(idle_s * 1000), len(key)) + key + bytes(snapshot)
    return b"".join(pgwire.message(*each) for each in ((b"P", bytes(4)), (b"d", state), (b"C", b"S\0"), (b"S", b"")))
