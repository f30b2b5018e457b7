"""Messages, subscriptions and metrics of a broker under test."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import aiohttp

from neon_services.ground.ids import TenantId, TenantTimelineId, TimelineId
from neon_services.protocols import broker_messages as bm
from neon_services.protocols.broker_client import BrokerError
from neon_services.storage_broker.server import BrokerServer

TTID = TenantTimelineId(TenantId(b"t" * 16), TimelineId(b"l" * 16))
OTHER = TenantTimelineId(TenantId(b"t" * 16), TimelineId(b"o" * 16))


class Subscription:
    """Collects a stream in the background; ``open`` once the broker has it."""

    def __init__(self, messages: AsyncIterator[Any]) -> None:
        self.received: asyncio.Queue[Any] = asyncio.Queue()
        self.task = asyncio.create_task(self._collect(messages))

    async def _collect(self, messages: AsyncIterator[Any]) -> None:
        try:
            async for message in messages:
                self.received.put_nowait(message)
        except BrokerError as error:
            print(error)  # a test that waits for something else would fail without this cause
            raise

    async def next(self) -> Any:
        return await asyncio.wait_for(self.received.get(), 5)


async def metric(broker: BrokerServer, name: str) -> float:
    async with aiohttp.ClientSession() as session, session.get(f"http://127.0.0.1:{broker.port}/metrics") as answer:
        assert answer.status == 200
        lines = (await answer.text()).splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(f"storage_broker_{name}"))


async def wait_for_metric(broker: BrokerServer, name: str, value: float) -> None:
    deadline = asyncio.get_running_loop().time() + 30
    while (found := await metric(broker, name)) != value:
        assert asyncio.get_running_loop().time() < deadline, f"{name} is {found}, and did not become {value}"


def info(ttid: TenantTimelineId, commit_lsn: int, safekeeper_id: int = 7) -> Any:
    return bm.SafekeeperTimelineInfo(
        safekeeper_id=safekeeper_id, tenant_timeline_id=bm.encode_ttid(ttid), commit_lsn=commit_lsn, availability_zone="az-1"
    )
