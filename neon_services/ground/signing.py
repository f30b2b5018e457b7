"""The scopes of storage tokens, and how the owner of the private key signs one.

Commands import this at each start, so it does without the libraries that ``auth.py`` needs to verify tokens.
"""

import base64
import json
from enum import StrEnum
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

ALGORITHM = "EdDSA"


class Scope(StrEnum):
    """The purpose of a token, with Neon's names.

    Three scopes are not in upstream Neon. ``proxy`` opens only the requests that proxies send to the control plane.
    ``compute_agent`` opens only the agent of the compute host that the token names, because a user with a shell there can take
    the agent's port and receive that token. ``timeline`` opens one timeline's pages and WAL. It is a scope because an earlier
    release would ignore a mere claim.
    """

    TENANT = "tenant"
    PAGESERVER_API = "pageserverapi"
    SAFEKEEPER_DATA = "safekeeperdata"
    TENANT_ENDPOINT = "tenantendpoint"
    GENERATIONS_API = "generations_api"
    ADMIN = "admin"
    INFRA = "infra"
    SCRUBBER = "scrubber"
    CONTROLLER_PEER = "controller_peer"
    PROXY = "proxy"
    COMPUTE_AGENT = "compute_agent"
    TIMELINE = "timeline"


def sign_token(key: Ed25519PrivateKey, claims: dict[str, Any]) -> str:
    """Return a JSON web token with these claims."""
    parts = (json.dumps(part, separators=(",", ":")).encode() for part in ({"alg": ALGORITHM, "typ": "JWT"}, claims))
    signed = ".".join(map(_encode, parts))
    return f"{signed}.{_encode(key.sign(signed.encode()))}"


def _encode(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).rstrip(b"=").decode()
