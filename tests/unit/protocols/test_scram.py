"""The client's side of SCRAM-SHA-256, by the example of RFC 7677, and SASLprep by those of RFC 4013."""

import pytest

from neon_services.ground.errors import ProtocolViolation
from neon_services.protocols.scram import ScramClient, prepare_password

NONCE = "rOprNGfwEbeRWgbNEkqO"
CHALLENGE = f"r={NONCE}%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,s=W22ZaJ0SNY7soEsUEjb6gQ==,i=4096".encode()
PROOF = f"c=biws,r={NONCE}%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=".encode()
FINAL = b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="


def test_the_example_of_the_rfc() -> None:
    client = ScramClient("pencil", user="user", nonce=NONCE)
    assert client.first == f"n,,n=user,r={NONCE}".encode()
    assert client.answer(CHALLENGE) == PROOF
    assert not client.server_is_known
    client.check(FINAL)
    assert client.server_is_known
    for wrong in (FINAL.replace(b"6", b"7"), b"", b"v=", b"e=other-error"):
        with pytest.raises(ProtocolViolation, match="server authentication failed"):
            client.check(wrong)


def test_a_server_must_prove_itself_after_the_exchange_only() -> None:
    with pytest.raises(ProtocolViolation):
        ScramClient("pencil").check(b"v=")


@pytest.mark.parametrize(
    "challenge",
    [
        b"",
        b"r=,s=,i=",
        CHALLENGE.replace(b"rOpr", b"xOpr"),
        CHALLENGE.replace(b"%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0", b""),
        CHALLENGE.replace(b"4096", b"0"),
        CHALLENGE.replace(b"4096", b"999999999"),
        CHALLENGE.replace(b"W22", b"?"),
        CHALLENGE[:30],
    ],
)
def test_challenges_that_make_no_sense_get_no_proof(challenge: bytes) -> None:
    with pytest.raises(ProtocolViolation):
        ScramClient("pencil", nonce=NONCE).answer(challenge)


@pytest.mark.parametrize(
    ("password", "prepared"),
    [
        ("user", "user"),
        ("USER\x07", "USER\x07"),
        ("I\u00adX", "IX"),
        ("\u00aa", "a"),
        ("\u2168", "IX"),
        ("a\u00a0b", "a b"),
        ("\u0627\u0031", "\u0627\u0031"),  # forbidden: taken as it is
        ("x\u00aa\u0007", "x\u00aa\u0007"),
    ],
)
def test_passwords_are_prepared_as_postgres_does(password: str, prepared: str) -> None:
    assert prepare_password(password) == prepared.encode()
