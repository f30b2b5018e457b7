"""The tokens with which the parts of a cluster show each other who they are, all derived from one secret of the inventory.

The signing key of an epoch is an Ed25519 key made of the secret and the epoch's number. Services accept the keys of three epochs:
the present one, the one before, and the next. So when the number is raised by one, no caller and no service is ever ahead of the other.

Invariant: the same input gives the same text, but for tokens with an end, which are kept nowhere.
"""

import base64
import json
import re
import time
from collections.abc import Iterable
from typing import Any

from ansible.errors import AnsibleFilterError
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

#: What the services of a machine show to others: by inventory group the names of the files, with the scopes of their tokens.
FILES = {
    "safekeepers": {"safekeeper.token": "safekeeperdata"},
    "pageservers": {"safekeeper.token": "safekeeperdata", "upcall.token": "generations_api", "drill.token": "pageserverapi"},
    "proxies": {"proxy.token": "proxy"},
}
SIGNING_KEY = "signing.pem"
_OPERATOR_SCOPES = ("infra", "pageserverapi", "safekeeperdata", "proxy")
_OPERATOR_LIFE_S = 3600


def signing_key(secret: str, epoch: int) -> Ed25519PrivateKey:
    """The key of an epoch."""
    if not re.fullmatch(r"[0-9a-f]{64}", str(secret)):
        raise AnsibleFilterError("the secret for tokens must be 64 hexadecimal digits (openssl rand -hex 32)")
    label = f"neon token signing key, epoch {int(epoch)}".encode()
    return Ed25519PrivateKey.from_private_bytes(HKDF(SHA256(), 32, None, label).derive(bytes.fromhex(secret)))


def public_keys(secret: str, epoch: int) -> str:
    """The keys that services accept, as PEM."""
    keys = [signing_key(secret, int(epoch) + n).public_key() for n in (-1, 0, 1)]
    return "".join(key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode() for key in keys)


def token(secret: str, epoch: int, scope: str, **claims: Any) -> str:
    """A JSON web token, signed with the key of an epoch. For the scope ``tenant`` give ``tenant_id``."""

    def encode(value: bytes) -> str:
        return base64.urlsafe_b64encode(value).rstrip(b"=").decode()

    parts = ({"alg": "EdDSA", "typ": "JWT"}, {"scope": scope, **claims})
    text = ".".join(encode(json.dumps(part, separators=(",", ":")).encode()) for part in parts)
    return f"{text}.{encode(signing_key(secret, epoch).sign(text.encode()))}"


def files(secret: str, epoch: int, runs: Iterable[str]) -> dict[str, str]:
    """The private files of a machine that runs services of these groups: their tokens, and for control planes the signing key."""
    groups = set(runs)
    found = {name: token(secret, epoch, scope) for group in FILES.keys() & groups for name, scope in FILES[group].items()}
    if "control_plane" in groups:
        key = signing_key(secret, epoch)
        found[SIGNING_KEY] = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    return found


def operator_tokens(secret: str, epoch: int) -> dict[str, str]:
    """What the modules of this run show, by scope. An hour later they are worth nothing."""
    end = int(time.time()) + _OPERATOR_LIFE_S
    return {scope: token(secret, epoch, scope, exp=end) for scope in _OPERATOR_SCOPES}


def agent_token(secret: str, epoch: int, compute_host: str) -> str:
    """What this run shows to the agent of one compute host. It opens nothing else, because others can take that port."""
    return token(secret, epoch, "compute_agent", compute_host=compute_host, exp=int(time.time()) + _OPERATOR_LIFE_S)


def fingerprint(secret: str) -> str:
    """Tells whether two inventories have the same secret, and nothing else about it."""
    return HKDF(SHA256(), 8, None, b"neon fingerprint").derive(str(secret).encode()).hex()


class FilterModule:
    """Gives Ansible the filters by name."""

    def filters(self) -> dict[str, Any]:
        return {
            "neon_public_keys": public_keys,
            "neon_token": token,
            "neon_token_files": files,
            "neon_operator_tokens": operator_tokens,
            "neon_agent_token": agent_token,
            "neon_fingerprint": fingerprint,
        }
