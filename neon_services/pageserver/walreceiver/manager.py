"""Keeps a timeline supplied with WAL: learns from the broker who has it, connects, changes over when another is better.

Invariant: at most one connection feeds a timeline, and the next one begins where its last record ends. Nothing that a
safekeeper or the broker sends ends this task: errors are logged once, the safekeeper cools down, and another attempt follows.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from functools import partial

from prometheus_client import Counter

from neon_services.ground.auth import NO_TOKEN, TokenSource
from neon_services.ground.errors import Cancelled, ProtocolViolation
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.ground.supervision import report_failure, supervise
from neon_services.ground.tls import ClientTls
from neon_services.pageserver.timeline.timeline import Timeline
from neon_services.pageserver.walreceiver.candidates import Candidates, Rules
from neon_services.pageserver.walreceiver.connection import WalConnection
from neon_services.protocols import broker_messages as bm
from neon_services.protocols.broker_client import RETRY_INTERVAL_S, BrokerClient, BrokerError
from neon_services.protocols.pgwire import ServerError

log = logging.getLogger(__name__)

_TICK_S = 0.5  # how often timeouts are checked; the broker's messages are acted on at once
_IDLE_S = 600.0  # without WAL for so long, a timeline gives its memory back
_NORMAL_END = "00000"  # the SQLSTATE with which a safekeeper ends an idle stream

_SWITCHES = Counter("pageserver_walreceiver_switches", "Switches from one safekeeper to another", ["reason"])
_STARTED = Counter("pageserver_walreceiver_started_connections", "Connections to safekeepers")
_UPDATES = Counter("pageserver_walreceiver_broker_updates", "Messages from the broker")


class WalReceiver:
    """Receives the WAL of one timeline. Make it when the timeline is active, ``await stop()`` before that ends."""

    def __init__(
        self,
        timeline: Timeline,
        broker: BrokerClient | Sequence[BrokerClient],
        node_id: int,
        availability_zone: str | None = None,
        *,
        tls: ClientTls | None = None,
        token: TokenSource = NO_TOKEN,
        on_work: Callable[[Timeline], None] = lambda _: None,
    ) -> None:
        self._on_work = on_work
        self._timeline = timeline
        self._ttid = TenantTimelineId(timeline.tenant_id, timeline.timeline_id)
        self._brokers = broker if isinstance(broker, Sequence) else [broker]
        self._tls = tls
        self._token = token
        self._node_id = node_id
        self._availability_zone = availability_zone
        self._candidates = Candidates()
        self._wake = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._connection: WalConnection | None = None
        self._connection_task: asyncio.Task[None] | None = None
        self._size_task: asyncio.Task[None] | None = None
        self._discovery_requested_at = 0.0
        self._discovery_task: asyncio.Task[None] | None = None
        self._last_connection: WalConnection | None = None

    def start(self) -> None:
        """Start receiving WAL in the background."""
        subject = f"timeline {self._timeline}"
        self._tasks = [
            *(supervise("listening to the broker", partial(self._listen, one), subject=subject) for one in self._brokers),
            supervise("choosing a safekeeper", self._manage, subject=subject),
        ]
        self._timeline.on_wal_wanted = self._wake.set

    async def stop(self) -> None:
        """End the connection; nothing is ingested after this."""
        tasks = [
            task for task in (*self._tasks, self._connection_task, self._size_task, self._discovery_task) if task is not None
        ]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._tasks = []
        self._connection = self._connection_task = None

    # -- what the API shows

    @property
    def wal_source_connstr(self) -> str | None:
        """The safekeeper that WAL comes from."""
        return self._connection.connstr if self._connection is not None else None

    @property
    def last_received_msg_lsn(self) -> Lsn | None:
        """The end of the WAL in the last message that brought some."""
        return self._last_connection.last_message_lsn or None if self._last_connection is not None else None

    @property
    def last_received_msg_ts(self) -> int | None:
        """Return when the last message with WAL arrived, in microseconds since the Unix epoch."""
        return self._last_connection.last_message_at_us or None if self._last_connection is not None else None

    @property
    def is_streaming(self) -> bool:
        return self._connection is not None and self._connection.streaming

    @property
    def status(self) -> str:
        """Return a human-readable line about the connection and the candidates."""
        connection = self._connection
        if connection is not None:
            verb = "streaming" if connection.streaming else "connecting"
            text = f"{verb} from safekeeper {connection.view.safekeeper_id} at {connection.connstr}"
        else:
            text = "not connected"
        known = [f"{c.safekeeper_id}: {format_lsn(c.commit_lsn)}" for c in self._candidates.all()]
        return f"{text}; candidates [{', '.join(known)}]"

    # -- tasks

    def _begin_computing_size(self) -> None:
        """Start to compute the logical size, because a compute writes.

        Ingest then keeps the size up to date, and feedback carries it through safekeepers to the compute.
        """
        subject = f"timeline {self._timeline}"
        self._size_task = supervise("computing the logical size", self._compute_logical_size, subject=subject)

    async def _compute_logical_size(self) -> None:
        with contextlib.suppress(Cancelled):  # the timeline is stopping, and this task with it
            await self._timeline.relations.compute_logical_size()

    async def _listen(self, broker: BrokerClient) -> None:
        """Keep a subscription at one broker."""
        wanted = (bm.SAFEKEEPER_TIMELINE_INFO, bm.SAFEKEEPER_DISCOVERY_RESPONSE)
        complained = False
        while True:
            try:
                async for message in broker.subscribe(self._ttid, wanted):
                    complained = False
                    _UPDATES.inc()
                    self._candidates.update(bm.payload_of(message), time.monotonic())
                    self._wake.set()
            except (BrokerError, ProtocolViolation) as error:
                if not complained:
                    log.warning("timeline %s: %s; retrying every %g s", self._timeline, error, RETRY_INTERVAL_S)
                    complained = True
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _manage(self) -> None:
        while True:
            self._on_work(self._timeline)
            now = time.monotonic()
            rules = self._rules()
            self._candidates.expire(now, rules)
            if self._connection_task is not None and self._connection_task.done():
                self._connection = self._connection_task = None
            if self._connection is not None:
                if self._connection.progressed and self._timeline.relations.logical_size is None and self._size_task is None:
                    self._begin_computing_size()
                reason = self._candidates.why_switch(self._connection.view, self._timeline.last_record_lsn, now, rules)
                if reason is not None:
                    await self._disconnect(reason)
                    continue
            else:
                self._connect(now, rules)
            if self._connection is None and not len(self._candidates):
                self._request_discovery(now, rules)
            self._wake.clear()
            idle = self._connection is None and not len(self._candidates) and not self._timeline.has_lsn_waiters
            try:
                async with asyncio.timeout(_IDLE_S if idle else _TICK_S):
                    await self._wake.wait()
            except TimeoutError:
                if idle:
                    self._timeline.relations.forget()
                    self._size_task = None
                    await self._wake.wait()

    def _rules(self) -> Rules:
        conf = self._timeline.conf
        return Rules(
            conf.seconds("walreceiver_connect_timeout"),
            conf.seconds("lagging_wal_timeout"),
            conf.integer("max_lsn_wal_lag"),
            self._availability_zone,
        )

    def _connect(self, now: float, rules: Rules) -> None:
        candidate = self._candidates.choose(now, rules)
        if candidate is None:
            return
        connection = WalConnection(
            self._timeline, candidate, self._node_id, self._availability_zone, tls=self._tls, token=self._token
        )
        self._connection = self._last_connection = connection
        _STARTED.inc()
        loop = asyncio.get_running_loop()
        self._connection_task = loop.create_task(self._run(connection), name=f"WAL of {self._timeline}")
        self._connection_task.add_done_callback(lambda _: self._wake.set())

    async def _disconnect(self, reason: str) -> None:
        assert self._connection is not None and self._connection_task is not None
        log.warning("timeline %s: leaving safekeeper %d: %s", self._timeline, self._connection.view.safekeeper_id, reason)
        _SWITCHES.labels(reason.split(" ", 1)[0]).inc()
        self._connection_task.cancel()
        await asyncio.gather(self._connection_task, return_exceptions=True)
        self._candidates.connection_failed(self._connection.view.safekeeper_id, time.monotonic())
        self._connection = self._connection_task = None

    async def _run(self, connection: WalConnection) -> None:
        """Run one connection. How it ends decides when the safekeeper is tried again."""
        number = connection.view.safekeeper_id
        try:
            await connection.run()
            log.info("timeline %s: safekeeper %d has ended the stream", self._timeline, number)
            self._failed(connection)
        except ServerError as error:
            if error.sqlstate == _NORMAL_END:
                log.info("timeline %s: safekeeper %d: %s", self._timeline, number, error)
                self._candidates.made_progress(number)
                self._candidates.forget(number)
            else:
                log.warning("timeline %s: safekeeper %d: %s", self._timeline, number, error)
                self._failed(connection)
        except Cancelled as error:
            log.info("timeline %s: %s", self._timeline, error)
            self._failed(connection)
        except (OSError, TimeoutError) as error:
            log.warning(
                "timeline %s: connection to safekeeper %d at %s: %s",
                self._timeline,
                number,
                connection.connstr,
                str(error) or "timeout",
            )
            self._failed(connection)
        except Exception as error:
            subject = f"timeline {self._timeline} from safekeeper {number}"
            report_failure("ingesting WAL", error, subject=subject, then="; retrying")
            self._failed(connection, healthy=False)

    def _failed(self, connection: WalConnection, *, healthy: bool = True) -> None:
        if connection.progressed and healthy:
            self._candidates.made_progress(connection.view.safekeeper_id)
        # counted from now: a stream that breaks after an hour must not be tried again in the same instant
        self._candidates.connection_failed(connection.view.safekeeper_id, time.monotonic())

    def _request_discovery(self, now: float, rules: Rules) -> None:
        """Ask for safekeepers when a task waits for WAL and none is known: idle ones do not announce themselves."""
        if not self._timeline.has_lsn_waiters or now - self._discovery_requested_at < rules.lagging_wal_timeout_s:
            return
        if self._discovery_task is None or self._discovery_task.done():
            self._discovery_requested_at = now
            # in the background: the answer through one broker must be acted on while another broker hangs
            self._discovery_task = supervise("asking for safekeepers", self._discover, subject=f"timeline {self._timeline}")

    async def _discover(self) -> None:
        request = bm.SafekeeperDiscoveryRequest(tenant_timeline_id=bm.encode_ttid(self._ttid))
        errors = []

        async def ask(broker: BrokerClient) -> None:
            try:
                await broker.publish_one(request)
            except BrokerError as error:
                errors.append(str(error))

        await asyncio.gather(*map(ask, self._brokers))
        if len(errors) == len(self._brokers):  # _listen reports the loss of each single broker
            log.warning("timeline %s: cannot ask for safekeepers: %s", self._timeline, "; ".join(errors))
