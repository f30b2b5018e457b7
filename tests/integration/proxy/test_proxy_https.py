"""SQL over HTTPS and WebSocket, and requests for the control plane, through the proxy."""

import asyncio
import base64
import signal
import struct
import time

import aiohttp
import psycopg
import pytest

from neon_services.ground.tls import client_context
from neon_services.protocols import pgwire
from neon_services.proxy.https.preauth_limit import LARGE_AT_ONCE
from tests.harness.waiting import until
from tests.support.cluster import free_port
from tests.support.https_support import Sql, connection_string
from tests.support.https_support import front as front
from tests.support.https_support import sql as sql
from tests.support.https_support import web as web
from tests.support.proxy_support import (
    DATABASE,
    ENDPOINT,
    PASSWORD,
    SOCKETS_AT_REST,
    USER,
    ZONE,
    FakeEndpoint,
    Front,
    another_proxy,
)

pytestmark = [pytest.mark.cluster, pytest.mark.postgres]


# -- SQL over HTTP


async def test_a_query(sql: Sql) -> None:
    body = {"query": "select $1::int as n, $2 as t, null as z", "params": [42, "é"]}
    answer = await sql(body, Neon_Raw_Text_Output="true", Neon_Array_Mode="true")
    assert answer["fields"][0] == {
        "name": "n",
        "dataTypeID": 23,
        "tableID": 0,
        "columnID": 0,
        "dataTypeSize": 4,
        "dataTypeModifier": -1,
        "format": "text",
    }
    assert (answer["rows"], answer["command"], answer["rowCount"], answer["rowAsArray"]) == (
        [["42", "é", None]],
        "SELECT",
        1,
        True,
    )
    assert (await sql(body))["rows"] == [{"n": 42, "t": "é", "z": None}]
    assert (await sql(body | {"arrayMode": True}))["rows"] == [[42, "é", None]]
    assert (await sql({"query": ""}))["command"] == ""


async def test_a_batch_is_all_or_nothing(sql: Sql) -> None:
    await sql({"query": "create table if not exists batch(id int primary key)"})
    insert = {"query": "insert into batch values ($1)", "params": [1]}
    isolation = {"query": "select current_setting('transaction_isolation') as i, current_setting('transaction_read_only') as r"}
    answer = await sql({"queries": [insert, isolation]}, Neon_Batch_Isolation_Level="Serializable")
    assert [result["command"] for result in answer["results"]] == ["INSERT", "SELECT"]
    assert answer["results"][1]["rows"] == [{"i": "serializable", "r": "off"}]
    refused = await sql({"queries": [{"query": "delete from batch"}, insert, insert]}, status=400)
    assert (refused["code"], refused["constraint"], refused["table"]) == ("23505", "batch_pkey", "batch")
    assert (await sql({"query": "select count(*)::int as n from batch"}))["rows"] == [{"n": 1}]
    assert (await sql({"queries": [insert]}, status=400, Neon_Batch_Read_Only="true"))["code"] == "25006"
    await sql({"queries": []}, status=400, Neon_Batch_Isolation_Level="Chaos")
    assert await sql({"queries": []}) == {"results": []}


async def test_errors_have_all_that_postgres_says(sql: Sql) -> None:
    wrong = await sql({"query": "select * frm t"}, status=400)
    assert (wrong["code"], wrong["position"], wrong["severity"]) == ("42601", "10", "ERROR")
    assert wrong["hint"] is None and "syntax error" in wrong["message"]
    assert (await sql({"query": "select 1; select 2"}, status=400))["code"] == "42601"
    password = await sql({"query": "select 1"}, status=400, connection=connection_string(password="wrong"))
    assert password["code"] == "28P01"
    nowhere = await sql({"query": "select 1"}, status=400, connection=connection_string("ep-nowhere"))
    assert "endpoint cannot be found" in nowhere["message"]
    copied = await sql({"query": "copy (values (1, 'é'), (2, null)) to stdout (format csv)"})
    assert (copied["command"], copied["rows"]) == ("COPY", [{"line": "1,é\n"}, {"line": "2,\n"}])
    latin = await sql({"query": "select set_config('client_encoding', 'LATIN1', false), 'é'"}, status=400)
    assert "not UTF-8" in latin["message"]
    assert (await sql({"query": "select $1::jsonb::text as t", "params": [{"a": 1.5}]}))["rows"] == [{"t": '{"a": 1.5}'}]
    assert "cannot hold" in (await sql({"query": "select $1::json", "params": [{"a": "\ud800"}]}, status=400))["message"]
    assert (await sql({"query": "create temp table c(a int)"}))["command"] == "CREATE"
    assert (await sql({"query": "copy batch from stdin"}, status=400))["code"] == "57014"
    for body in (
        b"{",
        b"[]",
        b'{"query": 1}',
        b'{"query": "select $1", "params": 1}',
        b'{"query": "\\u0000"}',
        b'{"query": "\\ud800"}',
        b'{"query": "select $1", "params": [' + 1100 * b"[" + 1100 * b"]" + b"]}",  # deeper than any Python recurses
    ):
        assert "invalid body" in (await sql(body, status=400))["message"]
    for connection in (
        "x",
        "postgresql://a@b/c",
        "mysql://a:b@c/d",
        "postgresql://a:b@[/d",
        f"postgresql://a:b@{ENDPOINT}.evil/d",
    ):
        await sql({"query": "select 1"}, status=400, connection=connection)
    assert "tokens" in (await sql({"query": "select 1"}, status=400, Authorization="Bearer x"))["message"]


async def test_a_compute_that_is_not_there(front: Front, sql: Sql) -> None:
    front.plane.endpoints["ep-dead"] = FakeEndpoint(free_port())
    answer = await sql({"query": "select 1"}, status=500, connection=connection_string("ep-dead"))
    assert "Couldn't connect to compute node" in answer["message"]


async def test_sessions_are_used_again_and_nothing_is_left_in_them(front: Front, sql: Sql) -> None:
    pid = {"query": "select pg_backend_pid() as pid"}
    first = (await sql(pid))["rows"]
    for leave in ("create temp table leftover(a int)", "set work_mem = '3MB'", "select pg_advisory_lock(1)"):
        await sql({"query": leave})
    assert (await sql(pid))["rows"] == first
    assert (await sql({"query": "select to_regclass('leftover') is null as gone, current_setting('work_mem') as m"}))[
        "rows"
    ] == [{"gone": True, "m": "4MB"}]
    assert front.server.query("select count(*) from pg_locks where locktype = 'advisory'") == [(0,)]
    await sql({"query": "begin"})
    assert (await sql(pid))["rows"] != first, "a session inside a transaction is not given to anybody"


async def test_a_session_that_the_compute_has_ended_is_not_used(front: Front, sql: Sql) -> None:
    await sql({"query": "select 1"})
    front.server.query(f"select pg_terminate_backend(pid) from pg_stat_activity where usename = '{USER}'")
    await until(lambda: front.metric("proxy_http_pool_opened_connections") == 0, "the pool to notice")
    assert (await sql({"query": "select 1 as a"}))["rows"] == [{"a": 1}]


async def test_many_at_once(front: Front, sql: Sql) -> None:
    answers = await asyncio.gather(*(sql({"query": "select pg_sleep(0.05), $1::int as n", "params": [n]}) for n in range(60)))
    assert [answer["rows"][0]["n"] for answer in answers] == list(range(60))
    await until(lambda: front.metric("proxy_http_pool_opened_connections") <= 20, "only some sessions to be kept")


async def test_large_requests_and_answers(front: Front, sql: Sql) -> None:
    text, at_rest = "x" * 64_000_000, front.metric("process_resident_memory_bytes")
    assert (await sql({"query": "select $1::text as t", "params": [text]}))["rows"] == [{"t": text}]
    await until(lambda: front.metric("process_resident_memory_bytes") < at_rest + len(text), "the memory to be freed")
    many = {"query": "select n, repeat('é', 500) as t from generate_series(1, 30000) n"}
    for result in (await sql({"queries": [many, many]}))["results"]:
        assert result["rowCount"] == 30000 and result["rows"] == [{"n": n + 1, "t": "é" * 500} for n in range(30000)]
    assert "too large" in (await sql({"query": "select 1", "params": [text, text[:4_000_000]]}, status=413))["message"]
    assert "outside of strings" in (await sql({"query": "select $1", "params": [[[]] * 3_000_000]}, status=400))["message"]
    assert (await sql({"query": "select to_json(repeat('x', 11000000)) j"}))["rows"] == [{"j": "x" * 11_000_000}]
    assert (await sql({"query": "select array[repeat('x', 11000000)] a"}))["rows"] == [{"a": ["x" * 11_000_000]}]
    for query in (
        "select repeat('x', 68000000)",
        "select repeat('x', 1000) from generate_series(1, 70000)",
        "select from generate_series(1, 10000000)",
        "select repeat(chr(1), 1000) from generate_series(1, 50000)",
    ):
        assert "too large" in (await sql({"query": query}, status=507))["message"]


async def test_a_refused_result_hides_no_commit(sql: Sql) -> None:
    await sql({"query": "create table refused (n int unique deferrable initially deferred)"})
    insert = {"query": "insert into refused values (1)"}
    for query, status in (
        ("select repeat('x', 1000) from generate_series(1, 66500)", 507),
        ("select repeat(chr(1), 1000) from generate_series(1, 50000)", 507),
        ("select set_config('client_encoding', 'LATIN1', true), chr(233)", 400),
    ):
        assert "was rolled back" in (await sql({"queries": [insert, {"query": query}]}, status=status))["message"]
        assert "may have taken effect" in (await sql({"query": query}, status=status))["message"]
    assert (await sql({"queries": [insert, insert]}, status=400))["code"] == "23505"
    assert (await sql({"query": "table refused"}))["rows"] == []


async def test_large_answers_wait_for_their_turn_and_small_ones_do_not(front: Front, sql: Sql) -> None:
    def sessions(event: str) -> int:
        return front.server.query(f"select count(*) from pg_stat_activity where wait_event = '{event}'")[0][0]

    large = "select repeat('x', 1000) from generate_series(1, 40000) union all select pg_advisory_xact_lock_shared(7)::text"
    with psycopg.connect(front.connstr(), autocommit=True) as holder:
        holder.execute("select pg_advisory_lock(7)")
        answers = asyncio.gather(*(sql({"query": large}) for _ in range(4)))
        await until(lambda: (sessions("advisory"), sessions("ClientWrite")) == (2, 2), "two answers to wait", 60)
        assert (await sql({"query": "select 1 as n"}))["rows"] == [{"n": 1}]
        assert sessions("advisory") == 2
    assert [answer["rowCount"] for answer in await answers] == [40001] * 4


async def test_a_client_that_leaves_cancels_its_query(front: Front, sql: Sql) -> None:
    running = f"select count(*) from pg_stat_activity where usename = '{USER}' and query like '%pg_sleep%' and state = 'active'"
    client = asyncio.create_task(sql({"query": "select pg_sleep(60)"}))
    await until(lambda: front.server.query(running) == [(1,)], "the query to run")
    client.cancel()
    await until(lambda: front.server.query(running) == [(0,)], "the query to be cancelled")


async def test_web_pages_may_ask(front: Front, web: aiohttp.ClientSession) -> None:
    async with web.options(f"https://{ENDPOINT}.{ZONE}:{front.https_port}/sql") as answer:
        assert answer.status == 204
        assert "Neon-Connection-String" in answer.headers["Access-Control-Allow-Headers"]


# -- WebSocket


#: The end of the answer to what ``early`` asks.
ANSWERED = pgwire.command_complete("SELECT 1") + pgwire.READY_FOR_QUERY


def early(password: str, **parameters: str) -> bytes:
    """What the driver sends before any answer."""
    startup = pgwire.startup_message({"user": USER, "database": DATABASE} | parameters)
    return startup + pgwire.password_message(password) + pgwire.query("select 41 + 1")


async def messages(client: aiohttp.ClientWebSocketResponse, last: bytes = b"") -> list[tuple[int, bytes]]:
    """The server's messages, to the end or to this one."""
    received = bytearray()
    async for frame in client:
        assert frame.type is aiohttp.WSMsgType.BINARY
        received += frame.data
        if last and received.endswith(last):
            break
    return [(tag, bytes(body)) for tag, body, _ in pgwire.split_messages(memoryview(bytes(received)))]


async def test_a_session_in_frames(front: Front, web: aiohttp.ClientSession) -> None:
    url = f"https://{ENDPOINT}.{ZONE}:{front.https_port}/v2"
    for size in (1, 7, 10_000):
        async with web.ws_connect(url) as client:
            said = early(PASSWORD, application_name="frames")
            for at in range(0, len(said), size):
                await client.send_bytes(said[at : at + size])
            answer = await messages(client, ANSWERED)
            assert [bytes([tag]) for tag, _ in answer[:2]] == [b"R", b"R"] and answer[0][1] == struct.pack("!i", 3)
            assert (ord("S"), b"application_name\0frames\0") in answer
            assert [pgwire.parse_data_row(body) for tag, body in answer if tag == ord("D")] == [["42"]]
    await until(lambda: front.metric("proxy_open_client_connections") == 0, "the proxy to let go")


async def test_the_drivers_address_parameter_names_the_endpoint_when_the_host_does_not(
    front: Front, web: aiohttp.ClientSession
) -> None:
    for host, address in ((f"proxy.elsewhere.{ZONE}", f"{ENDPOINT}.{ZONE}"), (f"{ENDPOINT}.{ZONE}", f"ep-nowhere.{ZONE}")):
        async with web.ws_connect(f"https://{host}:{front.https_port}/v2?address={address}:5432", ssl=False) as client:
            await client.send_bytes(early(PASSWORD))
            assert [pgwire.parse_data_row(body) for tag, body in await messages(client, ANSWERED) if tag == ord("D")] == [
                ["42"]
            ]


async def test_what_goes_wrong_in_frames(front: Front, web: aiohttp.ClientSession) -> None:
    for endpoint, password, sqlstate, words in (
        (ENDPOINT, "wrong", "28P01", "password authentication failed"),
        ("ep-nowhere", PASSWORD, "57P03", "endpoint cannot be found"),
    ):
        async with web.ws_connect(f"https://{endpoint}.{ZONE}:{front.https_port}/v2") as client:
            await client.send_bytes(early(password))
            tag, body = (await messages(client))[-1]
            error = pgwire.parse_error_response(body)
            assert (tag, error.sqlstate) == (ord("E"), sqlstate) and words in str(error)
    async with web.ws_connect(f"https://{ENDPOINT}.{ZONE}:{front.https_port}/v2") as client:
        await client.send_str("hello")
        assert await messages(client) == []
    await until(lambda: front.metric("proxy_open_client_connections") == 0, "the proxy to let go")


async def test_clients_without_a_login_take_little_memory(front: Front, web: aiohttp.ClientSession) -> None:
    """Many begin a frame of 16 MB; others log in meanwhile, and send a first query that is large, at once."""
    count, size = 20, 16_000_000
    frame = b"\x82\xff" + struct.pack("!Q", size) + bytes(4)
    hello = (
        f"GET /v2 HTTP/1.1\r\nHost: {ENDPOINT}.{ZONE}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        f"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {base64.b64encode(bytes(16)).decode()}\r\n\r\n"
    )
    before, writers = front.metric("process_resident_memory_bytes"), list[asyncio.StreamWriter]()

    async def send(writer: asyncio.StreamWriter) -> None:
        writer.write(frame)
        for _ in range(size // 64_000 - 1):  # all but the end
            writer.write(bytes(64_000))
            await writer.drain()

    try:
        for _ in range(count):
            context = client_context(front.authority.ca_file)
            reader, writer = await asyncio.open_connection(
                "127.0.0.1", front.https_port, ssl=context, server_hostname=f"{ENDPOINT}.{ZONE}"
            )
            writers.append(writer)
            writer.write(hello.encode())
            assert b"101" in await reader.readuntil(b"\r\n\r\n")
        sent = [asyncio.create_task(send(writer)) for writer in writers]
        await until(lambda: sum(task.done() for task in sent) >= LARGE_AT_ONCE, "some to be read")
        async with web.ws_connect(f"https://{ENDPOINT}.{ZONE}:{front.https_port}/v2") as client:
            await client.send_bytes(early(PASSWORD))
            assert (ord("D"), b"\0\1\0\0\0\x0242") in await messages(client, ANSWERED)
        assert sum(task.done() for task in sent) == LARGE_AT_ONCE
        assert front.metric("process_resident_memory_bytes") - before < (LARGE_AT_ONCE * 3 + count / 10) * size / 2
    finally:
        for writer in writers:
            writer.transport.abort()
    await until(lambda: front.metric("proxy_open_client_connections") == 0, "the proxy to let go")
    async with web.ws_connect(f"https://{ENDPOINT}.{ZONE}:{front.https_port}/v2") as client:
        await client.send_bytes(early(PASSWORD) + pgwire.query(f"select length('{'x' * 5_000_000}')"))
        answer = await messages(client, pgwire.command_complete("SELECT 1") + pgwire.READY_FOR_QUERY)
        assert (ord("D"), b"\0\1\0\0\0\x0242") in answer


# -- the end


async def test_a_proxy_that_stops_lets_go_of_everything(front: Front, web: aiohttp.ClientSession) -> None:
    """Sessions of every kind end, at both sides, and its clients go to another proxy."""
    active = f"select count(*) from pg_stat_activity where usename = '{USER}' and query like '%pg_sleep%' and state = 'active'"
    with another_proxy(front, [front.plane.port]) as other:
        url = f"https://{ENDPOINT}.{ZONE}:{other.https_port}/v2"
        asking = asyncio.create_task(Sql(other, web)({"query": "select pg_sleep(60)"}))
        async with web.ws_connect(url) as client, await psycopg.AsyncConnection.connect(other.connstr()) as session:
            await client.send_bytes(early(PASSWORD))
            await messages(client, ANSWERED)
            await until(lambda: front.server.query(active) == [(1,)], "the query to run")
            began = time.monotonic()
            assert await asyncio.to_thread(other.proxy.stop) == 0
            assert time.monotonic() - began < 10
            with pytest.raises(psycopg.OperationalError):
                await session.execute("select 1")
            assert await messages(client) == []
        with pytest.raises(aiohttp.ClientError):
            await asking
        log = other.proxy.log.read_text()
        assert "Traceback" not in log and "exception" not in log.lower(), log
    await until(lambda: front.server.query(active) == [(0,)], "the query to be cancelled")
    assert await asyncio.to_thread(front.psql, "select 1") == "1"


@pytest.mark.parametrize(
    ("name", "refusal", "sqlstate"),
    [
        ("ep-busy", {"msg": "in other words", "code": "TOO_MANY_PAST_READS"}, "53400"),
        ("ep-broken", {"msg": "Postgres cannot start", "code": "POSTGRES_CANNOT_START"}, None),
    ],
)
async def test_the_sqlstate_tells_the_console_when_to_retry(
    front: Front, web: aiohttp.ClientSession, name: str, refusal: dict[str, str], sqlstate: str | None
) -> None:
    front.plane.endpoints[name] = FakeEndpoint(0, 422, refusal=refusal)
    answer = await Sql(front, web)({"query": "select 1"}, 400, connection_string(name))
    assert answer["code"] == sqlstate and refusal["msg"] in answer["message"]


# -- the control plane's API


async def test_api_requests_go_to_the_control_plane_as_they_are(front: Front, web: aiohttp.ClientSession) -> None:
    front.plane.api_answer = (
        423,
        {"Content-Type": "application/json; charset=utf-8", "Retry-After": "3", "X-Request-ID": "r"},
        b'{"a": 1}',
    )
    url = f"https://console.{ZONE}:{front.https_port}/api/v2/projects/a%2Fb?limit=1&cursor=%20"
    async with web.post(
        url, data=b'{"x": 1}', headers={"Authorization": "Bearer key", "Content-Type": "application/json"}
    ) as answer:
        assert (answer.status, await answer.read()) == (423, b'{"a": 1}')
        assert (answer.headers["Retry-After"], answer.headers["X-Request-ID"]) == ("3", "r")
        assert answer.headers["Content-Type"] == "application/json; charset=utf-8"
    method, path, headers, body = front.plane.api_requests[-1]
    assert (method, path, body) == ("POST", "/api/v2/projects/a%2Fb?limit=1&cursor=%20", b'{"x": 1}')
    assert headers["Authorization"] == "Bearer key" and headers["Host"] == f"console.{ZONE}:{front.https_port}"
    front.plane.stop()
    try:
        async with web.get(url) as answer:
            assert answer.status == 503 and "no control plane answers" in (await answer.json())["message"]
    finally:
        front.plane.start()
    async with web.get(f"https://console.{ZONE}:{front.https_port}/else") as answer:
        assert answer.status == 404 and "/api/v2" in (await answer.json())["message"]


async def test_nothing_but_the_api_of_the_control_plane_can_be_reached(front: Front) -> None:
    async def ask(target: str) -> bytes:
        tls = client_context(front.authority.ca_file)
        reader, writer = await asyncio.open_connection("127.0.0.1", front.https_port, ssl=tls, server_hostname=f"api.{ZONE}")
        writer.write(f"GET {target} HTTP/1.1\r\nHost: api.{ZONE}\r\nConnection: close\r\n\r\n".encode())
        answer = await reader.read()
        writer.close()
        return answer

    front.plane.api_answer = (200, {}, b"{}")
    asked = len(front.plane.asked), len(front.plane.api_requests)
    query = f"?endpointish={ENDPOINT}&role=x"  # the answer has the verifier of the role's password
    for up in ("../..", "%2e%2e/%2E%2E", "..%2f..", "./../x/../.."):
        answer = await ask(f"/api/v2/{up}/proxy/api/v1/get_endpoint_access_control{query}")
        assert answer.startswith(b"HTTP/1.1 400 "), answer
    assert (len(front.plane.asked), len(front.plane.api_requests)) == asked
    assert (await ask(f"http://api.{ZONE}/api/v2/regions")).startswith(b"HTTP/1.1 200 ")
    assert front.plane.api_requests[-1][1] == "/api/v2/regions"


async def test_slow_clients_take_no_more_than_their_places(front: Front) -> None:
    with another_proxy(front, [front.plane.port], "--client-max-connections", "3") as other:
        tls, address = client_context(front.authority.ca_file), ("127.0.0.1", other.https_port)
        held = [await asyncio.open_connection(*address) for _ in range(2)]  # without a handshake
        held.append(await asyncio.open_connection(*address, ssl=tls, server_hostname=f"api.{ZONE}"))
        held[2][1].write(b"GET / HTTP/1.1\r\n")  # the rest never comes
        with pytest.raises(OSError):
            await asyncio.open_connection(*address, ssl=tls, server_hostname=f"api.{ZONE}")
        assert "error response" in await asyncio.to_thread(other.psql, "select 1")
        for _, writer in held:
            writer.close()
        await until(lambda: other.psql("select 1") == "1", "places to be free again")
        # psql exits without waiting for the proxy to close its side
        await until(lambda: len(other.sockets()) <= SOCKETS_AT_REST, "the proxy to close the sockets of all clients")


async def test_strangers_have_little_of_the_memory(front: Front, sql: Sql) -> None:
    """They are answered before all is received; each could have 10 MB kept, on a thousand connections at once."""
    tls = client_context(front.authority.ca_file)
    login = f"Neon-Connection-String: {connection_string(password='wrong')}"
    for path, header, status in (("sql", login, b"400"), ("api/v2/projects", "Accept: */*", b"413")):
        reader, writer = await asyncio.open_connection("127.0.0.1", front.https_port, ssl=tls, server_hostname=f"api.{ZONE}")
        writer.write(f"POST /{path} HTTP/1.1\r\nHost: api.{ZONE}\r\n{header}\r\nContent-Length: 10000000\r\n\r\n".encode())
        writer.write(b" " * 300_000)
        async with asyncio.timeout(20):
            assert (await reader.readline()).split()[1] == status
        writer.close()
    answer = await sql({"query": "select length($1)", "params": ["x" * 5_000_000]})
    assert answer["rows"] == [{"length": 5_000_000}]


async def test_a_proxy_that_stops_lets_requests_and_transactions_end_first(front, web):
    async def ask(client, statement):
        await client.send_bytes(pgwire.query(statement))
        return (await client.receive_bytes())[-6:]

    with another_proxy(front, [front.plane.port], "--drain-timeout", "120s") as stopping:
        url = f"https://{ENDPOINT}.{ZONE}:{stopping.https_port}"
        async with web.ws_connect(f"{url}/v2") as idle, web.ws_connect(f"{url}/v2") as working:
            for client in (idle, working):
                await client.send_bytes(early(PASSWORD))
                await messages(client, ANSWERED)
            assert await ask(working, "begin") == pgwire.message(b"Z", b"T")
            slow = asyncio.create_task(Sql(stopping, web)({"query": "select 7 from pg_sleep(4)", "params": []}))
            await until(
                lambda: front.server.query("select 1 from pg_stat_activity where wait_event = 'PgSleep'"), "the request"
            )
            stopping.proxy.signal(signal.SIGTERM)
            assert pgwire.parse_error_response((await messages(idle))[-1][1]).sqlstate == "57P01"
            async with web.get(f"{url}/ready") as answer:
                assert (answer.status, answer.headers["Connection"]) == (404, "close")
            assert (await slow)["rowCount"] == 1
            await working.send_bytes(pgwire.query("commit"))
            assert [chr(tag) for tag, _ in await messages(working)] == ["C", "Z", "E"]
        await until(lambda: not stopping.proxy.running, "the proxy to end")
        assert "cut off" not in stopping.proxy.tail()
