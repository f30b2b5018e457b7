"""``/api/v2`` and the console's files: requests for the control plane, passed on to one that answers.

Invariants: a request that may have been carried out is not sent again, unless it only reads. No other path of the control plane
can be reached: what is not below /api/v2 or /console there may trust any request from our hosts.
"""

import asyncio
import json
import logging
import re
from collections.abc import Sequence

import aiohttp
from aiohttp import web
from multidict import CIMultiDict
from yarl import URL

from neon_services.protocols.api_errors import error_body
from neon_services.protocols.development import CLEARTEXT_HEADER
from neon_services.proxy.control_plane import CONNECT_TIMEOUT_S, Upstreams
from neon_services.proxy.metrics import FAILURES

log = logging.getLogger(__name__)

BODY_TIMEOUT_S = 60.0
MAX_BODY_BYTES = 256 * 1024  # nobody has asked for a key yet
READ_TIMEOUT_S, CHANGE_TIMEOUT_S = 30.0, 300.0  # a change is finished before it is answered
_READING = frozenset({"GET", "HEAD", "OPTIONS"})
#: Headers that belong to one connection, and those that follow from the body.
_NOT_PASSED = frozenset(
    {
        "connection",
        "expect",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
        CLEARTEXT_HEADER.lower(),
    }
)
CONSOLE_FILE = re.compile(r"/|(/[a-z_]+)+\.(js|css|svg)")
_DEFAULTS = ("User-Agent", "Accept", "Accept-Encoding", "Content-Type")  # those that a client would add


class ApiPassing:
    """Forwards HTTPS requests to the control planes."""

    def __init__(self, urls: Sequence[str]) -> None:
        self._upstreams = Upstreams(urls)
        # a connection of its own for each request: one that had been idle might end just as a change is sent
        connector = aiohttp.TCPConnector(limit=0, force_close=True)
        self._session = aiohttp.ClientSession(
            trust_env=False,
            connector=connector,
            auto_decompress=False,
            skip_auto_headers=_DEFAULTS,
            cookie_jar=aiohttp.DummyCookieJar(),  # a real one would send one client's session cookie for all others
        )

    async def close(self) -> None:
        """End what is under way."""
        await self._session.close()

    async def pass_on(self, request: web.Request, prefix: str = "") -> web.Response:
        """Forward a request below /api/v2, or with a ``prefix`` a request for a file of the console."""
        asked = request.rel_url  # without the host, which a client may write in front of the path
        if not {".", ".."}.isdisjoint(asked.path.split("/")):  # "/api/v2/../..": somebody on the way would resolve it
            return _failure(400, f"{asked.path}: a path may not contain '.' or '..' segments", "client")
        async with asyncio.timeout(BODY_TIMEOUT_S):
            body = await request.clone(client_max_size=MAX_BODY_BYTES).read()
        reading = request.method in _READING
        timeout = aiohttp.ClientTimeout(total=READ_TIMEOUT_S if reading else CHANGE_TIMEOUT_S, sock_connect=CONNECT_TIMEOUT_S)
        for url in self._upstreams.in_order():
            try:
                async with self._session.request(
                    request.method,
                    URL(url + prefix + asked.raw_path_qs, encoded=True),
                    data=body or None,
                    headers=_passed(request.headers) if request.secure else _marked_as_cleartext(request),
                    timeout=timeout,
                    allow_redirects=False,
                ) as answer:
                    headers = _passed(answer.headers)
                    if request.method != "HEAD":
                        headers.popall("Content-Length", None)
                    return web.Response(status=answer.status, reason=answer.reason, headers=headers, body=await answer.read())
            except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
                self._upstreams.failed(url, error)
            except (aiohttp.ClientError, OSError) as error:
                self._upstreams.failed(url, error)
                if not reading:
                    return _failure(502, "the control plane did not answer; check whether the change was made before you retry")
        return _failure(503, "no control plane answers, or it waits for a node or the bucket: try again")


def _passed(headers: "aiohttp.typedefs.LooseHeaders") -> "CIMultiDict[str]":
    return CIMultiDict((name, value) for name, value in CIMultiDict(headers).items() if name.lower() not in _NOT_PASSED)


def _marked_as_cleartext(request: web.Request) -> "CIMultiDict[str]":
    headers = _passed(request.headers)
    headers[CLEARTEXT_HEADER] = "true"
    return headers


def _failure(status: int, message: str, kind: str = "control_plane") -> web.Response:
    FAILURES.labels(kind).inc()
    return web.Response(text=json.dumps(error_body(status, message)), status=status, content_type="application/json")
