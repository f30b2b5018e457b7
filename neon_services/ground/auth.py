"""JSON web tokens: whether a token is genuine, and what it claims. What a claim allows is for each service to decide.

A token of the storage services is an Ed25519-signed JWT (``alg`` EdDSA) with Neon's claims ``{"scope": ..., "tenant_id"?: hex,
"exp"?: seconds}``, and some of ours (``Claims``). Keys are PEM public keys in one file or in a directory. While there is a file
``PATH.open`` beside them, nobody is asked for a token: so a cluster that runs gets tokens first, and is closed when everybody
has one.

Invariants: nothing of a token is used before its signature is known to be good, except the algorithm, which must be EdDSA;
no error text contains a token or a part of one; a set of keys that cannot be read never replaces one that could.
"""

import logging
import math
import os
import re
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import jwt
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import load_pem_public_key
from prometheus_client import Gauge

from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.ids import TenantId, TimelineId
from neon_services.ground.reload import Reloadable
from neon_services.ground.signing import ALGORITHM
from neon_services.ground.signing import Scope as Scope

log = logging.getLogger(__name__)

_Id = TypeVar("_Id", TenantId, TimelineId)

MAX_TOKEN_BYTES = 8192
#: How far the clock may be off when a storage token is checked. Neon's services allow the same.
LEEWAY_S = 60.0
MAX_KEY_FILE_BYTES = 64 * 1024
OPEN_SUFFIX = ".open"
_VERIFIED_MAX = 1000
_ASKED = Gauge("neon_tokens_asked", "0 while a service has keys but does not enforce authentication", ["path"])

_PEM_BLOCK = re.compile(rb"-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----", re.DOTALL)
_COMPACT = re.compile(r"[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+")
# storage tokens do not need these claims, and compute_ctl checks those of its own tokens itself
_OPTIONS: Any = {
    "require": [],
    "verify_aud": False,
    "verify_iat": False,
    "verify_iss": False,
    "verify_sub": False,
    "verify_jti": False,
}


class InvalidToken(NeonError):
    """The request has no token, or an invalid one: HTTP status 401."""


class PermissionDenied(NeonError):
    """A valid token that does not allow this: HTTP status 403."""


@dataclass(frozen=True, slots=True)
class Claims:
    """The claims of a storage token. A token of scope ``tenant`` always names its tenant."""

    scope: Scope
    tenant_id: TenantId | None = None
    compute_host: str | None = None
    timeline_id: TimelineId | None = None  #: the only one whose WAL the owner may write; None: of all that the scope opens
    #: With the scope ``timeline``, the only timeline that the bearer may read; None permits none.
    reads: TimelineId | None = None

    @classmethod
    def from_json(cls, value: dict[str, Any]) -> "Claims":
        """Read verified claims. Raises InvalidToken."""
        try:
            scope = Scope(str(value.get("scope")))
        except ValueError:
            raise InvalidToken("the token has no known scope") from None
        host = value.get("compute_host")
        host = host if isinstance(host, str) else None
        tenant_id, timeline_id = _id(value, "tenant_id", TenantId), _id(value, "timeline_id", TimelineId)
        if tenant_id is None and scope is Scope.TENANT:
            raise InvalidToken("the token has the scope tenant and names no tenant_id")
        return cls(scope, tenant_id, host, timeline_id, _id(value, "reads", TimelineId))


def _id(claims: dict[str, Any], name: str, kind: type[_Id]) -> _Id | None:
    named = claims.get(name)
    try:
        return None if named is None else kind.parse(named if isinstance(named, str) else "")
    except ValueError:
        raise InvalidToken(f"the token's {name} is not an id of 32 hexadecimal digits") from None


def verified_claims(token: str, keys: Sequence[Ed25519PublicKey], *, leeway_s: float = 0.0) -> dict[str, Any]:
    """The claims of a token that one of the keys signed and that is valid now (``exp``, ``nbf``). Raises InvalidToken.

    ``leeway_s`` is how far the clock of whoever signed it may be from ours.
    """
    if len(token) > MAX_TOKEN_BYTES or not _COMPACT.fullmatch(token):
        raise InvalidToken("the token is not a signed JSON web token")
    for key in keys:
        try:
            return jwt.decode(token, jwt.Key.load(key, ALGORITHM), algorithms=[ALGORITHM], options=_OPTIONS, leeway=leeway_s)
        except jwt.InvalidAlgorithmError:
            raise InvalidToken(f"the token is not signed with {ALGORITHM}") from None
        except jwt.InvalidSignatureError:
            continue
        except jwt.ExpiredSignatureError:
            raise InvalidToken("the token has expired") from None
        except jwt.ImmatureSignatureError:
            raise InvalidToken("the token is not valid yet") from None
        except (jwt.PyJWTError, ValueError, TypeError, OverflowError, RecursionError):
            raise InvalidToken("the token cannot be decoded") from None
    raise InvalidToken("the token's signature is not of a known key")


def bearer_token(authorization: str | None) -> str:
    """The token in an Authorization header. Raises InvalidToken."""
    if authorization is None:
        raise InvalidToken("missing authorization token: send `Authorization: Bearer <JWT>`")
    kind, _, token = authorization.partition(" ")
    if kind.lower() != "bearer" or not token.strip():
        raise InvalidToken("the Authorization header is not `Bearer <JWT>`")
    return token.strip()


# -- keys


def parse_public_keys(pem: bytes, where: str) -> list[Ed25519PublicKey]:
    """Return all public keys of a PEM file. Raises ConfigError naming ``where``."""
    found: list[Ed25519PublicKey] = []
    for block in _PEM_BLOCK.finditer(pem):
        if block[1] != b"PUBLIC KEY":
            hint = ": keep private keys away from services" if b"PRIVATE" in block[1] else ""
            raise ConfigError(f"{where}: contains a {block[1].decode()} where only public keys belong{hint}")
        try:
            key = load_pem_public_key(block[0])
        except (ValueError, UnsupportedAlgorithm):
            raise ConfigError(f"{where}: a PUBLIC KEY in it is corrupt") from None
        if not isinstance(key, Ed25519PublicKey):
            raise ConfigError(f"{where}: a key in it is not an Ed25519 key (openssl genpkey -algorithm ed25519 makes one)")
        found.append(key)
    if not found:
        raise ConfigError(f"{where}: contains no PEM PUBLIC KEY")
    return found


def read_key_files(path: Path) -> dict[str, bytes]:
    """The content of a key file, or of all files of a directory (not of hidden ones, nor of its directories), by name.

    Raises ConfigError.
    """
    try:
        files = sorted(p for p in path.iterdir() if p.is_file() and not p.name.startswith(".")) if path.is_dir() else [path]
        found: dict[str, bytes] = {}
        for file in files:
            with file.open("rb") as opened:
                found[str(file)] = opened.read(MAX_KEY_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{error.filename or path}: {error.strerror or error}") from error
    for name, content in found.items():
        if len(content) > MAX_KEY_FILE_BYTES:
            raise ConfigError(f"{name}: longer than {MAX_KEY_FILE_BYTES} bytes: not a file of public keys")
    if not found:
        raise ConfigError(f"{path}: no public key in this directory; every token would be refused")
    return found


class KeyRing(Reloadable):
    """The keys at a path, and the check of tokens against them.

    To rotate: put the new key beside the old one, hand out new tokens, remove the old key. Open
    connections stay open.
    """

    def __init__(self, path: Path, what: str) -> None:
        """``what`` names the option in errors. Raises ConfigError."""
        self._path = path
        self._keys: tuple[Ed25519PublicKey, ...] = ()
        #: Whether tokens are asked for.
        self.asks = True
        self._may_reload_at = 0.0
        # A signature costs more than the rest of a probe's request, so each token is kept with the time of its expiry.
        self._verified: dict[str, tuple[Claims, float]] = {}
        super().__init__(what)

    def _read(self) -> tuple[dict[str, bytes], bool]:
        return read_key_files(self._path), Path(f"{self._path}{OPEN_SUFFIX}").exists()

    def _apply(self, content: tuple[dict[str, bytes], bool]) -> None:
        files, is_open = content
        self._keys = tuple(key for name, pem in files.items() for key in parse_public_keys(pem, name))
        self.asks, self._verified = not is_open, {}
        _ASKED.labels(self._path).set(self.asks)
        if is_open:
            log.warning("%s: authentication is not enforced while %s%s exists", self._what, self._path, OPEN_SUFFIX)

    def check(self, token: str) -> Claims:
        """The claims of a valid token. Raises InvalidToken."""
        verified = self._verified  # a reload in between replaces it, so no token of a removed key gets into the new one
        if (known := verified.get(token)) is not None and time.time() < known[1]:
            return known[0]
        if len(verified) >= _VERIFIED_MAX:
            verified.clear()
        claims = self._verify(token)
        verified[token] = known = Claims.from_json(claims), int(claims["exp"]) if "exp" in claims else math.inf
        return known[0]

    def _verify(self, token: str) -> dict[str, Any]:
        try:
            return verified_claims(token, self._keys, leeway_s=LEEWAY_S)
        except InvalidToken:
            # A deployment uses a new key before the periodic reload. Bad tokens cause at most one read a second.
            if time.monotonic() < self._may_reload_at:
                raise
            self._may_reload_at = time.monotonic() + 1
            self.reload()
            return verified_claims(token, self._keys, leeway_s=LEEWAY_S)


# -- the token that this process presents to others


@dataclass(frozen=True, slots=True)
class TokenSource:
    """The source of the token that this process presents to others: a file, else an environment variable, else a value.

    The token is read at each use, so that a new one needs no restart. It is not part of any configuration that is shown.
    """

    path: Path | None = None
    variable: str | None = None
    value: str | None = field(default=None, repr=False)

    def read(self) -> str | None:
        """The token; None when there is none. Raises ConfigError."""
        if self.path is None:
            return os.environ.get(self.variable, "").strip() or None if self.variable is not None else self.value
        try:
            token = self.path.read_text(encoding="ascii").strip()
        except OSError as error:
            raise ConfigError(f"the token in {self.path} cannot be read: {error.strerror or error}") from error
        except UnicodeDecodeError:
            raise ConfigError(f"{self.path} does not contain a token") from None
        if not token or len(token.split()) != 1:
            raise ConfigError(f"{self.path} does not contain one token")
        return token


NO_TOKEN = TokenSource()
