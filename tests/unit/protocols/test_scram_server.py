"""The server's side of SCRAM, against our client. ``test_pooler.py`` has libpq as the client."""

import base64
import hashlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neon_services.ground.errors import ProtocolViolation
from neon_services.protocols.scram import BOUND_MECHANISM, MECHANISM, Keys, ScramClient, ScramServer, Verifier

KEYS = Keys.of("pencil", b"salt", 4096)
VERIFIER = Verifier(4096, b"salt", hashlib.sha256(KEYS.client).digest(), KEYS.server)


def log_in(password, binding=None):
    client, server = ScramClient(password), ScramServer(Verifier.parse(str(VERIFIER)), binding)
    proven = server.check(client.answer(server.challenge(MECHANISM, client.first)))
    if proven is not None:
        client.check(proven[1])
    return proven and proven[0]


def test_the_keys_that_a_login_reveals_log_in_again():
    assert log_in(log_in("pencil", b"certificate")) == KEYS
    assert log_in("pen") is None
    assert log_in(Keys(VERIFIER.stored_key, VERIFIER.server_key)) is None  # the verifier itself is no password


@pytest.mark.parametrize(
    ("mechanism", "header", "binding"),
    [
        (MECHANISM, "y,,", b"certificate"),  # the offer of channel binding was removed on the way
        (MECHANISM, "p=tls-server-end-point,,", b"certificate"),
        (BOUND_MECHANISM, "n,,", b"certificate"),
        (BOUND_MECHANISM, "p=tls-unique,,", b"certificate"),
        (BOUND_MECHANISM, "p=tls-server-end-point,,", None),
    ],
)
def test_channel_binding_cannot_be_downgraded(mechanism, header, binding):
    with pytest.raises(ProtocolViolation):
        ScramServer(VERIFIER, binding).challenge(mechanism, f"{header}n=,r=abc".encode())


def test_a_proof_for_another_certificate_is_refused():
    server = ScramServer(VERIFIER, b"ours")
    nonce = server.challenge(BOUND_MECHANISM, b"p=tls-server-end-point,,n=,r=abc").split(b",")[0]

    def final(certificate):
        channel = base64.b64encode(b"p=tls-server-end-point,," + certificate)
        return b"c=" + channel + b"," + nonce + b",p=" + base64.b64encode(bytes(32))

    assert server.check(final(b"ours")) is None
    with pytest.raises(ProtocolViolation, match="channel binding check failed"):
        server.check(final(b"theirs"))


@given(st.binary(), st.binary())
def test_nonsense_is_a_violation(first, final):
    server = ScramServer(VERIFIER, None)
    with pytest.raises(ProtocolViolation):
        server.challenge(MECHANISM, b"n,,n=,r=" + first)
        server.check(final)
