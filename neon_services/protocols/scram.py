"""SCRAM-SHA-256, the client's side, sans-IO (RFC 5802 and 7677), as Postgres speaks it: without a user's name of its own.

Invariant: the proof is useless to whoever does not know the verifier, and a server that does not know it is found out.
"""

import base64
import binascii
import hashlib
import hmac
import os
import stringprep
import unicodedata

from neon_services.ground.errors import ProtocolViolation

MECHANISM = "SCRAM-SHA-256"
_NO_CHANNEL_BINDING = "n,,"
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


class ScramClient:
    """One exchange: send ``first``, then what ``answer`` returns, then ``check`` what the server says last."""

    def __init__(self, password: str, *, user: str = "", nonce: str | None = None) -> None:
        self._password = password
        self._nonce = nonce or base64.b64encode(os.urandom(18)).decode()
        self._bare = f"n={user},r={self._nonce}"
        self._signature = b""
        self.server_is_known = False  #: it has proven that it knows the password's verifier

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
        salted = hashlib.pbkdf2_hmac("sha256", prepare_password(self._password), salt, iterations)
        without_proof = f"c={base64.b64encode(_NO_CHANNEL_BINDING.encode()).decode()},r={nonce}"
        said = b",".join((self._bare.encode(), challenge, without_proof.encode()))
        client_key = _hmac(salted, b"Client Key")
        signature = _hmac(hashlib.sha256(client_key).digest(), said)
        self._signature = _hmac(_hmac(salted, b"Server Key"), said)
        proof = bytes(a ^ b for a, b in zip(client_key, signature, strict=True))
        return f"{without_proof},p={base64.b64encode(proof).decode()}".encode()

    def check(self, final: bytes) -> None:
        """Whether the server knows the password's verifier. Raises ProtocolViolation."""
        expected = base64.b64encode(self._signature)
        if not self._signature or not hmac.compare_digest(_fields(final).get("v", "").encode(), expected):
            raise ProtocolViolation("the server does not know the password's verifier: server authentication failed")
        self.server_is_known = True


def _hmac(key: bytes, text: bytes) -> bytes:
    return hmac.digest(key, text, "sha256")


def _fields(text: bytes) -> dict[str, str]:
    return {part[:1]: part[2:] for part in text.decode("utf-8", "replace").split(",") if part[1:2] == "="}
