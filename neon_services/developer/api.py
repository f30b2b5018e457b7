"""The public API, with the environment variables of Neon's CLI."""

import contextlib
import http.client
import json
import os
import ssl
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from typing import Any

from .errors import NeonError

_TIMEOUT_S, _PAUSE_S = 120.0, 0.2
_QUIET_S = 5.0
_BUSY = (423, 429, 503)


class ApiFailure(NeonError):
    def __init__(self, message: str, status: int = 0, code: str = "") -> None:
        super().__init__(message)
        self.status, self.code = status, code


def _refusal(error: urllib.error.HTTPError) -> ApiFailure:
    try:
        body = json.loads(error.read())
        return ApiFailure(f"{body['message']} (status {error.code})", error.code, body.get("code", ""))
    except (OSError, ValueError, KeyError, TypeError, http.client.HTTPException):  # a proxy has answered, or another server
        return ApiFailure(f"{error.url} answers with status {error.code} {error.reason}: check NEON_API_HOST", error.code)


class Api:
    def __init__(
        self, on_wait: Callable[[str], None] = lambda _: None, host: str | None = None, key: str | None = None
    ) -> None:
        """Take the API's URL, key and CA from the environment, unless they are given. Raises ApiFailure."""
        self._on_wait = on_wait
        self._host = (os.environ.get("NEON_API_HOST", "") if host is None else host).rstrip("/")
        self._key = (os.environ.get("NEON_API_KEY", "") if key is None else key).strip()
        if not self._host.startswith(("http://", "https://")) or not self._host.endswith("/api/v2") or not self._key:
            raise ApiFailure("set NEON_API_HOST to the URL of /api/v2, and NEON_API_KEY; neon-local prints both")
        self._tls = ssl.create_default_context()
        if authority := os.environ.get("NODE_EXTRA_CA_CERTS"):
            try:
                self._tls.load_verify_locations(authority)
            except OSError as error:
                raise ApiFailure(f"cannot read {authority}, which NODE_EXTRA_CA_CERTS names: {error}") from None

    @contextlib.contextmanager
    def waiting(self, what: Callable[[], str]) -> Iterator[None]:
        """Report what the block waits for, once that takes long."""
        timer = threading.Timer(_QUIET_S, lambda: self._on_wait(what()))
        timer.start()
        try:
            yield
        finally:
            timer.cancel()

    def __call__(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request, and repeat it while the project is busy. Raises ApiFailure."""
        return self.retrying(lambda: self.request(method, path, body), f"{method} {path}: no answer yet")

    def retrying(self, attempt: Callable[[], Any], cause: str) -> Any:
        """Repeat an attempt while the project is busy. ``cause`` is reported if the first takes long. Raises ApiFailure."""
        deadline = time.monotonic() + _TIMEOUT_S
        with self.waiting(lambda: cause):
            while True:
                try:
                    return attempt()
                except ApiFailure as failure:
                    if failure.status not in _BUSY:
                        raise
                    if time.monotonic() > deadline:
                        raise ApiFailure(f"gave up after {_TIMEOUT_S:g} s: {failure}", failure.status) from None
                    cause = str(failure)
                time.sleep(_PAUSE_S)

    def change(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request, and wait for the operations in its answer. Raises ApiFailure."""
        answer, deadline = self(method, path, body), time.monotonic() + _TIMEOUT_S
        for operation in answer["operations"]:
            self._wait_for(operation, deadline)
        return answer

    def _wait_for(self, operation: Any, deadline: float) -> None:
        what = f"the operation {operation['action']} of branch {operation.get('branch_id')}"
        with self.waiting(lambda: what):
            while operation["status"] in ("scheduling", "running") and time.monotonic() < deadline:
                time.sleep(_PAUSE_S)
                operation = self("GET", f"/projects/{operation['project_id']}/operations/{operation['id']}")["operation"]
        if operation["status"] not in ("finished", "skipped"):
            late = f"gave up after {_TIMEOUT_S:g} s: an operator's `neon-admin status` names the service that it waits for"
            raise ApiFailure(f"{what}: {operation.get('error') or late}")

    def request(self, method: str, path: str, body: Any) -> Any:
        """Send a request once. Raises ApiFailure."""
        content = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self._host + path, content, {"Content-Type": "application/json"}, method=method)
        request.add_unredirected_header("Authorization", f"Bearer {self._key}")
        try:
            with urllib.request.urlopen(request, timeout=_TIMEOUT_S, context=self._tls) as answer:
                return json.loads(answer.read() or b"null")
        except urllib.error.HTTPError as error:
            raise _refusal(error) from None
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise ApiFailure(f"{method} {self._host}{path}: {error}: check NEON_API_HOST") from None
