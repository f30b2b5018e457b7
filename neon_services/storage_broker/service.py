"""The broker's gRPC service: four methods over a Hub.

Invariant: a payload is decoded once, to learn its timeline, and sent on as the bytes it came in: fields that this version does
not know survive.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from typing import Any

import grpc

from neon_services.ground.auth import InvalidToken, KeyRing, Scope, bearer_token
from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.ids import TenantTimelineId
from neon_services.protocols import broker_messages as bm
from neon_services.storage_broker import metrics
from neon_services.storage_broker.hub import Hub, Published, Receiver
from neon_services.storage_broker.latest import LatestInfos

log = logging.getLogger(__name__)

LAG_WARNING_INTERVAL_S = 1.0


def _typed_message(message: Published) -> bytes:
    """The TypedMessage around an encoded payload: a varint field for the type, a length-delimited one for the payload."""
    field_number = bm.TypedMessage.DESCRIPTOR.fields_by_name[bm.PAYLOAD_FIELDS[message.type]].number
    encoded, length = bytearray([1 << 3, message.type, field_number << 3 | 2]), len(message.payload)
    while length > 0x7F:
        encoded.append(length & 0x7F | 0x80)
        length >>= 7
    encoded.append(length)
    return bytes(encoded) + message.payload


class BrokerService:
    """Serves publishers and subscribers. ``handler()`` is what a gRPC server registers."""

    def __init__(self, hub: Hub, keys: KeyRing | None = None) -> None:
        """Create the service. Without ``keys``, clients need no authentication."""
        self._hub = hub
        self._keys = keys
        #: What every safekeeper said last, for people who ask.
        self.latest = LatestInfos(time.monotonic)
        self._next_lag_warning = 0.0
        self.stopped = False
        self._ready: set[asyncio.Event] = set()
        self._publishers: set[asyncio.Timeout] = set()

    def handler(self) -> grpc.GenericRpcHandler:
        """The service's methods. Requests and responses are bytes: this class decodes what it needs."""
        return grpc.method_handlers_generic_handler(
            bm.SERVICE,
            {
                "SubscribeSafekeeperInfo": grpc.unary_stream_rpc_method_handler(self.subscribe_safekeeper_info),
                "SubscribeByFilter": grpc.unary_stream_rpc_method_handler(self.subscribe_by_filter),
                "PublishSafekeeperInfo": grpc.stream_unary_rpc_method_handler(self.publish_safekeeper_info),
                "PublishOne": grpc.unary_unary_rpc_method_handler(self.publish_one),
            },
        )

    def stop(self) -> None:
        """End all streams. grpc would cancel those that remain, and log a traceback for each."""
        self.stopped = True
        for ready in self._ready:
            ready.set()
        while self._publishers:
            self._publishers.pop().reschedule(0)

    async def _admit(self, context: grpc.aio.ServicerContext) -> None:
        """Abort the call of an unauthenticated client.

        Services present their tokens to the addresses that the broker's messages name.
        """
        if self._keys is None or not self._keys.asks:
            return
        headers = dict(context.invocation_metadata() or ())
        try:
            claims = self._keys.check(bearer_token(str(headers.get("authorization", ""))))
        except InvalidToken as error:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, str(error))
        if claims.scope is not Scope.SAFEKEEPER_DATA:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, f"a token of scope {claims.scope} is not for the broker")

    # -- publishers

    @contextlib.asynccontextmanager
    async def _until_stopped(self) -> AsyncIterator[None]:
        """Interrupts the block with TimeoutError when the broker stops."""
        async with asyncio.timeout(None) as timeout:
            self._publishers.add(timeout)
            try:
                yield
            finally:
                self._publishers.discard(timeout)

    async def publish_safekeeper_info(self, requests: AsyncIterator[bytes], context: grpc.aio.ServicerContext) -> bytes:
        """Publish every info of the stream; one without proper ids ends the stream with InvalidArgument."""
        await self._admit(context)
        metrics.ACTIVE_PUBLISHERS.inc()
        try:
            async with self._until_stopped():
                async for data in requests:
                    metrics.PROCESSED.inc()
                    info = bm.parse(bm.SafekeeperTimelineInfo, data)
                    ttid = bm.ttid_of(info)
                    self.latest.record(ttid, info.safekeeper_id, data)
                    members = tuple(set(info.member_ids))
                    metrics.BROADCASTED.inc(self._hub.publish(Published(bm.SAFEKEEPER_TIMELINE_INFO, ttid, data, members)))
        except ProtocolViolation as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        except TimeoutError:
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the broker is stopping")
        finally:
            metrics.ACTIVE_PUBLISHERS.dec()
        return b""

    async def publish_one(self, data: bytes, context: grpc.aio.ServicerContext) -> bytes:
        """Publish one typed message; InvalidArgument when its payload is not of its type."""
        await self._admit(context)
        try:
            message = bm.parse(bm.TypedMessage, data)
            payload = bm.payload_of(message)
            ttid = bm.ttid_of(payload)
        except ProtocolViolation as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        metrics.PROCESSED.inc()
        metrics.PUBLISHED_ONEOFF.inc()
        if message.type == bm.SAFEKEEPER_TIMELINE_INFO:
            self.latest.record(ttid, payload.safekeeper_id, payload.SerializeToString())
        metrics.BROADCASTED.inc(self._hub.publish(Published(message.type, ttid, payload.SerializeToString())))
        return b""

    # -- subscribers

    async def subscribe_safekeeper_info(self, data: bytes, context: grpc.aio.ServicerContext) -> None:
        """Infos of one timeline, of one safekeeper's, or of all."""
        await self._admit(context)
        ttid: TenantTimelineId | int | None = None
        try:
            request = bm.parse(bm.SubscribeSafekeeperInfoRequest, data)
            key = request.WhichOneof("subscription_key")
            if key is None:
                raise ProtocolViolation("subscription_key is missing: set either all or tenant_timeline_id")
            if key == "tenant_timeline_id":
                ttid = bm.decode_ttid(request.tenant_timeline_id)
            elif request.HasField("member_id"):
                ttid = request.member_id
        except ProtocolViolation as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        await self._forward(context, ttid, frozenset({bm.SAFEKEEPER_TIMELINE_INFO}), lambda message: message.payload)

    async def subscribe_by_filter(self, data: bytes, context: grpc.aio.ServicerContext) -> None:
        """Messages of the wanted types, of one timeline or of all."""
        await self._admit(context)
        ttid: TenantTimelineId | None = None
        try:
            request = bm.parse(bm.SubscribeByFilterRequest, data)
            if request.HasField("tenant_timeline_id") and request.tenant_timeline_id.enabled:
                ttid = bm.ttid_of(request.tenant_timeline_id)
        except ProtocolViolation as error:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        types, first = frozenset(wanted.type for wanted in request.types), list[Published]()
        if ttid is not None and request.with_latest and bm.SAFEKEEPER_TIMELINE_INFO in types:
            quiet = (data for data in self.latest.of(ttid) if bm.SafekeeperTimelineInfo.FromString(data).is_quiet)
            first += (Published(bm.SAFEKEEPER_TIMELINE_INFO, ttid, data) for data in quiet)
        await self._forward(context, ttid, types, _typed_message, first)

    async def _forward(
        self,
        context: grpc.aio.ServicerContext,
        ttid: TenantTimelineId | int | None,
        types: frozenset[int],
        encode: Callable[[Published], bytes],
        first: Iterable[Published] = (),
    ) -> None:
        """Send messages as they come until the subscriber leaves (which cancels this) or the broker stops."""
        with self.subscribed(ttid, types) as (receiver, ready):
            # headers first, so that the subscriber knows that it misses nothing from here on
            await context.send_initial_metadata(())
            for earlier in first:
                await context.write(encode(earlier))
            while not self.stopped:
                ready.clear()
                while (message := receiver.take()) is not None:
                    self.take_lost(ttid, receiver)
                    await context.write(encode(message))
                self.take_lost(ttid, receiver)
                await ready.wait()

    @contextlib.contextmanager
    def subscribed(
        self, ttid: TenantTimelineId | int | None, types: frozenset[int]
    ) -> Iterator[tuple[Receiver, asyncio.Event]]:
        """A place in a channel, and the event that is set when a message is in it or the broker stops."""
        gauge: Any = metrics.TIMELINE_SUBSCRIBERS if isinstance(ttid, TenantTimelineId) else metrics.ALL_SUBSCRIBERS
        ready = asyncio.Event()
        receiver = self._hub.subscribe(ttid, types, ready.set)
        self._ready.add(ready)
        gauge.inc()
        try:
            yield receiver, ready
        finally:
            gauge.dec()
            self._ready.discard(ready)
            self._hub.unsubscribe(ttid, receiver)

    def take_lost(self, ttid: TenantTimelineId | int | None, receiver: Receiver) -> int:
        """Return how many messages the receiver has lost since the last call. Count them, and warn at most once a second."""
        lost, receiver.lost = receiver.lost, 0
        if lost:
            self._count_lost(ttid, lost)
        return lost

    def _count_lost(self, ttid: TenantTimelineId | int | None, lost: int) -> None:
        metrics.DROPPED.inc(lost)
        now = time.monotonic()
        if now >= self._next_lag_warning:
            self._next_lag_warning = now + LAG_WARNING_INTERVAL_S
            what = f"the timelines of safekeeper {ttid}" if isinstance(ttid, int) else ttid or "all timelines"
            log.warning("a subscriber of %s is too slow and lost %d messages", what, lost)
