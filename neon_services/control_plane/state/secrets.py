"""Passwords and API keys: how they are made, kept and compared.

Invariants: the log in the bucket holds no password that can be read without the key file, which is on the control planes'
hosts only, and no API key at all. A sealed password is bound to its role: put elsewhere in the log it opens nothing.
"""

import base64
import hashlib
import os
import re
import secrets
import string
from pathlib import Path

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from neon_services.ground.errors import ConfigError, NeonError
from neon_services.protocols.scram import Keys, Verifier

_SCRAM_ITERATIONS = 4096
# SQL can store any number of iterations, and computing them would hold the event loop.
_SCRAM = re.compile(r"SCRAM-SHA-256\$([1-9][0-9]{0,4}):([A-Za-z0-9+/]{22}==)\$.*")
_NONCE_BYTES = 12
_KEY_BYTES = 32
_ALPHABET = string.ascii_letters + string.digits


def new_password() -> str:
    """Return a random password that needs no quoting in a URL. The prefix lets scanners for leaked secrets recognise it."""
    return "npg_" + "".join(secrets.choice(_ALPHABET) for _ in range(24))


def api_key_hash(key: str) -> str:
    """Return the stored hash of an API key. A key has 285 random bits, so one round is enough."""
    return hashlib.sha256(key.encode()).hexdigest()


def scram_verifier(password: str) -> str:
    """Return the SCRAM verifier that Postgres stores for a password (RFC 5803)."""
    return _scram_verifier(password, os.urandom(16), _SCRAM_ITERATIONS)


def fits_verifier(password: str, role: str, verifier: str) -> bool:
    """Return whether Postgres accepts this password of a role with this verifier."""
    if match := _SCRAM.fullmatch(verifier):
        return _scram_verifier(password, base64.b64decode(match[2]), int(match[1])) == verifier
    return verifier == "md5" + hashlib.md5((password + role).encode(), usedforsecurity=False).hexdigest()


def _scram_verifier(password: str, salt: bytes, iterations: int) -> str:
    keys = Keys.of(password, salt, iterations)
    return str(Verifier(iterations, salt, hashlib.sha256(keys.client).digest(), keys.server))


class PasswordSeal:
    """Encrypts passwords with the key of a file."""

    def __init__(self, key: bytes) -> None:
        self._cipher = AESGCM(key)

    @classmethod
    def read(cls, path: Path) -> "PasswordSeal":
        """Load the encryption key from a file. Raises ConfigError."""
        try:
            key = bytes.fromhex(path.read_text().strip())
        except OSError as error:
            raise ConfigError(f"--password-key-file: cannot read {path}: {error.strerror}") from None
        except ValueError:
            key = b""
        if len(key) != _KEY_BYTES:
            raise ConfigError(f"--password-key-file: {path} does not hold 64 hexadecimal digits (openssl rand -hex 32)")
        return cls(key)

    def seal(self, password: str, role: str) -> str:
        """Return the password as the log keeps it."""
        nonce = os.urandom(_NONCE_BYTES)
        return base64.b64encode(nonce + self._cipher.encrypt(nonce, password.encode(), role.encode())).decode()

    def open(self, sealed: str, role: str) -> str:
        """Decrypt a role's password. Raises NeonError if it was encrypted with another key."""
        content = base64.b64decode(sealed)
        try:
            return self._cipher.decrypt(content[:_NONCE_BYTES], content[_NONCE_BYTES:], role.encode()).decode()
        except InvalidTag:
            raise NeonError(
                f"the password of role {role} was encrypted with another key: give this control plane the key file of the "
                "others, or reset the password"
            ) from None
