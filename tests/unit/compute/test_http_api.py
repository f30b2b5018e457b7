"""A move waits for the end of compute_ctl, and that waits for its requests."""

import asyncio
from unittest.mock import Mock

from aiohttp.test_utils import TestClient, TestServer

from neon_services.compute.http_api import ExternalApi
from neon_services.compute.status import Status


async def test_a_checkpoint_does_not_outlast_the_compute():
    node = Mock(finished=asyncio.get_running_loop().create_future())
    node.status.current = Status.RUNNING

    async def wait_for_a_postgres_that_stops():
        node.finished.set_result(None)
        await asyncio.Event().wait()

    node.prepare_handover = wait_for_a_postgres_that_stops
    async with TestClient(TestServer(ExternalApi(node, None).application())) as client:
        answer = await asyncio.wait_for(client.post("/checkpoint"), 20)
        assert (answer.status, await answer.json()) == (412, {"error": "the compute has stopped meanwhile"})
