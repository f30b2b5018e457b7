"""The public API, with the environment variables of Neon's CLI."""

import json
import os
import ssl
import time
import urllib.error
import urllib.request
from typing import Any

from neon_services.ground.errors import NeonError

_TIMEOUT_S, _PAUSE_S = 120.0, 0.2
_BUSY = (423, 429, 503)


class ApiFailure(NeonError):
    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class Api:
    def __init__(self) -> None:
        """Raises ApiFailure."""
        self._host, self._key = os.environ.get("NEON_API_HOST", "").rstrip("/"), os.environ.get("NEON_API_KEY", "").strip()
        if not self._host.startswith(("http://", "https://")) or not self._host.endswith("/api/v2") or not self._key:
            raise ApiFailure("set NEON_API_HOST to the URL of /api/v2, and NEON_API_KEY; neon-local prints both")
        self._tls = ssl.create_default_context()
        if authority := os.environ.get("NODE_EXTRA_CA_CERTS"):
            try:
                self._tls.load_verify_locations(authority)
            except OSError as error:
                raise ApiFailure(f"cannot read {authority}, which NODE_EXTRA_CA_CERTS names: {error}") from None

    def __call__(self, method: str, path: str, body: Any = None) -> Any:
        """Repeats the request while the project is busy. Raises ApiFailure."""
        deadline = time.monotonic() + _TIMEOUT_S
        while True:
            try:
                return self._request(method, path, body)
            except ApiFailure as failure:
                if failure.status not in _BUSY or time.monotonic() > deadline:
                    raise
            time.sleep(_PAUSE_S)

    def change(self, method: str, path: str, body: Any = None) -> Any:
        """Also waits for the operations of the answer. Raises ApiFailure."""
        answer, deadline = self(method, path, body), time.monotonic() + _TIMEOUT_S
        for operation in answer["operations"]:
            while operation["status"] in ("scheduling", "running") and time.monotonic() < deadline:
                time.sleep(_PAUSE_S)
                operation = self("GET", f"/projects/{operation['project_id']}/operations/{operation['id']}")["operation"]
            if operation["status"] not in ("finished", "skipped"):
                raise ApiFailure(f"{method} {path}: {operation.get('error') or 'the operation has not finished in time'}")
        return answer

    def _request(self, method: str, path: str, body: Any) -> Any:
        content = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self._host + path, content, {"Content-Type": "application/json"}, method=method)
        request.add_unredirected_header("Authorization", f"Bearer {self._key}")
        try:
            with urllib.request.urlopen(request, timeout=_TIMEOUT_S, context=self._tls) as answer:
                return json.loads(answer.read() or b"null")
        except urllib.error.HTTPError as error:
            raise ApiFailure(f"{method} {path}: {error.code} {error.read(500).decode(errors='replace')}", error.code) from None
        except (OSError, ValueError) as error:
            raise ApiFailure(f"{method} {self._host}{path}: {error}: check NEON_API_HOST") from None
