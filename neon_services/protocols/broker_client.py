"""The broker as its users see it. A process has one BrokerClient for each broker; each call is one attempt.

Brokers do not know of each other. A service publishes to all and subscribes at all, each in a task of its own, so that one that
hangs delays no other. Messages therefore arrive several times, and a slow broker's arrive late.

Invariant: a call never hides a failure. Every stream ends with BrokerError when the broker goes away; whoever runs it tries
again no sooner than after RETRY_INTERVAL_S: a message that is a second late does less harm than a flood of reconnections.
Messages are those of broker_messages.py.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from neon_services.ground.auth import NO_TOKEN, TokenSource
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.ids import TenantTimelineId
from neon_services.ground.net import parse_endpoint
from neon_services.ground.tls import ca_bundle, client_context
from neon_services.protocols import broker_messages as bm

RETRY_INTERVAL_S = 1.0
PUBLISH_TIMEOUT_S = 5.0


class BrokerError(NeonError):
    """The broker cannot be reached, went away, or refused the call."""


def broker_endpoints(text: str, *, what: str) -> list[str]:
    """The URLs of a setting that has one, or several separated by commas. Raises ConfigError that names ``what``."""
    endpoints = list(dict.fromkeys(endpoint.strip() for endpoint in text.split(",")))
    for endpoint in endpoints:
        parse_endpoint(endpoint, what=what)
    return endpoints


class BrokerClient:
    """A lazily connected channel to one broker. Use it on the event loop that runs when it is first used."""

    def __init__(
        self,
        endpoint: str,
        *,
        keepalive_interval_ms: int = 5000,
        ca_file: Path | None = None,
        token: TokenSource = NO_TOKEN,
    ) -> None:
        """``endpoint`` is ``http://HOST:PORT``, or ``https://HOST:PORT`` with a certificate of an authority in the CA file.

        Without a CA file those of the system do. Raises ConfigError.
        """
        parsed = parse_endpoint(endpoint, what="--broker-endpoint")
        self.endpoint = endpoint
        self._target = f"dns:///{parsed.netloc}"
        self._tls = parsed.tls
        self._token = token
        self._ca_file = ca_file
        self._authorities: bytes | None = None
        self._closing: set[asyncio.Task[None]] = set()
        if self._tls and ca_file is not None:
            client_context(ca_file)  # grpc would find out when it connects, and not say what is wrong
        self._keepalive_interval_ms = keepalive_interval_ms
        self._channel: Any = None

    def _follow_authorities(self) -> None:
        """Open a new channel when the CA file has changed, because the old channel would never trust a certificate of the new
        CA.
        """
        if not self._tls or self._ca_file is None:
            return
        try:
            authorities = ca_bundle(self._ca_file)
            if authorities != self._authorities:
                client_context(self._ca_file)  # half a file must not take the place of a whole one
        except ConfigError as error:
            if self._channel is None:
                raise BrokerError(f"broker {self.endpoint}: {error}") from error
            return  # it is being replaced: the next call looks again
        if authorities != self._authorities and self._channel is not None:
            closing = asyncio.get_running_loop().create_task(self._channel.close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)
            self._channel = None
        self._authorities = authorities

    def _method(self, kind: str, name: str) -> Any:
        self._follow_authorities()
        if self._channel is None:
            options = [
                ("grpc.keepalive_time_ms", self._keepalive_interval_ms),
                ("grpc.keepalive_timeout_ms", 20_000),
                ("grpc.keepalive_permit_without_calls", 1),
                ("grpc.http2.max_pings_without_data", 0),
                ("grpc.initial_reconnect_backoff_ms", 500),
                ("grpc.min_reconnect_backoff_ms", 5000),  # the time limit of one attempt to connect
                ("grpc.max_reconnect_backoff_ms", 1000),
                ("grpc.enable_http_proxy", 0),
                ("grpc.use_local_subchannel_pool", 1),
            ]
            if self._tls:
                credentials = grpc.ssl_channel_credentials(root_certificates=self._authorities)
                self._channel = grpc.aio.secure_channel(self._target, credentials, options=options)
            else:
                self._channel = grpc.aio.insecure_channel(self._target, options=options)
        return partial(getattr(self._channel, kind)(f"/{bm.SERVICE}/{name}"), metadata=self._metadata())

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        try:
            token = self._token.read()
        except ConfigError as error:
            raise BrokerError(f"broker {self.endpoint}: {error}") from error
        return () if token is None else (("authorization", f"Bearer {token}"),)

    async def close(self) -> None:
        """Drop the connection; running calls end with BrokerError."""
        if self._channel is not None:
            await self._channel.close()
            self._channel = None
        await asyncio.gather(*self._closing)

    @contextlib.contextmanager
    def _errors(self, what: str) -> Iterator[None]:
        try:
            yield
        except grpc.aio.AioRpcError as error:
            raise BrokerError(f"{what} at broker {self.endpoint}: {error.code().name}: {error.details()}") from error
        except asyncio.CancelledError as error:
            # grpc reports a channel closed under a call as a cancellation; ours must stay one
            task = asyncio.current_task()
            if task is not None and not task.cancelling():
                raise BrokerError(f"{what} at broker {self.endpoint}: the client was closed") from error
            raise
        except grpc.aio.UsageError as error:
            raise BrokerError(f"{what} at broker {self.endpoint}: {error}") from error

    async def publish_infos(self, infos: AsyncIterator[Any]) -> None:
        """Publish SafekeeperTimelineInfo messages until the iterator ends. Raises BrokerError when the stream breaks."""
        with self._errors("publishing"):
            call = self._method("stream_unary", "PublishSafekeeperInfo")()
            try:
                async for info in infos:
                    await call.write(info.SerializeToString())
                await call.done_writing()
                await call
            except asyncio.InvalidStateError:
                await call  # the broker ended the stream: its status says why
            except grpc.aio.AioRpcError as error:
                # If the broker ends the stream during a write, grpc replaces its status. A stream without writes learns it.
                if error.code() == grpc.StatusCode.INTERNAL:
                    await self._method("stream_unary", "PublishSafekeeperInfo")(iter(()), timeout=PUBLISH_TIMEOUT_S)
                raise
            finally:
                call.cancel()

    async def subscribe_all(self, member_id: int | None = None) -> AsyncIterator[Any]:
        """SafekeeperTimelineInfo of every timeline, or of one safekeeper's. Raises BrokerError when the stream ends."""
        request = bm.SubscribeSafekeeperInfoRequest(all=bm.Empty(), member_id=member_id)
        async for data in self._subscribe("SubscribeSafekeeperInfo", request):
            yield bm.SafekeeperTimelineInfo.FromString(data)

    async def subscribe(self, ttid: TenantTimelineId | None, types: Iterable[int]) -> AsyncIterator[Any]:
        """TypedMessage of the wanted types, of one timeline or (None) of all. Raises BrokerError when the stream ends."""
        request = bm.SubscribeByFilterRequest(types=[bm.TypeSubscription(type=wanted) for wanted in types], with_latest=True)
        if ttid is not None:
            request.tenant_timeline_id.enabled = True
            request.tenant_timeline_id.tenant_timeline_id.CopyFrom(bm.encode_ttid(ttid))
        async for data in self._subscribe("SubscribeByFilter", request):
            yield bm.TypedMessage.FromString(data)

    async def _subscribe(self, name: str, request: Any) -> AsyncIterator[bytes]:
        call = None
        try:
            with self._errors("subscription"):
                call = self._method("unary_stream", name)(request.SerializeToString())
                async for data in call:
                    yield data
                await call.code()
        finally:
            if call is not None:
                call.cancel()
        raise BrokerError(f"subscription at broker {self.endpoint}: the broker ended the stream")

    async def publish_one(self, payload: Any) -> None:
        """Publish one info, discovery request or discovery response. Raises BrokerError."""
        with self._errors("publishing"):
            await self._method("unary_unary", "PublishOne")(bm.typed(payload).SerializeToString(), timeout=PUBLISH_TIMEOUT_S)
