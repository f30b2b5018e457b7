"""Who has no token neither hears the broker's news nor makes any: services show their tokens to whom the news name."""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from neon_services.ground.auth import NO_TOKEN, Scope, TokenSource
from neon_services.protocols import broker_messages as bm
from neon_services.protocols.broker_client import BrokerClient, BrokerError
from neon_services.storage_broker.server import BrokerConfig, BrokerServer
from tests.harness.credentials import TokenKey
from tests.unit.storage_broker.support import TTID, Subscription, info, wait_for_metric

Call = Callable[[BrokerClient], Awaitable[Any]]


@pytest.fixture
async def closed(tmp_path: Path) -> AsyncIterator[tuple[BrokerServer, TokenKey]]:
    key = TokenKey()
    (tmp_path / "key.pem").write_bytes(key.public_pem)
    server = BrokerServer(BrokerConfig("127.0.0.1", 0, auth_public_key_path=tmp_path / "key.pem"))
    await server.start()
    yield server, key
    await server.stop()


async def publish(client: BrokerClient) -> None:
    async def infos() -> AsyncIterator[Any]:
        yield info(TTID, 1)

    await client.publish_infos(infos())


CALLS: tuple[Call, ...] = (
    publish,
    lambda client: client.publish_one(info(TTID, 1)),
    lambda client: anext(client.subscribe_all()),
    lambda client: anext(client.subscribe(TTID, {bm.SAFEKEEPER_TIMELINE_INFO})),
)


async def test_grpc(closed: tuple[BrokerServer, TokenKey]) -> None:
    broker, key = closed
    strangers = {
        NO_TOKEN: "UNAUTHENTICATED",
        TokenSource(value=TokenKey().token("safekeeperdata")): "UNAUTHENTICATED",
        TokenSource(value=key.token("tenant", TTID.tenant_id)): "PERMISSION_DENIED",
    }
    for token, status in strangers.items():
        client = BrokerClient(f"http://127.0.0.1:{broker.port}", token=token)
        for call in CALLS:
            with pytest.raises(BrokerError, match=status):
                await call(client)
        await client.close()
    client = BrokerClient(f"http://127.0.0.1:{broker.port}", token=TokenSource(value=key.token("safekeeperdata")))
    news = Subscription(client.subscribe_all())
    await wait_for_metric(broker, "all_keys_active_subscribers", 1)
    for call in CALLS[:2]:
        await call(client)
        assert (await news.next()).commit_lsn == 1
    news.task.cancel()
    await client.close()


async def test_a_refusal_that_arrives_during_a_write_keeps_its_status(closed: tuple[BrokerServer, TokenKey]) -> None:
    async def infos() -> AsyncIterator[Any]:
        for _ in range(100_000):
            yield info(TTID, 1)

    client = BrokerClient(f"http://127.0.0.1:{closed[0].port}")
    for _ in range(50):
        with pytest.raises(BrokerError, match="UNAUTHENTICATED"):
            await client.publish_infos(infos())
    await client.close()


async def test_http(closed: tuple[BrokerServer, TokenKey]) -> None:
    broker, key = closed
    async with aiohttp.ClientSession() as session:
        for path in ("/v1/timelines", "/v1/timelines/subscribe"):
            async with session.get(f"http://127.0.0.1:{broker.port}{path}") as answer:
                assert answer.status == 401
            for scope, status in ((Scope.ADMIN, 403), (Scope.SAFEKEEPER_DATA, 200)):
                headers = {"Authorization": f"Bearer {key.token(scope)}"}
                async with session.get(f"http://127.0.0.1:{broker.port}{path}", headers=headers) as answer:
                    assert answer.status == status
