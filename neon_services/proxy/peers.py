"""Passes cancel requests between proxies, because DNS or a load balancer may give one to another proxy than its session's."""

import asyncio
import ipaddress
import logging
from collections.abc import Callable, Iterable

import aiohttp
from aiohttp import web

from neon_services.ground.http import bad_request
from neon_services.protocols import pgwire
from neon_services.proxy.cancel import MAX_CANCEL_BYTES, PassOn

log = logging.getLogger(__name__)

#: The client waits for the end of its request, so a proxy that is lost must not delay it for long.
_TIMEOUT = aiohttp.ClientTimeout(total=4.0, connect=1.0)


class Peers:
    """The other proxies, which ``urls`` lists. ``deliver`` takes their requests, and passes them to no other proxy."""

    def __init__(self, session: aiohttp.ClientSession, urls: Callable[[], Iterable[str]], deliver: PassOn) -> None:
        self._session, self._urls, self._deliver = session, urls, deliver

    def add_routes(self, application: web.Application) -> None:
        application.router.add_post("/cancel", self._receive)

    async def pass_cancel(self, address: str, packet: bytes) -> None:
        await asyncio.gather(*(self._send(url, address, packet) for url in self._urls()))

    async def _send(self, url: str, address: str, packet: bytes) -> None:
        try:
            async with self._session.post(
                f"{url}/cancel", params={"client": address}, data=packet, timeout=_TIMEOUT, allow_redirects=False
            ) as answer:
                answer.raise_for_status()
        except (aiohttp.ClientError, OSError) as error:
            log.info("cannot pass a cancel request to proxy %s: %s", url, str(error) or type(error).__name__)

    async def _receive(self, request: web.Request) -> web.Response:
        address, packet = request.query.get("client", ""), await request.read()
        try:
            ipaddress.ip_address(address.partition("%")[0])
        except ValueError:
            raise bad_request("client must be the IP address from which the cancel request came") from None
        head = len(packet).to_bytes(4, "big") + pgwire.CANCEL_REQUEST.to_bytes(4, "big")
        if not packet.startswith(head) or len(packet) > MAX_CANCEL_BYTES:
            raise bad_request("the body must be one CancelRequest of the Postgres protocol")
        await self._deliver(address, packet)
        return web.Response()
