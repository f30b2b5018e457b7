"""The key that signs the tokens of one cluster on this machine, and the files with which its services show and check them."""

from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from neon_services.ground.errors import ConfigError
from neon_services.ground.ids import TenantId
from neon_services.ground.signing import Scope, sign_token
from neon_services.local.processes import give_to_services, make_directory, write_private


class TokenKey:
    """A private key that signs tokens."""

    def __init__(self, key: Ed25519PrivateKey | None = None) -> None:
        self.key = key or Ed25519PrivateKey.generate()

    @property
    def public_pem(self) -> bytes:
        return self.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)

    @property
    def private_pem(self) -> bytes:
        return self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())

    def token(self, scope: str, tenant: TenantId | None = None, **claims: Any) -> str:
        """Sign a token. Without ``exp`` it is valid as long as the key."""
        named = {} if tenant is None else {"tenant_id": str(tenant)}
        return sign_token(self.key, {"scope": scope, **named, **claims})


class Tokens(TokenKey):
    """The key of a cluster, kept in its directory."""

    def __init__(self, base: Path) -> None:
        """Read the key, or make one. Raises ConfigError."""
        self._directory = base / "tokens"
        self.signing_key, self.keys = self._directory / "signing.pem", self._directory / "keys.pem"
        make_directory(self._directory)
        if self.signing_key.exists() and self.signing_key.stat().st_size:  # earlier releases did not sync it
            key = load_pem_private_key(self.signing_key.read_bytes(), None)
            if not isinstance(key, Ed25519PrivateKey):
                raise ConfigError(f"{self.signing_key} is not an Ed25519 key: delete it, and a new one is generated")
            super().__init__(key)
        else:
            super().__init__()
            write_private(self.signing_key, self.private_pem.decode())
        self.keys.write_bytes(self.public_pem)
        give_to_services(self.keys)

    def file(self, scope: Scope) -> Path:
        """Return the path of a file with a token that a service authenticates with."""
        path, token = self._directory / f"{scope}.token", self.token(scope)
        if not path.exists() or path.read_text() != token:  # services may be reading it
            write_private(path, token)
        return path
