"""The page service: what computes speak to a pageserver, over the Postgres wire protocol.

Commands: ``pagestream_v2|v3 TENANT TIMELINE``, ``basebackup TENANT TIMELINE [LSN] [--gzip] [--replica] [--skeleton]``,
``fullbackup TENANT TIMELINE [LSN] [PREV_LSN]``, ``lease lsn TENANT TIMELINE LSN``, ``set ...``. A connection is bound to the
first tenant that it names; a token of a tenant is for that tenant's connections only. protocols/major_upgrade.py has two more.

Invariant: responses of a pagestream are in the order of its requests. While a batch is being answered the next requests pile up
and become the next batch, so batches are as large as the client's pipelining and there are no timers.
"""

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Container
from functools import partial

from prometheus_client import Histogram

from neon_services.ground.auth import Claims, KeyRing, Scope
from neon_services.ground.errors import Cancelled, NeonError
from neon_services.ground.http import ApiError
from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.ground.lsn import Lsn, format_lsn, parse_lsn
from neon_services.ground.turns import Turns
from neon_services.pageserver.keys import CLOG
from neon_services.pageserver.page_service.basebackup import BasebackupOptions, basebackup
from neon_services.pageserver.page_service.metrics import BATCH_SIZE, QUERY_TYPES, REQUEST_SECONDS, SECONDS_BOUNDS, count_thread
from neon_services.pageserver.page_service.requests import PageRequests
from neon_services.pageserver.page_service.threads import PageThreads
from neon_services.pageserver.read.thread_stream import INPUT_BYTES, ThreadStream
from neon_services.pageserver.tenants.unfinished_copies import UnfinishedCopies
from neon_services.pageserver.timeline.timeline import DEFAULT_WAIT_LSN_TIMEOUT_S, Timeline
from neon_services.protocols import pagestream, pg_access
from neon_services.protocols.packed_statistics import PACKED_STATISTICS
from neon_services.protocols.pgserver import EndConnection, PgServer, ServerConnection
from neon_services.protocols.pgwire import COPY_DONE, TEXT_OID, ServerError, StartupMessage, copy_data
from neon_services.protocols.slru_pages import ALL_SLRUS, LAZY_XACT, SLRU_DIRECTORIES

log = logging.getLogger(__name__)

MAX_BATCH = 128
_QUEUE_HIGH, _QUEUE_LOW = 1024, 256  # requests; above, the socket is not read
_SHUTDOWN = "57P01"

_BASEBACKUPS = Histogram("pageserver_basebackup_query_seconds", "Time of a basebackup", ["result"])

#: Finds an active timeline of a tenant. Raises ApiError 404 when it is not here, 503 when it is not active in time.
FindTimeline = Callable[[TenantId, TimelineId], Awaitable[Timeline]]
#: Makes a timeline with this id over an ancestor at an LSN, of this major and of these messages.
Upgrade = Callable[[TimelineId, Timeline, Lsn, int, AsyncIterator[bytes]], Awaitable[Timeline]]
#: Makes a timeline of this major from the messages of a first copy.
FirstCopy = Callable[[TenantTimelineId, int, AsyncIterator[bytes]], Awaitable[Timeline]]


class PageService:
    """The listening side; one per process."""

    def __init__(
        self,
        find_timeline: FindTimeline,
        keys: KeyRing | None = None,
        *,
        wait_lsn_timeout_s: float = DEFAULT_WAIT_LSN_TIMEOUT_S,
        upgrade: Upgrade | None = None,
        first_copy: FirstCopy | None = None,
    ) -> None:
        """Create the service. Without ``keys``, clients need no authentication."""
        self.find_timeline = find_timeline
        self.upgrade = upgrade
        self.first_copy, self.unfinished_copies = first_copy, UnfinishedCopies()
        self.access = pg_access.PgAccess(keys, Scope.PAGESERVER_API)
        self.wait_lsn_timeout_s = wait_lsn_timeout_s
        self.threads = PageThreads()
        self.turns = Turns()
        self._server = PgServer(lambda connection: _Session(self, connection))

    async def start(self, host: str, port: int) -> None:
        """Listen. Raises OSError when the address cannot be bound."""
        await self._server.start(host, port)

    @property
    def port(self) -> int:
        return self._server.port

    async def stop(self) -> None:
        """End all connections."""
        await self._server.stop()
        self.threads.stop()


class _Session:
    """One client's connection."""

    def __init__(self, service: PageService, connection: ServerConnection) -> None:
        self._service = service
        self._connection = connection
        self._claims: Claims | None = None
        self._tenant_id: TenantId | None = None
        self._lazy_slrus: Container[int] = ()
        self._packed_statistics = False

    async def startup(self, message: StartupMessage) -> None:
        self._claims = await self._service.access.admit(self._connection)
        if LAZY_XACT in message.parameters:
            self._lazy_slrus = range(len(SLRU_DIRECTORIES)) if message.parameters[LAZY_XACT] == ALL_SLRUS else (CLOG,)
        self._packed_statistics = PACKED_STATISTICS in message.parameters

    def connection_lost(self) -> None:
        pass

    async def query(self, connection: ServerConnection, sql: str) -> None:
        words = sql.strip().rstrip(";").split()
        verb = words[0].lower() if words else ""
        if verb in ("pagestream_v2", "pagestream_v3"):
            timeline = await self._timeline(words[1:3], sql)
            await _Pagestream(connection, timeline, int(verb[-1]), self._service).run()
        elif verb == "basebackup":
            await self._basebackup(connection, words[1:], sql)
        elif verb == "fullbackup":
            await self._fullbackup(connection, words[1:], sql)
        elif verb == "lease":
            await self._lease(connection, words[1:], sql)
        elif verb == "upgrade" and self._service.upgrade is not None:
            await self._upgrade(connection, self._service.upgrade, words[1:], sql)
        elif verb == "follow" and self._service.first_copy is not None:
            await self._follow(connection, self._service.first_copy, words[1:], sql)
        elif verb == "set":
            connection.send_command_complete("SELECT 1")
        else:
            raise ServerError("XX000", f"unknown command {verb!r}")

    async def _timeline(self, ids: list[str], sql: str) -> Timeline:
        if len(ids) != 2:
            raise ServerError("XX000", f"expected a tenant id and a timeline id: {sql[:200]!r}")
        try:
            tenant_id, timeline_id = TenantId.parse(ids[0]), TimelineId.parse(ids[1])
        except ValueError as error:
            raise ServerError("XX000", str(error)) from error
        pg_access.check_read(self._claims, TenantTimelineId(tenant_id, timeline_id))
        if self._tenant_id not in (None, tenant_id):
            raise ServerError("XX000", f"this connection is bound to tenant {self._tenant_id}, not {tenant_id}")
        self._tenant_id = tenant_id
        try:
            return await self._service.find_timeline(tenant_id, timeline_id)
        except ApiError as error:
            raise ServerError(_SHUTDOWN if error.status == 503 else "XX000", str(error)) from error

    async def _basebackup(self, connection: ServerConnection, words: list[str], sql: str) -> None:
        flags = {word for word in words if word.startswith("--")}
        unknown = flags - {"--gzip", "--replica", "--skeleton", "--ingested", "--no-pages"}
        if unknown:
            raise ServerError("XX000", f"basebackup: unknown option {min(unknown)}")
        plain = [word for word in words if word not in flags]
        timeline = await self._timeline(plain[:2], sql)
        options = BasebackupOptions(
            gzip="--gzip" in flags,
            replica="--replica" in flags,
            skeleton="--skeleton" in flags,
            lazy_slrus=self._lazy_slrus,
            packed_statistics=self._packed_statistics,
            catalog_pages="--no-pages" not in flags,
        )
        lsn = _lsn(plain[2:3])
        if "--ingested" in flags:  # the last record, from that LSN on; without waiting for what safekeepers have not sent
            await timeline.wait_lsn(lsn or timeline.last_record_lsn, self._service.wait_lsn_timeout_s)
            lsn = timeline.last_record_lsn
        await self._send_basebackup(connection, timeline, lsn, options)

    async def _lease(self, connection: ServerConnection, words: list[str], sql: str) -> None:
        lsn = _lsn(words[3:4])
        if len(words) != 4 or words[0].lower() != "lsn" or lsn is None:
            raise ServerError("XX000", f"expected lease lsn TENANT TIMELINE LSN: {sql[:200]!r}")
        timeline = await self._timeline(words[1:3], sql)
        valid_until_ms = timeline.grant_lease(lsn)
        connection.send_rows([("valid_until", TEXT_OID)], [[None if valid_until_ms is None else str(valid_until_ms)]])

    async def _fullbackup(self, connection: ServerConnection, words: list[str], sql: str) -> None:
        timeline = await self._timeline(words[:2], sql)
        plain = [word for word in words if word != "--catalogs"]
        options = BasebackupOptions(full=True, previous_lsn=_lsn(plain[3:4]), catalogs_only=plain != words)
        await self._send_basebackup(connection, timeline, _lsn(plain[2:3]), options)

    async def _upgrade(self, connection: ServerConnection, upgrade: Upgrade, words: list[str], sql: str) -> None:
        try:
            tenant, new, old, at, major = words
            timeline_id, lsn, pg_version = TimelineId.parse(new), parse_lsn(at), int(major)
        except ValueError:
            raise ServerError("XX000", f"expected upgrade TENANT NEW_TIMELINE TIMELINE LSN MAJOR: {sql[:200]!r}") from None
        ancestor = await self._timeline([tenant, old], sql)
        pg_access.check_write(self._claims, TenantTimelineId(ancestor.tenant_id, timeline_id))
        await self._receive_timeline(connection, partial(upgrade, timeline_id, ancestor, lsn, pg_version))

    async def _follow(self, connection: ServerConnection, first_copy: FirstCopy, words: list[str], sql: str) -> None:
        resumes = words[3:] == ["resume"]
        try:
            tenant, timeline, major = words[:3] if resumes else words
            ttid, pg_version = TenantTimelineId(TenantId.parse(tenant), TimelineId.parse(timeline)), int(major)
        except ValueError:
            raise ServerError("XX000", f"expected follow TENANT TIMELINE MAJOR [resume]: {sql[:200]!r}") from None
        pg_access.check_write(self._claims, ttid)
        await self._receive_timeline(connection, partial(first_copy, ttid, pg_version), ttid if resumes else None)

    async def _receive_timeline(
        self,
        connection: ServerConnection,
        make: Callable[[AsyncIterator[bytes]], Awaitable[Timeline]],
        resumed: TenantTimelineId | None = None,
    ) -> None:
        async def messages(greeting: list[bytes]) -> AsyncIterator[bytes]:
            connection.begin_copy_both()  # only now, so that a refusal is the answer to the command
            for part in greeting:
                connection.send_copy_data(part)
            while (message := await connection.next_copy_data()) is not None:
                yield message

        try:
            timeline = await (
                self._service.unfinished_copies.receive(resumed, make, messages) if resumed else make(messages([]))
            )
        except (ApiError, OSError) as error:
            raise ServerError("XX000", str(error)) from error
        connection.send_copy_data(format_lsn(timeline.last_record_lsn).encode())
        connection.end_copy_out()

    async def _send_basebackup(
        self, connection: ServerConnection, timeline: Timeline, lsn: Lsn | None, options: BasebackupOptions
    ) -> None:
        started = asyncio.get_running_loop().time()
        result = "error"
        try:
            if lsn is None:
                at = await timeline.latest_lsn(self._service.wait_lsn_timeout_s)
            else:
                await timeline.wait_lsn(lsn, self._service.wait_lsn_timeout_s)
                at = lsn
            copying = False
            try:
                async for chunk in basebackup(timeline, at, options):
                    if not copying:
                        connection.begin_copy_out()
                        copying = True
                    connection.send_copy_data(chunk)
                    await connection.drain()
            except NeonError as error:
                if not copying:
                    raise
                log.error("basebackup of %s at %s: %s", timeline, format_lsn(at), error)
                connection.fail(f"basebackup failed: {error}")
                raise EndConnection(str(error)) from error
            connection.end_copy_out()
            result = "ok"
        finally:
            _BASEBACKUPS.labels(result).observe(asyncio.get_running_loop().time() - started)


def _lsn(words: list[str]) -> Lsn | None:
    """An optional LSN argument; ``latest`` and nothing mean the tip."""
    if not words or words[0].lower() == "latest":
        return None
    try:
        return parse_lsn(words[0])
    except ValueError as error:
        raise ServerError("XX000", str(error)) from error


class _Pagestream:
    """One pagestream: requests in, responses out, until either side ends it."""

    def __init__(self, connection: ServerConnection, timeline: Timeline, version: int, service: PageService) -> None:
        self._connection = connection
        self._timeline = timeline
        self._version = version
        self._get_page_bytes = pagestream.GET_PAGE_DTYPES[version].itemsize
        self._requests = PageRequests(timeline, version, service.wait_lsn_timeout_s)
        self._threads = service.threads
        self._turns = service.turns
        self._queue: deque[pagestream.Request | bytes] = deque()  # those for pages stay encoded: they are read as columns
        self._wake = asyncio.Event()
        self._ended = False
        self._paused = False

    async def run(self) -> None:
        connection = self._connection
        connection.copy_sink = self._receive
        connection.copy_batch_end = self._received
        connection.begin_copy_both()
        end = asyncio.get_running_loop().create_task(self._watch_for_end(), name="end of pagestream")
        try:
            while True:
                if not self._queue:
                    if self._ended or connection.closed:
                        break
                    self._wake.clear()
                    await self._wake.wait()
                    continue
                await self._serve_from_thread()
                if self._queue:
                    await self._turns.take()
                    await self._answer_batch()
        except Cancelled as error:
            connection.fail(f"the timeline is shutting down: {error}", _SHUTDOWN)
            raise EndConnection(str(error)) from error
        finally:
            end.cancel()
            await asyncio.gather(end, return_exceptions=True)
        connection.write(COPY_DONE)
        connection.send_command_complete("COPY 0")

    async def _serve_from_thread(self) -> None:
        """Give the queue and the connection to a thread, if it has only requests for pages. What is left is queued again."""
        queue, reads = self._queue, self._timeline.thread_reads
        if self._ended or self._paused or not self._threads.may_serve(self._connection):
            return
        pages = [request for request in queue if isinstance(request, bytes)]
        received = b"".join(map(copy_data, pages))
        if len(pages) < len(queue) or len(received) > INPUT_BYTES:
            return
        queue.clear()
        stream = ThreadStream(reads, self._version, received, SECONDS_BOUNDS)
        if not await self._threads.serve(self._connection, stream, partial(count_thread, stream)):
            queue.extend(pages)

    def _receive(self, body: memoryview) -> None:
        if len(body) == self._get_page_bytes and body[0] == pagestream.GET_PAGE:
            self._queue.append(bytes(body))
        else:
            self._queue.append(pagestream.parse_request(body, self._version))

    def _received(self) -> None:
        if self._queue:
            self._wake.set()
        if len(self._queue) > _QUEUE_HIGH and not self._paused and self._connection.transport is not None:
            self._paused = True
            self._connection.transport.pause_reading()

    async def _watch_for_end(self) -> None:
        """CopyDone, CopyFail or the end of the connection."""
        try:
            await self._connection.next_copy_data()
        except (NeonError, ConnectionError) as error:
            log.info("pagestream of %s from %s: %s", self._timeline, self._connection.peer, error)
        self._ended = True
        self._wake.set()

    async def _answer_batch(self) -> None:
        queue, connection = self._queue, self._connection
        pages: list[bytes] = []
        while queue and len(pages) < MAX_BATCH and isinstance(request := queue[0], bytes):
            pages.append(request)
            queue.popleft()
        with REQUEST_SECONDS.time():
            if pages:
                QUERY_TYPES[pagestream.GET_PAGE].inc(len(pages))
                BATCH_SIZE.observe(len(pages))
                answer = await self._requests.get_pages(pages)
            else:
                other = queue.popleft()
                assert isinstance(other, pagestream.Request)
                QUERY_TYPES[other.tag].inc()
                answer = copy_data(await self._requests.answer(other))
        connection.write(answer)
        await connection.drain()
        if self._paused and len(queue) < _QUEUE_LOW and connection.transport is not None and not connection.closed:
            self._paused = False
            connection.transport.resume_reading()
