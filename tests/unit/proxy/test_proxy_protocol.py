"""The PROXY protocol's header, on every prefix."""

import ipaddress
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from neon_services.ground.errors import ProtocolViolation
from neon_services.proxy.proxy_protocol import V2_MAX_BYTES, Header, read_header

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"


def v2(command: int, family: int, *addresses: str, more: bytes = b"") -> bytes:
    body = b"".join(ipaddress.ip_address(address).packed for address in addresses) + more
    return SIGNATURE + struct.pack("!BBH", command, family, len(body)) + body


PORTS = struct.pack("!HH", 50000, 5432)
LONGEST = "ffff:" * 7 + "ffff"
HEADERS = [
    (b"PROXY TCP4 192.0.2.7 192.0.2.1 50000 5432\r\n", "192.0.2.7"),
    (b"PROXY TCP6 2001:DB8:0::7 2001:db8::1 50000 5432\r\n", "2001:db8::7"),
    (b"PROXY TCP6 ::ffff:192.0.2.7 ::1 1 2\r\n", "192.0.2.7"),
    (b"PROXY UNKNOWN\r\n", None),
    (f"PROXY UNKNOWN {LONGEST} {LONGEST} 65535 65535\r\n".encode(), None),
    (v2(0x21, 0x11, "192.0.2.7", "192.0.2.1", more=PORTS), "192.0.2.7"),
    (v2(0x21, 0x11, "192.0.2.7", "192.0.2.1", more=PORTS + b"\x04\x01\x00" + bytes(256)), "192.0.2.7"),
    (v2(0x21, 0x21, "2001:db8::7", "2001:db8::1", more=PORTS), "2001:db8::7"),
    (v2(0x21, 0x21, "::ffff:192.0.2.7", "::1", more=PORTS), "192.0.2.7"),
    (v2(0x21, 0x00), None),
    (v2(0x20, 0x00), None),
    (v2(0x20, 0x11, "192.0.2.7", "192.0.2.1", more=PORTS), None),
]


@pytest.mark.parametrize(("header", "client"), HEADERS)
def test_a_header_is_read_at_its_last_byte_and_no_further(header: bytes, client: str | None) -> None:
    for length in range(len(header)):
        needed = read_header(header[:length])
        assert isinstance(needed, int) and length < needed <= len(header)
    assert read_header(header) == read_header(header + b"\r\n" + header) == Header(len(header), client)


@pytest.mark.parametrize(
    ("seen", "words"),
    [
        (b"\0", "does not begin"),
        (b"POST", "does not begin"),
        (SIGNATURE[:-1] + b"x", "does not begin"),
        (b"PROXY UNKNOWN" + b" " * 94, "malformed"),
        (b"PROXY TCP4 192.0.2.7 192.0.2.1 1\r\n", "malformed"),
        (b"PROXY TCP6 fe80::1%eth0 ::1 1 2\r\n", "malformed"),
        (b"PROXY TCP4 192.0.2.256 192.0.2.1 1 2\r\n", "invalid address"),
        (b"PROXY TCP4 ::1 ::1 1 2\r\n", "invalid address"),
        (v2(0x31, 0x11), "unknown version"),
        (v2(0x21, 0x11, "192.0.2.7", "192.0.2.1"), "addresses of a TCP connection"),
        (v2(0x21, 0x12, "192.0.2.7", "192.0.2.1", more=PORTS), "addresses of a TCP connection"),
        (SIGNATURE + b"\x21\x11\xff\xff", "4096 are allowed"),
    ],
)
def test_anything_else_is_refused(seen: bytes, words: str) -> None:
    with pytest.raises(ProtocolViolation, match=words):
        read_header(seen)


@given(st.sampled_from(HEADERS), st.integers(0, 60), st.binary(max_size=120))
def test_a_damaged_header_never_needs_more_than_the_limit(example: tuple[bytes, object], kept: int, rest: bytes) -> None:
    seen = example[0][:kept] + rest
    try:
        found = read_header(seen)
    except ProtocolViolation:
        return
    assert len(seen) < found <= V2_MAX_BYTES if isinstance(found, int) else found.length <= len(seen)
