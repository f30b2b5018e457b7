"""Clients of the proxy's HTTPS port."""

import json
import socket
import urllib.parse
from collections.abc import AsyncIterator, Iterator
from typing import Any

import aiohttp
import pytest
from aiohttp.abc import AbstractResolver, ResolveResult

from neon_services.ground.tls import client_context
from tests.support.proxy_support import DATABASE, ENDPOINT, PASSWORD, USER, ZONE, Front, running_front

PACKAGES = ("@neondatabase/serverless@1.2.2", "ws@8")


@pytest.fixture(scope="module")
def front() -> Iterator[Front]:
    with running_front("--wake-timeout", "2s") as front:
        yield front


class Loopback(AbstractResolver):
    """Every name of the zone is here."""

    async def resolve(self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET) -> list[ResolveResult]:
        assert host.endswith(f".{ZONE}")
        return [ResolveResult(hostname=host, host="127.0.0.1", port=port, family=socket.AF_INET, proto=0, flags=0)]

    async def close(self) -> None:
        pass


@pytest.fixture
async def web(front: Front) -> AsyncIterator[aiohttp.ClientSession]:
    connector = aiohttp.TCPConnector(resolver=Loopback(), ssl=client_context(front.authority.ca_file))
    async with aiohttp.ClientSession(connector=connector) as session:
        yield session


def connection_string(endpoint: str = ENDPOINT, password: str = PASSWORD, more: str = "") -> str:
    return f"postgresql://{USER}:{urllib.parse.quote(password)}@{endpoint}.{ZONE}/{DATABASE}?sslmode=require{more}"


class Sql:
    """A client of /sql."""

    def __init__(self, front: Front, web: aiohttp.ClientSession) -> None:
        self.url = f"https://api.{ZONE}:{front.https_port}/sql"
        self.web = web

    async def __call__(self, body: Any, status: int = 200, connection: str = "", **headers: str) -> Any:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        given = {"Neon-Connection-String": connection or connection_string()} | named
        async with self.web.post(self.url, data=body if isinstance(body, bytes) else json.dumps(body), headers=given) as answer:
            value = await answer.json()
            assert answer.status == status, value
            assert answer.headers["Access-Control-Allow-Origin"] == "*"
            return value


@pytest.fixture
def sql(front: Front, web: aiohttp.ClientSession) -> Sql:
    return Sql(front, web)
