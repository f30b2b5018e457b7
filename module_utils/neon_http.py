"""JSON over HTTP to the services, with the errors that they and the network give.

Invariant: an answer that is no success is an ApiError that names the request and the service's own message; it is never lost.
"""

import json
import socket
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Mapping
from typing import Any


class ApiError(Exception):
    """The service refused (``status`` and ``code`` say how) or could not be reached (``status`` is None)."""

    def __init__(self, message: str, status: int | None = None, code: str = "") -> None:
        super().__init__(message)
        self.status = status
        self.code = code


class Api:
    """One service's HTTP API, always reached directly and never through a proxy. ``token`` authenticates the requests."""

    def __init__(self, endpoint: str, timeout_s: float = 60, token: str | None = None) -> None:
        self.endpoint = endpoint.rstrip("/")
        self._timeout_s = timeout_s
        self._token = token
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request and return the JSON of its answer. Raises ApiError."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.endpoint}{path}", data=data, method=method)
        request.add_header("Content-Type", "application/json")
        if self._token is not None:
            request.add_header("Authorization", f"Bearer {self._token}")
        try:
            with self._opener.open(request, timeout=self._timeout_s) as answer:
                content = answer.read()
        except urllib.error.HTTPError as error:
            message, code = _refusal(error.read())
            raise ApiError(f"{method} {self.endpoint}{path}: {error.code} {message}", error.code, code) from error
        except OSError as error:
            raise ApiError(f"{method} {self.endpoint}{path}: {getattr(error, 'reason', None) or error}") from error
        try:
            return json.loads(content) if content.strip() else None
        except ValueError as error:
            raise ApiError(f"{method} {self.endpoint}{path}: the response is not JSON: {content[:200]!r}") from error

    def find(self, path: str, *, patience_s: float = 60) -> Any:
        """Return the object at a path, or None when there is none (404). Raises ApiError for anything else.

        Waits for a service that is starting or busy: what it has is not known yet.
        """
        try:
            return self.call_patiently("GET", path, patience_s=patience_s)
        except ApiError as error:
            if error.status == 404:
                return None
            raise

    def listed(self, path: str, *, check_mode: bool, patience_s: float = 60) -> Any:
        """Return the list at a path. In check mode a service that does not run yet has an empty one. Raises ApiError."""
        try:
            return self.call_patiently("GET", path, patience_s=0 if check_mode else patience_s)
        except ApiError as error:
            if check_mode and error.status is None:
                return []
            raise

    def call_patiently(self, method: str, path: str, body: Any = None, *, patience_s: float) -> Any:
        """Send a request like ``call``, but retry while the service is busy, starting (423, 429, 503) or not reachable yet."""
        deadline = time.monotonic() + patience_s
        while True:
            try:
                return self.call(method, path, body)
            except ApiError as error:
                if error.status not in (None, 423, 429, 503) or time.monotonic() > deadline:
                    raise
            time.sleep(0.5)


def node_address(node: Mapping[str, Any]) -> tuple[str, int]:
    """Return the HTTP host and port of a node that a control plane has listed."""
    url = urllib.parse.urlsplit(node.get("url") or f"http://{node.get('http_host') or node['host']}:{node['http_port']}")
    return str(url.hostname), url.port or 80


def listens(where: tuple[str, int], timeout_s: float = 3) -> bool:
    """Return whether a service answers there."""
    try:
        socket.create_connection(where, timeout_s).close()
    except OSError:
        return False
    return True


def _refusal(content: bytes) -> tuple[str, str]:
    """Return the message and code of an error response (neon_services/ground/error_codes.py)."""
    try:
        body = json.loads(content)
        message = str(body["msg"] if "msg" in body else body["message"])  # /api/v2 has another shape
        return message, str(body.get("code") or "")
    except (ValueError, KeyError, TypeError):
        return content[:500].decode(errors="replace"), ""
