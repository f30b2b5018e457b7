"""The proxy's part in the floating address: it publishes the election's lease, and probes the address as a client would.

The proxy has no privileges. It shares two files in its run directory with the service that adds the address
(roles/proxy/files/floating_address.py). Each holds a time of the monotonic clock.
"""

import asyncio
import os
import socket
import time
from contextlib import suppress
from pathlib import Path

import aiohttp
import msgspec
from aiohttp import web

from neon_services.protocols import pgwire
from neon_services.protocols.links import knock
from neon_services.proxy.control_plane import ControlPlane
from neon_services.proxy.election import LEASE_S, ROUTE, Election

LEASE = "floating.lease"  #: the file that says until when this host may have the address
ANNOUNCED = "floating.announced"  #: when another machine last claimed it by ARP
_PROBE_PERIOD_S = _PROBE_TIMEOUT_S = 2.5
_ANNOUNCED_S = 3.0  # a holder announces the address every second
_REPORTED_S = 12.0  # a move takes less
_POLL_S = 0.05


def is_here(address: str) -> bool:
    """Return whether this host has the address. This asks the routing table, and sends nothing."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as route:
        return route.connect_ex((address, 1)) == 0 and route.getsockname()[0] == address


class FloatingAddress:
    def __init__(self, address: str, name: str, peers: tuple[str, ...], directory: Path, control_plane: ControlPlane) -> None:
        self._address, self._directory, self._control_plane = address, directory, control_plane
        self.election = Election(name, peers, control_plane, lambda: is_here(address))
        self._problem, self._fine_at = "", time.monotonic()
        control_plane.floating_news = self._news

    def add_routes(self, application: web.Application) -> None:
        async def report(_: web.Request) -> web.Response:
            return web.Response(body=msgspec.json.encode(self.election.report()), content_type="application/json")

        application.router.add_get(ROUTE, report)

    async def run(self, session: aiohttp.ClientSession, port: int) -> None:
        """Run the election, and probe the address on the clients' ``port``, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.election.run(session, self._grant))
            while True:
                self._problem = await self._examine(port)
                if not self._problem:
                    self._fine_at = time.monotonic()
                await asyncio.sleep(_PROBE_PERIOD_S)

    async def release(self) -> None:
        """Give up the address after ``run``, and wait until it has left this host.

        If the ports closed before that, new clients would be refused.
        """
        self._grant(0)
        with suppress(TimeoutError):  # the service that removes it is down, so the kernel will
            async with asyncio.timeout(LEASE_S):
                while is_here(self._address):  # noqa: ASYNC110 - another process removes it
                    await asyncio.sleep(_POLL_S)

    def _grant(self, until: float) -> None:
        staged = self._directory / f"{LEASE}.{os.getpid()}"  # during a reload, two processes write
        staged.write_text(str(until))
        staged.replace(self._directory / LEASE)

    def _is_announced(self) -> bool:
        try:
            return time.monotonic() < float((self._directory / ANNOUNCED).read_text()) + _ANNOUNCED_S
        except FileNotFoundError:
            return False

    async def _examine(self, port: int) -> str:
        """Say what is wrong with the address. A host without a majority cannot know that."""
        election, address = self.election, f"the floating address {self._address}"
        if not election.is_in_touch():
            return ""
        holders = sorted(election.holders())
        if len(holders) > 1:
            return f"{address} is on several hosts: {', '.join(holders)}"
        if is_here(self._address):
            return f"{address} is on {holders[0]} and on another machine" if holders and self._is_announced() else ""
        if election.is_vacant() and self._is_announced():
            # A proxy that does not answer may be the holder.
            return f"{address} is on a machine that is not one of the proxies" if election.hears_all() else ""
        if election.is_vacant():
            return f"no host has {address}"
        # Only a proxy that reaches the holder itself can tell a fault of the address from one of its own link.
        if holders and not await knock(self._address, port, pgwire.GSSENC_REQUEST_PACKET, _PROBE_TIMEOUT_S):
            return f"{address} is on {holders[0]}, but does not answer on port {port}"
        return ""

    def _news(self) -> dict[str, str]:
        if self._control_plane.is_cut_off and self._is_announced():
            return {"held_elsewhere": "true"}
        return {"problem": self._problem} if self._problem and time.monotonic() > self._fine_at + _REPORTED_S else {}
