"""A broker on a port of its own, and a client of it."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from neon_services.protocols.broker_client import BrokerClient
from neon_services.storage_broker.server import BrokerConfig, BrokerServer


@pytest.fixture
async def broker() -> AsyncIterator[BrokerServer]:
    server = BrokerServer(BrokerConfig("127.0.0.1", 0, timeline_chan_size=4, all_keys_chan_size=64))
    await server.start()
    yield server
    await server.stop()


@pytest.fixture
async def client(broker: BrokerServer) -> AsyncIterator[BrokerClient]:
    client = BrokerClient(f"http://127.0.0.1:{broker.port}")
    # A call is one attempt, which may take 5 s to connect. The services try again, but these tests would not.
    client._method("unary_unary", "PublishOne")
    await asyncio.wait_for(client._channel.channel_ready(), 60)
    yield client
    await client.close()
