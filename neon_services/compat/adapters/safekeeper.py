"""What ``safekeeper`` and the acceptor offered in release 0.1.0."""

import asyncio
from dataclasses import replace
from typing import Any

from neon_services.compat.adapters.arguments import Current, by_keywords
from neon_services.compat.safekeeper_openapi import NEEDS
from neon_services.consensus.acceptor import ProposerConnection
from neon_services.ground import http_access as access
from neon_services.ground.auth import KeyRing, Scope
from neon_services.ground.errors import NeonError
from neon_services.ground.storage.interface import ObjectNotFound
from neon_services.protocols.safekeeper_messages import AppendResponse, PageserverFeedback
from neon_services.safekeeper.api.http_access import _tenant_of
from neon_services.wal.buffers import address_of

append_lane = by_keywords("acceptor store connection", "refused tell_s=notify_s")
receiver_state = by_keywords("send close", "pack conn_id proposer retime=reader_delay_changed")
sender_state = by_keywords(
    "ttid address appname wake close", "conn_id pageserver standby_status standby_feedback shard news_s=max_delay_s"
)
eviction_view = by_keywords(
    "offloaded=evicted broker_active guards=wal_users computes senders sends_wal removal_held unsaved partial_uploaded"
    " only_last_segment resident_s"
)


def needs(method: str, path: str) -> access.Needs | None:
    """What a route of a safekeeper needs; None: nobody may use it."""
    return access.needs(NEEDS, method, path)


def http_access(current: Current, self: object, keys: KeyRing) -> None:
    current(self, keys, NEEDS, Scope.SAFEKEEPER_DATA, _tenant_of)


def pg_access(current: Current, self: object, keys: KeyRing | None = None, *, tenant_only: bool = False) -> None:
    """Only for calls with ``tenant_only``: since 0.2.0 ``PgAccess(keys)`` admits tenants alone, and must not admit more."""
    current(self, keys, None if tenant_only else Scope.SAFEKEEPER_DATA)


async def has_segment(current: Current, self: Any, segment: int, segment_size: int) -> bool:
    """Without a comparison, for which today's method needs the segment's last bytes."""
    try:
        return len(await self.storage.get(self.segment_key(segment, segment_size), segment_size - 1, segment_size)) == 1
    except ObjectNotFound:
        return False


class Acceptor:
    def feedback_response(self: Any, connection: ProposerConnection, feedback: PageserverFeedback) -> AppendResponse | None:
        return replace(self.append_response(), pageserver_feedback=feedback) if self.is_streaming(connection) else None


class AppendLane:
    def take(self: Any, buffer: memoryview, filled: int) -> tuple[int, bytes]:
        """Take the appends at the beginning of the buffer; how many bytes they were, and the answer."""
        if not self.base.granted and not self.grant():
            return 0, b""
        taken = self._library.append_lane_take(self.address, address_of(buffer), filled)
        self.collect()
        self.raise_failure()
        return (taken, bytes(self.c.answer)) if taken else (0, b"")


class BrokerLoops:
    async def run(self: Any) -> None:
        """Until cancelled."""
        await asyncio.gather(*self.start())


class SafekeeperServer:
    async def wait(self: Any) -> None:
        """Until a background task is stopped; one that fails restarts now. Raises NeonError."""
        running = {task for task in self._tasks if task.get_name() != "startup recovery"}  # that one is meant to end
        done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        raise NeonError(f"the {done.pop().get_name()} task ended")
