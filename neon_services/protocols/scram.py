"""SCRAM-SHA-256, both sides, sans-IO (RFC 5802 and 7677), as Postgres speaks it: without a user's name of its own.

Invariant: the proof is useless to whoever does not know the verifier, and a server that does not know it is found out.
"""

import base64
import binascii
import hashlib
import hmac
import os
import re
import stringprep
import unicodedata
from dataclasses import dataclass
from typing import Self

from neon_services.ground.errors import ProtocolViolation

MECHANISM = "SCRAM-SHA-256"
BOUND_MECHANISM = "SCRAM-SHA-256-PLUS"
_NO_CHANNEL_BINDING, _CHANNEL_BINDING = "n,,", "p=tls-server-end-point,,"
#: Postgres's default is 4,096. A server must not keep us busy for minutes.
_MAX_ITERATIONS = 1_000_000
_PROHIBITED = (
    stringprep.in_table_c12,
    stringprep.in_table_c21_c22,
    stringprep.in_table_c3,
    stringprep.in_table_c4,
    stringprep.in_table_c5,
    stringprep.in_table_c6,
    stringprep.in_table_c7,
    stringprep.in_table_c8,
    stringprep.in_table_c9,
)


def prepare_password(password: str) -> bytes:
    """SASLprep (RFC 4013). A password that it forbids is taken as it is, because Postgres does so."""
    if password.isascii():
        return password.encode()
    spaced = "".join(" " if stringprep.in_table_c12(char) else char for char in password if not stringprep.in_table_b1(char))
    prepared = unicodedata.ucd_3_2_0.normalize("NFKC", spaced)
    forbidden = any(test(char) for char in prepared for test in (*_PROHIBITED, stringprep.in_table_a1))
    right_to_left = any(map(stringprep.in_table_d1, prepared))
    mixed = right_to_left and (
        any(map(stringprep.in_table_d2, prepared))
        or not (stringprep.in_table_d1(prepared[0]) and stringprep.in_table_d1(prepared[-1]))
    )
    return (password if forbidden or mixed or not prepared else prepared).encode("utf-8", "surrogatepass")


@dataclass(frozen=True, slots=True, repr=False)
class Keys:
    """The client and server keys of a password. For their verifier, they are as good as the password."""

    client: bytes
    server: bytes

    @classmethod
    def of(cls, password: str, salt: bytes, iterations: int) -> Self:
        """Derive the keys from a password. This takes milliseconds of CPU time."""
        salted = hashlib.pbkdf2_hmac("sha256", prepare_password(password), salt, iterations)
        return cls(_hmac(salted, b"Client Key"), _hmac(salted, b"Server Key"))


@dataclass(frozen=True, slots=True, repr=False)
class Verifier:
    """The SCRAM verifier that pg_authid stores of a password."""

    iterations: int
    salt: bytes
    stored_key: bytes
    server_key: bytes

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a verifier in the format of pg_authid. Raises ValueError."""
        found = re.fullmatch(r"SCRAM-SHA-256\$(\d{1,10}):([^$]+)\$([^:]+):(.+)", text)
        if found is None:
            raise ValueError("not a SCRAM verifier")
        return cls(int(found[1]), *(base64.b64decode(part, validate=True) for part in found.groups()[1:]))

    @classmethod
    def mock(cls, salt: bytes) -> Self:
        """Return a verifier that no password matches."""
        return cls(4096, salt, os.urandom(32), os.urandom(32))

    def keys_of(self, password: str) -> Keys | None:
        """Return the password's keys, or None if the password is wrong. This takes milliseconds of CPU time."""
        keys = Keys.of(password, self.salt, min(max(self.iterations, 1), _MAX_ITERATIONS))
        return keys if hmac.compare_digest(hashlib.sha256(keys.client).digest(), self.stored_key) else None

    def __str__(self) -> str:
        return f"{MECHANISM}${self.iterations}:{_encode(self.salt)}${_encode(self.stored_key)}:{_encode(self.server_key)}"


class ScramServer:
    """The server's side of one exchange: offer ``mechanisms``, send what ``challenge`` returns, then ``check`` the proof."""

    def __init__(self, verifier: Verifier, binding: bytes | None) -> None:
        """Start an exchange. ``binding`` is the hash of the TLS certificate that the client has seen, if there is one."""
        self._verifier, self._binding = verifier, binding
        self.mechanisms = (MECHANISM,) if binding is None else (BOUND_MECHANISM, MECHANISM)
        self._nonce, self._channel, self._said = "", b"", b""

    def challenge(self, mechanism: str, first: bytes) -> bytes:
        """The answer to the client's first message. Raises ProtocolViolation."""
        flag, _, rest = first.partition(b",,")
        header, nonce = f"{flag.decode('latin-1')},,", _fields(rest).get("r", "")
        if mechanism not in self.mechanisms or not rest.startswith(b"n=") or not re.fullmatch(r"[!-~]+", nonce):
            raise ProtocolViolation("malformed SCRAM message")
        # "y" says that the client saw no offer of channel binding: if there was one, it was removed on the way
        unbound = (_NO_CHANNEL_BINDING, "y,,") if self._binding is None else (_NO_CHANNEL_BINDING,)
        if header not in ((_CHANNEL_BINDING,) if mechanism == BOUND_MECHANISM else unbound):
            raise ProtocolViolation("SCRAM channel binding negotiation error")
        self._channel = header.encode() + (self._binding or b"" if mechanism == BOUND_MECHANISM else b"")
        self._nonce = nonce + _encode(os.urandom(18))
        answer = f"r={self._nonce},s={_encode(self._verifier.salt)},i={self._verifier.iterations}".encode()
        self._said = rest + b"," + answer
        return answer

    def check(self, final: bytes) -> tuple[Keys, bytes] | None:
        """The client's keys and the server's last message; None for a wrong password. Raises ProtocolViolation."""
        without_proof, _, encoded = final.rpartition(b",p=")
        fields = _fields(without_proof)
        try:
            proof = base64.b64decode(encoded, validate=True)
        except ValueError:
            proof = b""
        if not self._nonce or fields.get("r") != self._nonce or len(proof) != hashlib.sha256().digest_size:
            raise ProtocolViolation("malformed SCRAM message")
        if fields.get("c") != _encode(self._channel):
            raise ProtocolViolation("SCRAM channel binding check failed")
        said, verifier = self._said + b"," + without_proof, self._verifier
        client_key = _xor(proof, _hmac(verifier.stored_key, said))
        if not hmac.compare_digest(hashlib.sha256(client_key).digest(), verifier.stored_key):
            return None
        return Keys(client_key, verifier.server_key), f"v={_encode(_hmac(verifier.server_key, said))}".encode()


def keys_of_exchange(verifier: Verifier, first: bytes, challenge: bytes, final: bytes) -> Keys:
    """The client's keys, from an exchange that another server has accepted. Raises ValueError."""
    without_proof, _, proof = final.rpartition(b",p=")
    said = b",".join((first.partition(b",,")[2], challenge, without_proof))
    return Keys(_xor(base64.b64decode(proof), _hmac(verifier.stored_key, said)), verifier.server_key)


class ScramClient:
    """The client's side of one exchange: send ``first``, then what ``answer`` returns, then ``check`` the server's last
    message.
    """

    def __init__(self, password: "str | Keys", *, user: str = "", nonce: str | None = None) -> None:
        self._password = password
        self._nonce = nonce or base64.b64encode(os.urandom(18)).decode()
        self._bare = f"n={user},r={self._nonce}"
        self._signature = b""
        self.server_is_known = False  #: the server has proven that it knows the password's verifier

    @property
    def first(self) -> bytes:
        """The client's first message."""
        return (_NO_CHANNEL_BINDING + self._bare).encode()

    def answer(self, challenge: bytes) -> bytes:
        """The proof for the server's first message. Takes milliseconds of processor time. Raises ProtocolViolation."""
        fields = _fields(challenge)
        try:
            nonce, salt, iterations = fields["r"], base64.b64decode(fields["s"], validate=True), int(fields["i"])
        except (KeyError, ValueError, binascii.Error):
            raise ProtocolViolation("the server's SCRAM challenge is malformed") from None
        if not nonce.startswith(self._nonce) or len(nonce) == len(self._nonce) or not 0 < iterations <= _MAX_ITERATIONS:
            raise ProtocolViolation("the server's SCRAM challenge is not an answer to ours")
        keys = self._password if isinstance(self._password, Keys) else Keys.of(self._password, salt, iterations)
        without_proof = f"c={_encode(_NO_CHANNEL_BINDING.encode())},r={nonce}"
        said = b",".join((self._bare.encode(), challenge, without_proof.encode()))
        self._signature = _hmac(keys.server, said)
        return f"{without_proof},p={_encode(_xor(keys.client, _hmac(hashlib.sha256(keys.client).digest(), said)))}".encode()

    def check(self, final: bytes) -> None:
        """Whether the server knows the password's verifier. Raises ProtocolViolation."""
        expected = base64.b64encode(self._signature)
        if not self._signature or not hmac.compare_digest(_fields(final).get("v", "").encode(), expected):
            raise ProtocolViolation("the server does not know the password's verifier: server authentication failed")
        self.server_is_known = True


def _encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _xor(one: bytes, other: bytes) -> bytes:
    return bytes(a ^ b for a, b in zip(one, other, strict=True))


def _hmac(key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, "sha256")


def _fields(text: bytes) -> dict[str, str]:
    return {part[:1]: part[2:] for part in text.decode("utf-8", "replace").split(",") if part[1:2] == "="}
