"""``POST /sql``: statements without a Postgres connection, as Neon's serverless driver sends them.

What Postgres says against a statement, or a login, is status 400 with all fields of its error: the driver makes its exception
of them.
"""

import asyncio
import contextlib
import json
import logging
import urllib.parse
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from aiohttp import web

from neon_services.ground.errors import NeonError
from neon_services.protocols.pgwire import ServerError
from neon_services.proxy import refusals
from neon_services.proxy.https.large_bodies import SMALL_BYTES, LargeBodies, NoTurn, Turn, structure_bytes
from neon_services.proxy.https.sql_answers import Part, encode_answer
from neon_services.proxy.https.sql_pool import MAX_IDLE_PER_ENDPOINT, Login, SqlPool
from neon_services.proxy.https.sql_session import AnswerTooLarge, NotBegun, Result, SqlSession, StatementFailed
from neon_services.proxy.https.sql_values import parse_body, to_text
from neon_services.proxy.metrics import FAILURES
from neon_services.proxy.naming import Options, Target, endpoint_of_host, read_options
from neon_services.proxy.refusals import SQLSTATE_OF_CODE, Refusal

log = logging.getLogger(__name__)

MAX_REQUEST_BYTES = 64 * 1024 * 1024
#: Larger requests are only received from clients that may log in.
_UNPROVEN_BYTES = 64 * 1024
BODY_TIMEOUT_S, SEND_TIMEOUT_S = 60.0, 300.0
#: Larger answers are put into JSON on another thread, so that others need not wait for it.
_INLINE_BYTES = 64 * 1024
STREAM_TYPE = "application/x-postgres-messages"

_CONNECTION, _RAW, _ARRAYS = "Neon-Connection-String", "Neon-Raw-Text-Output", "Neon-Array-Mode"
_ISOLATION, _READ_ONLY, _DEFERRABLE = "Neon-Batch-Isolation-Level", "Neon-Batch-Read-Only", "Neon-Batch-Deferrable"
_BATCH_HEADERS = (_ISOLATION, _READ_ONLY, _DEFERRABLE)
_LEVELS = {
    "ReadUncommitted": "READ UNCOMMITTED",
    "ReadCommitted": "READ COMMITTED",
    "RepeatableRead": "REPEATABLE READ",
    "Serializable": "SERIALIZABLE",
}
_ERROR_FIELDS = {
    "message": "M",
    "code": "C",
    "severity": "S",
    "detail": "D",
    "hint": "H",
    "position": "P",
    "internalPosition": "p",
    "internalQuery": "q",
    "where": "W",
    "schema": "s",
    "table": "t",
    "column": "c",
    "dataType": "d",
    "constraint": "n",
    "file": "F",
    "line": "L",
    "routine": "R",
}
_FROM_ANYWHERE = {"Access-Control-Allow-Origin": "*"}
_PREFLIGHT = _FROM_ANYWHERE | {
    "Access-Control-Allow-Methods": "POST, OPTIONS",
    "Access-Control-Allow-Headers": ", ".join(
        (_CONNECTION, _RAW, _ARRAYS, "Neon-Pool-Opt-In", *_BATCH_HEADERS, "Authorization", "Content-Type")
    ),
    "Access-Control-Max-Age": "86400",
}
_NO_SUCH_TEXT = "invalid body: Postgres cannot hold such a text"

Statement = tuple[str, list[str | None]]


class BadRequest(NeonError):
    """The request makes no sense. The text is for the client."""


def read_url(connection_string: str | None) -> tuple[urllib.parse.SplitResult, Options]:
    """Parse and validate the request's connection string. Raises BadRequest."""
    if not connection_string:
        raise BadRequest(f"missing header {_CONNECTION}")
    try:
        url = urllib.parse.urlsplit(connection_string)
        query = dict(urllib.parse.parse_qsl(url.query))
    except ValueError:
        raise BadRequest("invalid connection string") from None
    if url.scheme not in ("postgresql", "postgres") or not url.username:
        raise BadRequest("invalid connection string: expected postgresql://ROLE:PASSWORD@ENDPOINT.ZONE/DATABASE")
    if not url.password:
        raise BadRequest("missing password in the connection string")
    return url, read_options(query.get("options", "").encode("utf-8", "replace"))


def login_at(target: Target | None, url: urllib.parse.SplitResult, options: Options) -> Login:
    """Return the login that the connection string asks for. Raises BadRequest or Refusal."""
    if target is None:
        raise refusals.no_endpoint()
    user = urllib.parse.unquote(url.username or "")
    database = urllib.parse.unquote(url.path[1:]) or user
    password = urllib.parse.unquote(url.password or "")
    if "\0" in user + database + password:
        raise BadRequest("invalid connection string: it has a NUL in it")
    return Login(target, user, database, password, options.for_postgres.decode("utf-8", "replace"))


def read_statement(value: Any) -> Statement:
    """Parse a statement of the form ``{"query": ..., "params": [...]}``. Raises BadRequest."""
    if not isinstance(value, dict) or not isinstance(value.get("query"), str):
        raise BadRequest("invalid body: expected an object with the text 'query'")
    parameters = value.get("params") or []
    if not isinstance(parameters, list) or len(parameters) > 65535:
        raise BadRequest("invalid body: 'params' must be a list of at most 65535 values")
    try:
        statement = value["query"], [to_text(parameter) for parameter in parameters]
    except RecursionError:
        raise BadRequest("invalid body: a value in 'params' is nested too deeply") from None
    except UnicodeEncodeError:
        raise BadRequest(_NO_SUCH_TEXT) from None
    for text in (statement[0], *statement[1]):
        if text is not None and ("\0" in text or not _is_utf8(text)):
            raise BadRequest(_NO_SUCH_TEXT)
    return statement


def _is_utf8(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:  # half a surrogate pair, which JSON can write
        return False
    return True


def begin(headers: Mapping[str, str]) -> str:
    """Return the command that begins a batch. Raises BadRequest."""
    command = "BEGIN"
    if _ISOLATION in headers:
        level = _LEVELS.get(headers[_ISOLATION])
        if level is None:
            raise BadRequest(f"invalid isolation level: {_ISOLATION} must be one of {', '.join(_LEVELS)}")
        command += f" ISOLATION LEVEL {level}"
    command += " READ ONLY" if headers.get(_READ_ONLY) == "true" else ""
    return command + (" DEFERRABLE" if headers.get(_DEFERRABLE) == "true" else "")


class SqlOverHttp:
    """The request handlers of ``/sql``."""

    def __init__(self, zone: str, pool: SqlPool) -> None:
        self._zone = zone
        self._pool = pool
        self._large_bodies = LargeBodies()

    async def preflight(self, _: web.Request) -> web.Response:
        """Answer ``OPTIONS /sql``, allowing requests from any web page."""
        return web.Response(status=204, headers=_PREFLIGHT)

    async def sql(self, request: web.Request) -> web.StreamResponse:
        """Answer ``POST /sql``."""
        try:
            return await self._answer(request)
        except (BadRequest, Refusal) as error:
            kind = error.kind if isinstance(error, Refusal) else "client"
            status, fields = 500 if kind == "compute" else 400, {"M": str(error)}
            if error.code in SQLSTATE_OF_CODE:
                fields["C"] = SQLSTATE_OF_CODE[error.code]
        except StatementFailed as error:
            return _failure(400, error.fields)  # a client's own affair
        except ServerError as error:
            kind, status, fields = "user", 400, {"M": str(error), "C": error.sqlstate, "S": error.severity}
        except web.HTTPRequestEntityTooLarge:
            kind, status, fields = "client", 413, {"M": f"request is too large (max is {MAX_REQUEST_BYTES} bytes)"}
        except NoTurn as error:
            kind, status, fields = "limit", 503, {"M": str(error)}
        except AnswerTooLarge as error:
            kind, status, fields = "client", 507, {"M": str(error)}
        except (NeonError, OSError) as error:
            log.warning("SQL over HTTP for %s: %s", request.remote, str(error) or type(error).__name__)
            kind, status, fields = (
                "compute",
                500,
                {"M": "the session failed; a statement that had been sent may have taken effect"},
            )
        FAILURES.labels(kind).inc()
        return _failure(status, fields)

    async def _answer(self, request: web.Request) -> web.StreamResponse:
        headers = request.headers
        if "Authorization" in headers:
            raise BadRequest("JSON web tokens are not accepted here: put role and password into the connection string")
        url, options = read_url(headers.get(_CONNECTION))
        login = login_at(await self._pool.computes.find(endpoint_of_host(url.hostname, self._zone), options), url, options)
        if headers.get("Neon-Pool-Opt-In") == "false":
            login = replace(login, keep=False)
        if request.content_length is None or request.content_length > _UNPROVEN_BYTES:
            async with self._pool.session(login, request.remote or ""):
                pass  # it waits for the statements
        with Turn(self._large_bodies, login.target.endpoint) as turn:
            return await self._serve(request, login, turn)

    async def _serve(self, request: web.Request, login: Login, turn: Turn) -> web.StreamResponse:
        headers, body = request.headers, await _read_body(request, turn)
        batch = body.get("queries") if isinstance(body, dict) else None
        queries = batch if isinstance(batch, list) else [body]
        statements = [read_statement(query) for query in queries]
        opening = begin(headers) if isinstance(batch, list) else None
        if headers.get("Accept") == STREAM_TYPE:
            if opening is not None or statements[0][1]:
                raise BadRequest(f"{STREAM_TYPE} takes one 'query' without 'params'; separate its statements by semicolons")
            async with self._pool.session(login, request.remote or "") as session:
                return await _stream(request, session, statements[0][0])
        modes = [_array_mode(query, headers) for query in queries]

        async def encode(results: list[Result]) -> list[Part]:
            work = partial(encode_answer, results, modes, raw=headers.get(_RAW) == "true", is_batch=opening is not None)
            large = sum(len(batch) for result in results for batch in result.batches) > _INLINE_BYTES
            try:
                return await asyncio.to_thread(work) if large else work()
            except UnicodeDecodeError:
                raise BadRequest("the answer is not UTF-8: do not change client_encoding, and copy only text") from None
            except ValueError as error:
                raise BadRequest(f"the answer cannot be put into JSON (ask for {_RAW}): {error}") from None

        async def run(session: SqlSession) -> list[Part]:
            try:
                if opening is None:
                    return await encode(await session.execute(statements, turn))
                return await _transaction(session, opening, statements, turn, encode)
            except (AnswerTooLarge, BadRequest) as error:
                effect = "the statement may have taken effect" if opening is None else "the transaction was rolled back"
                raise type(error)(f"{error}; {effect}") from None

        parts = await self._in_session(login, request.remote or "", run)
        echoed = {} if opening is None else {name: headers[name] for name in _BATCH_HEADERS if name in headers}
        sent = _FROM_ANYWHERE | echoed | {"Content-Type": "application/json; charset=utf-8"}
        return await _send(request, parts, sent) if turn.is_taken else web.Response(body=b"".join(parts), headers=sent)

    async def _in_session(self, login: Login, address: str, run: Callable[[SqlSession], Awaitable[list[Part]]]) -> list[Part]:
        """Call ``run`` in a pooled session, and retry if that was dead.

        The compute ends the pool's sessions when a statement needs their database, so any of them can be gone.
        """
        for _ in range(MAX_IDLE_PER_ENDPOINT + 1):
            with contextlib.suppress(NotBegun):
                async with self._pool.session(login, address) as session:
                    return await run(session)
        raise ConnectionResetError("the compute ends each session before its first statement")


async def _read_body(request: web.Request, turn: Turn) -> Any:
    """Read and parse the request's body, taking a turn if it is large.

    Raises BadRequest, NoTurn or HTTPRequestEntityTooLarge.
    """
    content = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S) as timeout:
            async for chunk in request.content.iter_any():
                content += chunk
                if max(len(content), request.content_length or 0) > MAX_REQUEST_BYTES:
                    raise web.HTTPRequestEntityTooLarge(MAX_REQUEST_BYTES, len(content))
                if len(content) > SMALL_BYTES and not turn.is_taken:
                    timeout.reschedule(None)
                    await turn.take()
                    timeout.reschedule(asyncio.get_running_loop().time() + BODY_TIMEOUT_S)
        if not turn.is_taken:
            return parse_body(content)
        if await asyncio.to_thread(structure_bytes, content, SMALL_BYTES) > SMALL_BYTES:
            raise BadRequest(f"invalid body: more than {SMALL_BYTES} bytes are outside of strings; send large values as text")
        return parse_body(content.decode())  # as it was counted: json.loads() would take UTF-16, too
    except TimeoutError:
        raise BadRequest(f"the body did not arrive within {BODY_TIMEOUT_S:.0f} s") from None
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"invalid body: {error}") from None


async def _send(request: web.Request, parts: list[Part], headers: dict[str, str]) -> web.StreamResponse:
    """Send a large answer within a time limit, because a slow client must not keep the request's turn."""
    response = web.StreamResponse(headers=headers)
    response.content_length = sum(map(len, parts))
    try:
        async with asyncio.timeout(SEND_TIMEOUT_S):
            await response.prepare(request)
            for part in parts:
                for at in range(0, len(part), _INLINE_BYTES):
                    await response.write(part[at : at + _INLINE_BYTES])
    except OSError as error:
        log.info("sending a large answer to %s: %s", request.remote, str(error) or type(error).__name__)
        if request.transport is not None:
            request.transport.abort()
    return response


async def _stream(request: web.Request, session: SqlSession, script: str) -> web.StreamResponse:
    """Stream a script's results.

    The headers go first, because a browser repeats a request whose connection ends without any answer.
    """
    response = web.StreamResponse(headers=_FROM_ANYWHERE | {"Content-Type": STREAM_TYPE, "X-Content-Type-Options": "nosniff"})
    await response.prepare(request)
    try:
        await session.stream(script, lambda chunk: asyncio.wait_for(response.write(chunk), BODY_TIMEOUT_S))
    except OSError as error:  # the client notices that ReadyForQuery is missing
        log.info("streaming SQL to %s: %s", request.remote, str(error) or type(error).__name__)
        if isinstance(error, TimeoutError) and request.transport is not None:
            request.transport.abort()
    return response


async def _transaction(
    session: SqlSession,
    opening: str,
    statements: list[Statement],
    turn: Turn,
    encode: Callable[[list[Result]], Awaitable[list[Part]]],
) -> list[Part]:
    """Run the statements in one transaction.

    It commits only when the answer is ready, so that an error never hides a commit.
    """
    try:
        parts = await encode((await session.execute([(opening, []), *statements], turn))[1:])
        try:
            await session.command("COMMIT")
        except NotBegun as error:  # the batch may have had a COMMIT of its own, so it must not run again
            raise ConnectionResetError(str(error)) from None
        return parts
    except StatementFailed:
        if session.in_transaction:
            await session.command("ROLLBACK")
        raise


def _array_mode(query: dict[str, Any], headers: Mapping[str, str]) -> bool:
    wanted = query.get("arrayMode")
    return wanted if isinstance(wanted, bool) else headers.get(_ARRAYS) == "true"


def _failure(status: int, fields: dict[str, str]) -> web.Response:
    text = json.dumps({name: fields.get(letter) for name, letter in _ERROR_FIELDS.items()}, ensure_ascii=False)
    return web.Response(text=text, status=status, content_type="application/json", headers=_FROM_ANYWHERE)
