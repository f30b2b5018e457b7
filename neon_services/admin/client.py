"""Requests to the services, with a token of the right scope.

Invariant: a token goes only to the address that was asked. No proxy of the environment is used, and no redirect is followed.
"""

import contextlib
import http.client
import json
import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.net import Endpoint
from neon_services.ground.signing import Scope, sign_token

TOKEN_LIFE_S = 3600
PROBE_TIMEOUT_S = 5.0
_CONNECT_TIMEOUT_S = 5.0
_ANSWER_MAX_BYTES = 256 << 20


class RequestFailed(NeonError):
    """A service refused a request. ``status`` is None when it did not answer."""

    def __init__(self, message: str, status: int | None = None) -> None:
        super().__init__(message)
        self.status = status


def read_file(path: Path, hint: str = "") -> bytes:
    """Return a file's content. Raises ConfigError."""
    try:
        return path.read_bytes()
    except PermissionError:
        raise ConfigError(f"this user may not read {path}: run neon-admin with sudo") from None
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}{hint}") from None


def read_local_state(data: Path) -> bytes:
    """Return the content of neon-local's state.json. Raises ConfigError."""
    return read_file(data / "state.json", ": start neon-local first, or name its directory with --data")


class Client:
    """Signs its own tokens when it has the signing key, and otherwise shows those in the host's token files."""

    def __init__(self, signing_key: Path | None, token_files: Mapping[Scope, Path]) -> None:
        """Load the tokens and the signing key. Raises ConfigError."""
        self._tokens = {scope: read_file(path).decode().strip() for scope, path in token_files.items()}
        self._key: Ed25519PrivateKey | None = None
        if signing_key is not None:
            try:
                key = load_pem_private_key(read_file(signing_key), None)
            except (ValueError, TypeError, UnsupportedAlgorithm):
                key = None
            if not isinstance(key, Ed25519PrivateKey):
                raise ConfigError(f"{signing_key} is not an Ed25519 private key")
            self._key = key

    def sign(self, scope: Scope, life_s: int = TOKEN_LIFE_S, **claims: str) -> str:
        """Sign a new token. Raises ConfigError."""
        if self._key is None:
            raise ConfigError("only the hosts of the control plane have the key that signs tokens: run neon-admin there")
        return sign_token(self._key, {"scope": scope.value, "exp": int(time.time()) + life_s, **claims})

    def token(self, scope: Scope) -> str | None:
        return self._tokens.get(scope) if self._key is None else self.sign(scope)

    def call(
        self, scope: Scope | None, method: str, at: Endpoint, path: str, body: Any = None, timeout_s: float | None = 60
    ) -> Any:
        """Send JSON, and return the JSON of the answer. Raises RequestFailed."""
        content = self.send(scope, method, at, path, None if body is None else json.dumps(body).encode(), timeout_s)
        try:
            return json.loads(content) if content.strip() else None
        except ValueError:
            raise RequestFailed(f"{at.url}{path} does not answer with JSON: is another program on that port?") from None

    def find(self, scope: Scope, at: Endpoint, path: str, timeout_s: float = PROBE_TIMEOUT_S) -> Any:
        """GET a path, and return None for status 404. Raises RequestFailed."""
        try:
            return self.call(scope, "GET", at, path, timeout_s=timeout_s)
        except RequestFailed as error:
            if error.status != 404:
                raise
            return None

    def send(
        self,
        scope: Scope | None,
        method: str,
        at: Endpoint,
        path: str,
        body: bytes | Iterable[bytes] | None,
        timeout_s: float | None,
    ) -> bytes:
        """Send a request, and return the body of the answer. Raises RequestFailed."""
        with self._answer(scope, method, at, path, body, timeout_s) as answer:
            return answer.read(_ANSWER_MAX_BYTES)

    def stream(self, scope: Scope, at: Endpoint, path: str, timeout_s: float) -> Generator[bytes, None, None]:
        """GET a body of any size, in chunks. Raises RequestFailed, also when it breaks off."""
        with self._answer(scope, "GET", at, path, None, timeout_s) as answer:
            while chunk := answer.read(1 << 20):
                yield chunk
            if answer.length:
                raise http.client.IncompleteRead(b"", answer.length)

    @contextlib.contextmanager
    def _answer(
        self,
        scope: Scope | None,
        method: str,
        at: Endpoint,
        path: str,
        body: bytes | Iterable[bytes] | None,
        timeout_s: float | None,
    ) -> Iterator[http.client.HTTPResponse]:
        token = None if scope is None else self.token(scope)
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        kind = http.client.HTTPSConnection if at.tls else http.client.HTTPConnection
        connection = kind(at.host, at.port, timeout=_CONNECT_TIMEOUT_S, blocksize=1 << 20)
        try:
            connection.connect()
            connection.sock.settimeout(timeout_s)
            try:
                connection.request(method, path, body, headers)
            except ConnectionError:  # a service that refuses a long body says why before it hangs up
                connection.sock.settimeout(PROBE_TIMEOUT_S)
            answer = connection.getresponse()
            if answer.status >= 300:
                reason = _reason(answer.read(_ANSWER_MAX_BYTES))
                raise RequestFailed(f"{reason} (status {answer.status} from {at.url})", answer.status)
            yield answer
        except (OSError, http.client.HTTPException) as error:
            raise RequestFailed(f"{at.url} does not answer ({getattr(error, 'strerror', None) or error})") from None
        finally:
            connection.close()


def _reason(content: bytes) -> str:
    try:
        return str(json.loads(content)["msg"])
    except (ValueError, KeyError, TypeError):
        return content[:300].decode(errors="replace")
