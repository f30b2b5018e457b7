"""What the proxy does for the console: streamed scripts, its files, and cookies."""

import pytest
from aiohttp import DummyCookieJar
from aiohttp.test_utils import TestClient, TestServer
from aiohttp.web import Application

from neon_services.protocols import pgwire
from neon_services.proxy.https.api_forward import ApiPassing
from neon_services.proxy.https.sql_http import STREAM_TYPE
from tests.harness.waiting import until
from tests.support.https_support import connection_string
from tests.support.https_support import front as front
from tests.support.https_support import sql as sql
from tests.support.https_support import web as web
from tests.support.proxy_support import ZONE

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


def stream(sql, script):
    return sql.web.post(
        sql.url, json={"query": script}, headers={"Neon-Connection-String": connection_string(), "Accept": STREAM_TYPE}
    )


@pytest.mark.parametrize(
    ("script", "tags"),
    [
        ("SELECT 1; DO $$ BEGIN RAISE NOTICE 'hi'; END $$; SELECT nothing", b"TDCNCEZ"),
        ("SELECT repeat('x', 4000000) FROM generate_series(1, 4)", b"TDDDDCZ"),
        ("SELECT repeat('x', 11000000)", b"TE"),
        ("CREATE TEMP TABLE t (); COPY t FROM STDIN", b"CGEZ"),
        ("BEGIN", b"CZ"),
        ("", b"IZ"),
    ],
)
async def test_a_script_is_answered_with_the_messages_of_postgres(sql, script, tags):
    async with stream(sql, script) as answer:
        assert bytes(tag for tag, _, _ in pgwire.split_messages(memoryview(await answer.read()))) == tags
    assert (await sql({"query": "SELECT 1 AS n"}))["rows"] == [{"n": 1}]
    assert "without 'params'" in (await sql({"query": script, "params": [1]}, 400, Accept=STREAM_TYPE))["message"]


async def test_a_client_that_stops_reading_stops_postgres(front, sql):
    waits = "SELECT wait_event FROM pg_stat_activity WHERE query LIKE 'SELECT repeat%' AND state = 'active'"
    async with stream(sql, "SELECT repeat('x', 100000), generate_series(1, 10000)"):
        await until(lambda: front.psql(waits) == "ClientWrite", "backpressure")
    await until(lambda: front.psql(waits.replace("wait_event", "count(*)")) == "0", "the query to end")


async def test_only_files_of_the_console_are_forwarded(front, web):
    before = len(front.plane.api_requests)
    for host, path in (("console", "/lib/api.js"), ("console", "/..%2Fstatus"), ("console", "/metrics"), ("api", "/app.js")):
        async with web.get(f"https://{host}.{ZONE}:{front.https_port}{path}") as answer:
            await answer.read()
    assert [path for _, path, _, _ in front.plane.api_requests[before:]] == ["/console/lib/api.js"]


async def test_the_cookie_of_one_client_is_not_sent_for_another(front):
    front.plane.api_answer = (200, {"Set-Cookie": "session=secret; Path=/"}, b"{}")
    passing, application = ApiPassing([f"http://localhost:{front.plane.port}"]), Application()
    application.router.add_get("/api/v2/session", passing.pass_on)
    async with TestClient(TestServer(application), cookie_jar=DummyCookieJar()) as client:
        for _ in range(2):
            assert (await client.get("/api/v2/session")).cookies["session"].value == "secret"
    await passing.close()
    assert "Cookie" not in front.plane.api_requests[-1][2]
