"""The ClientHello parser: real messages on every prefix, in any records, and damaged ones."""

import ssl
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neon_services.ground.errors import ProtocolViolation
from neon_services.proxy.tcp.client_hello import read_hello, server_name


def real_hello(name: str | None, *, tls12: bool = False) -> bytes:
    """What OpenSSL sends first."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["postgresql"])
    if tls12:
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = context.wrap_bio(incoming, outgoing, server_hostname=name)
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    return outgoing.read()


def name_in(received: bytes) -> str | None:
    hello = read_hello(received)
    assert isinstance(hello, bytes)
    return server_name(hello)


@pytest.mark.parametrize("tls12", [False, True])
@pytest.mark.parametrize("name", ["ep-quiet-lake-12345678.db.example.test", "EP-X.db.test", None])
def test_names_are_read_and_no_prefix_is_enough(name: str | None, tls12: bool) -> None:
    received = real_hello(name, tls12=tls12)
    for length in range(len(received)):
        needed = read_hello(received[:length])
        assert isinstance(needed, int) and length < needed <= len(received)
    expected = name and name.lower()
    assert name_in(received) == expected
    assert name_in(received + b"more") == expected


@given(st.lists(st.integers(1, 400), max_size=8))
def test_records_of_any_size(sizes: list[int]) -> None:
    message = HELLO[5:]
    records, at = b"", 0
    for size in [*sizes, len(message)]:
        part = message[at : at + size]
        if part:
            records += b"\x16\x03\x01" + struct.pack("!H", len(part)) + part
        at += size
    assert name_in(records) == "ep-x.db.test"
    assert isinstance(read_hello(records[:-1]), int)


HELLO = real_hello("ep-x.db.test")


@given(st.integers(0, len(HELLO) - 1), st.integers(0, 255), st.binary(max_size=20))
def test_damaged_messages_are_refused_or_read(at: int, byte: int, tail: bytes) -> None:
    damaged = HELLO[:at] + bytes([byte]) + HELLO[at + 1 :] + tail
    try:
        hello = read_hello(damaged)
        if isinstance(hello, bytes):
            server_name(hello)
    except ProtocolViolation:
        pass


@given(st.binary(max_size=300))
def test_any_bytes(data: bytes) -> None:
    for parse in (read_hello, server_name):
        try:
            parse(data)
        except ProtocolViolation:
            pass


@pytest.mark.parametrize(
    "wrong", [b"GET / HTTP/1.1\r\n", b"\x16\x03\x01\x00\x00", b"\x15\x03\x01\x00\x02\x02\x28", b"\x16\x03\x01\x00\x02\x02\x28"]
)
def test_what_is_no_hello_is_refused(wrong: bytes) -> None:
    with pytest.raises(ProtocolViolation):
        read_hello(wrong)


def test_an_endless_hello_is_refused() -> None:
    record = b"\x16\x03\x01" + struct.pack("!H", 16_000)
    first = record + b"\x01\xff\xff\xff" + bytes(15_996)
    assert isinstance(read_hello(first), int)
    with pytest.raises(ProtocolViolation, match="longer"):
        read_hello(first + (record + bytes(16_000)) * 4)
