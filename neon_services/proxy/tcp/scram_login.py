"""The proxy as the SCRAM server of a pooled client, because PgBouncer cannot bind the exchange to TLS.

A correct proof reveals the client's key, with which the proxy then logs in at the pooler.

Invariant: the key lives for that one login, and is stored nowhere.
"""

import base64
import functools
import hashlib
import struct

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.x509 import load_der_x509_certificate

from neon_services.ground.errors import ProtocolViolation
from neon_services.protocols import pgwire
from neon_services.protocols.scram import Keys, ScramServer, Verifier
from neon_services.proxy.https.cleartext import read_response
from neon_services.proxy.naming import Startup
from neon_services.proxy.refusals import Refusal, wrong_password
from neon_services.proxy.relay import Opening
from neon_services.proxy.tcp.channel import Channel

_SASL, _SASL_CONTINUE, _SASL_FINAL = 10, 11, 12
_CERTIFICATE, _OTHER_PARAMETERS_BYTES = b"neon_proxy.certificate", 64


@functools.lru_cache(maxsize=4)
def channel_binding(certificate: bytes) -> bytes | None:
    """Return RFC 5929's tls-server-end-point, or None for a certificate whose signature names no hash."""
    try:
        algorithm = load_der_x509_certificate(certificate).signature_hash_algorithm
    except (ValueError, UnsupportedAlgorithm):
        return None
    if algorithm is None:
        return None
    return hashlib.new("sha256" if algorithm.name in ("md5", "sha1") else algorithm.name, certificate).digest()


def with_certificate(startup: Startup, certificate: bytes) -> Startup:
    """Tell Postgres which certificate the client sees, so that it can bind the login to it (channel_binding.c)."""
    if channel_binding(certificate) is None:
        return startup
    packet = startup.packet_with(_CERTIFICATE, encoded := base64.b64encode(certificate))
    is_too_long = len(packet) > pgwire.MAX_STARTUP_BYTES - _OTHER_PARAMETERS_BYTES
    return startup if is_too_long else Startup(packet, startup.parameters | {_CERTIFICATE: encoded}, startup.options)


async def authenticate(client: Channel | Opening, role: str, verifier: Verifier, binding: bytes | None) -> Keys:
    """Run the SCRAM exchange up to AuthenticationOk, and return the client's keys. Raises Refusal, ConnectionResetError."""

    def say(code: int, content: bytes) -> None:
        client.write(pgwire.message(b"R", struct.pack("!i", code) + content))

    exchange = ScramServer(verifier, binding)
    try:
        say(_SASL, "\0".join((*exchange.mechanisms, "", "")).encode())
        mechanism, _, rest = (await read_response(client.read)).partition(b"\0")
        say(_SASL_CONTINUE, exchange.challenge(mechanism.decode("latin-1"), rest[4:]))
        proven = exchange.check(await read_response(client.read))
    except ProtocolViolation as error:
        raise Refusal(str(error), "client", "08P01") from error
    if proven is None:
        raise wrong_password(role)
    say(_SASL_FINAL, proven[1])
    return proven[0]
