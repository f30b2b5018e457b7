"""The shape of every HTTP API here: JSON bodies, ``{"msg": ...}`` errors, bounded input, `/metrics`.

Neon's convention: an error is ``{"msg": "..."}`` with a fitting status; an empty success body is JSON ``null``.
"""

import asyncio
import json
import logging
import socket
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, NotRequired, TypedDict

import msgspec
import prometheus_client
from aiohttp import StreamReader, web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.log import server_logger

from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.tls import ServerTls

log = logging.getLogger(__name__)

MAX_BODY_BYTES = 4 * 1024 * 1024
KEEPALIVE_TIMEOUT_S = 75.0  # also for a client that connects and sends nothing
SHUTDOWN_TIMEOUT_S = 5.0  # for requests that run when the process ends


def _hide_request(record: logging.LogRecord) -> bool:
    """Remove a malformed request from a log record.

    aiohttp quotes what it cannot parse, and that may be a header with a token.
    """
    if record.exc_info and isinstance(error := record.exc_info[1], HttpProcessingError):
        record.msg = f"a malformed request from %s: {type(error).__name__}"
        record.exc_info = None
    return True


server_logger.addFilter(_hide_request)


class ErrorBody(TypedDict):
    msg: str
    code: NotRequired[str]  #: see error_codes.py


class ApiError(NeonError):
    """An error with an HTTP status; its text goes to the client as ``msg``, and its code, if it has one, as ``code``."""

    def __init__(self, status: int, message: str, code: str = "") -> None:
        super().__init__(message, code=code)
        self.status = status


def json_response(value: Any, status: int = 200) -> web.Response:
    """Answer with a JSON value; None becomes ``null``, and a msgspec struct an object."""
    return web.Response(text=json.dumps(value, default=msgspec.to_builtins), status=status, content_type="application/json")


def is_change_by_web_page(request: web.Request) -> bool:
    """Whether a browser says that a page made this request, and not its user.

    The console is the exception: it has the origin of the public API, which authenticates every request.
    """
    trusted = ("none", "same-origin") if request.path.startswith("/api/v2/") else ("none",)
    return request.method not in ("GET", "HEAD") and request.headers.get("Sec-Fetch-Site", "none") not in trusted


async def _handle_or_abort(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Run the handler, and abort the connection if it fails after its response has begun.

    Only a closed connection can then tell the client of the failure, because an error body would corrupt the response.
    """
    try:
        return await handler(request)
    except Exception:
        if request.writer.output_size and request.transport is not None:
            request.transport.abort()
        raise


@web.middleware
async def error_middleware(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Turn every error into Neon's JSON error body; unexpected ones are logged with their stack and become 500.

    Web pages change nothing: where nobody is asked for a token, one that somebody opens on this machine could give orders.
    """
    try:
        if is_change_by_web_page(request):
            raise ApiError(403, "requests from web pages may not make changes")
        return await _handle_or_abort(request, handler)
    except ApiError as error:
        body = ErrorBody(msg=str(error), code=error.code) if error.code else ErrorBody(msg=str(error))
        return json_response(body, error.status)
    except web.HTTPException as error:
        return json_response({"msg": error.text or error.reason}, error.status)
    except (ConfigError, ValueError) as error:
        return json_response({"msg": str(error)}, 400)
    except NeonError as error:
        log.error("%s %s: %s", request.method, request.path, error)
        return json_response({"msg": str(error)}, 500)
    except Exception as error:
        log.exception("%s %s", request.method, request.path)
        return json_response({"msg": f"internal error: {type(error).__name__}: {error}"}, 500)


async def read_json_object(request: web.Request) -> dict[str, Any]:
    """The request's body as a JSON object. Raises ApiError 400 that says what is wrong with it."""
    try:
        body = json.loads(await request.read())
    except RecursionError as error:
        raise ApiError(400, "the body is not JSON that can be parsed: it is nested too deeply") from error
    except ValueError as error:  # bad JSON, bad UTF-8, a number with thousands of digits
        raise ApiError(400, f"the body is not JSON: {error}") from error
    if not isinstance(body, dict):
        raise ApiError(400, f"the body must be a JSON object, not {type(body).__name__}")
    return body


def bad_request(message: str) -> ApiError:
    """Return an ApiError 400, as the error factory for ``validation.convert``."""
    return ApiError(400, message)


def require_field(body: Mapping[str, Any], name: str, kind: type | tuple[type, ...]) -> Any:
    """A field of a JSON object. Raises ApiError 400 naming the field when it is missing or of another type."""
    if name not in body or body[name] is None:
        raise ApiError(400, f"field {name!r} is missing")
    return _checked(body, name, kind)


def optional_field(body: Mapping[str, Any], name: str, kind: type | tuple[type, ...], default: Any = None) -> Any:
    """A field that may be absent or null. Raises ApiError 400 naming the field when it is of another type."""
    if body.get(name) is None:
        return default
    return _checked(body, name, kind)


def _checked(body: Mapping[str, Any], name: str, kind: type | tuple[type, ...]) -> Any:
    value = body[name]
    kinds = kind if isinstance(kind, tuple) else (kind,)
    if not isinstance(value, kinds) or (isinstance(value, bool) and bool not in kinds):
        expected = " or ".join(k.__name__ for k in kinds)
        raise ApiError(400, f"field {name!r} must be {expected}, not {type(value).__name__}")
    return value


def query_flag(request: web.Request, name: str, default: bool) -> bool:
    """A query parameter that is ``true`` or ``false``. Raises ApiError."""
    text = request.query.get(name)
    if text is None:
        return default
    if text not in ("true", "false"):
        raise ApiError(400, f"query parameter {name!r} must be true or false, not {text!r}")
    return text == "true"


def query_int(request: web.Request, name: str) -> int | None:
    """A query parameter that is a number; None without it. Raises ApiError."""
    text = request.query.get(name)
    if text is None:
        return None
    if not text.isdecimal():
        raise ApiError(400, f"query parameter {name!r} must be a number, not {text!r}")
    return int(text)


async def metrics_handler(_: web.Request) -> web.Response:
    """Prometheus text of the process's default registry."""
    return web.Response(
        body=prometheus_client.generate_latest(), headers={"Content-Type": prometheus_client.CONTENT_TYPE_LATEST}
    )


def make_application(
    metrics: Callable[[web.Request], Awaitable[web.Response]] = metrics_handler, max_body_bytes: int = MAX_BODY_BYTES
) -> web.Application:
    """An application with the error middleware, a bounded body size and `GET /metrics`."""
    application = web.Application(middlewares=[error_middleware], client_max_size=max_body_bytes)
    application.router.add_get("/metrics", metrics)
    return application


async def serve(application: web.Application, host: str, port: int) -> web.AppRunner:
    """Start listening; the caller stops it with ``await runner.cleanup()``. Raises OSError when the port is taken."""
    await web.TCPSite(runner := await _set_up(application), host, port, reuse_address=True).start()
    return runner


async def serve_socket(application: web.Application, listener: socket.socket) -> web.AppRunner:
    """Serve an application on a socket that is already listening."""
    await web.SockSite(runner := await _set_up(application), listener).start()
    return runner


async def _set_up(application: web.Application) -> web.AppRunner:
    runner = web.AppRunner(
        application, access_log=None, keepalive_timeout=KEEPALIVE_TIMEOUT_S, shutdown_timeout=SHUTDOWN_TIMEOUT_S
    )
    await runner.setup()
    return runner


async def read_at_most(stream: StreamReader | asyncio.StreamReader, size_max: int) -> bytes:
    """Read an untrusted stream to its end. Raises ValueError if it has more than ``size_max`` bytes."""
    content = bytearray()
    while chunk := await stream.read(1 << 16):
        content += chunk
        if len(content) > size_max:
            raise ValueError(f"the answer has more than {size_max} bytes")
    return bytes(content)


async def serve_unix(application: web.Application, path: Path) -> web.AppRunner:
    """Serve an application on a Unix socket. Every user who may enter the socket's directory has full access."""
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=SHUTDOWN_TIMEOUT_S)
    await runner.setup()
    await web.UnixSite(runner, path).start()
    return runner


async def serve_tls(runner: web.AppRunner, host: str, port: int, tls: ServerTls) -> None:
    """Let a running server listen with TLS as well. Raises OSError when the port is taken."""
    await web.TCPSite(runner, host, port, reuse_address=True, ssl_context=tls.listening).start()
