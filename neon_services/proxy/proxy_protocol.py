"""The header in which a load balancer names the client of a connection: HAProxy's PROXY protocol, versions 1 and 2. Pure."""

import ipaddress
import re
from dataclasses import dataclass

from neon_services.ground.errors import ProtocolViolation

V1_MAX_BYTES = 107
V2_MAX_BYTES = 4096  # with the extensions that some balancers append, which are skipped
_V1, _V2 = b"PROXY ", b"\r\n\r\n\0\r\nQUIT\n"
_V1_LINE = re.compile(rb"PROXY (?:UNKNOWN.*|TCP(?P<version>[46]) (?P<client>[0-9a-fA-F.:]+) [0-9a-fA-F.:]+ \d{1,5} \d{1,5})")
_V2_FIXED_BYTES = 16
_V2_LOCAL, _V2_PROXY = 0x20, 0x21
_V2_UNSPECIFIED = 0x00
_V2_ADDRESS_BYTES = {0x11: 4, 0x21: 16}  # TCP over IPv4 and over IPv6


@dataclass(frozen=True)
class Header:
    """A complete PROXY protocol header."""

    length: int
    client: str | None  #: None for the balancer's own connection, such as a health check


def read_header(seen: bytes) -> Header | int:
    """Return the header at the beginning of ``seen``, or else how many bytes it has at least. Raises ProtocolViolation."""
    if _V1.startswith(seen[: len(_V1)]):
        return _read_v1(seen)
    if _V2.startswith(seen[: len(_V2)]):
        return _read_v2(seen)
    raise ProtocolViolation("the connection does not begin with a PROXY protocol header")


def _read_v1(seen: bytes) -> Header | int:
    line, end, _ = seen[:V1_MAX_BYTES].partition(b"\r\n")
    if not end and len(seen) < V1_MAX_BYTES:
        return len(seen) + 1
    if not end or not (found := _V1_LINE.fullmatch(line)):
        raise ProtocolViolation(f"the PROXY protocol header is malformed: {line!r}")
    if found["client"] is None:
        return Header(len(line + end), None)
    try:
        client = (ipaddress.IPv4Address if found["version"] == b"4" else ipaddress.IPv6Address)(found["client"].decode())
    except ValueError as error:
        raise ProtocolViolation(f"the PROXY protocol header has an invalid address: {error}") from error
    return Header(len(line + end), _text(client))


def _read_v2(seen: bytes) -> Header | int:
    if len(seen) < _V2_FIXED_BYTES:
        return _V2_FIXED_BYTES
    command, family, length = seen[12], seen[13], _V2_FIXED_BYTES + int.from_bytes(seen[14:16], "big")
    if command not in (_V2_LOCAL, _V2_PROXY):
        raise ProtocolViolation(f"the PROXY protocol header has the unknown version or command {command:#04x}")
    if length > V2_MAX_BYTES:
        raise ProtocolViolation(f"the PROXY protocol header has {length} bytes, and {V2_MAX_BYTES} are allowed")
    if len(seen) < length:
        return length
    if command == _V2_LOCAL or family == _V2_UNSPECIFIED:
        return Header(length, None)
    size = _V2_ADDRESS_BYTES.get(family)
    if size is None or length < _V2_FIXED_BYTES + 2 * size + 4:
        raise ProtocolViolation("the PROXY protocol header does not have the addresses of a TCP connection")
    return Header(length, _text(ipaddress.ip_address(seen[_V2_FIXED_BYTES : _V2_FIXED_BYTES + size])))


def _text(address: ipaddress.IPv4Address | ipaddress.IPv6Address) -> str:
    """Format an address, as IPv4 if it is mapped.

    A balancer that listens on ``[::]`` names IPv4 clients in IPv6's notation.
    """
    return str(getattr(address, "ipv4_mapped", None) or address)
