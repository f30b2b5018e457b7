"""The server's name in a TLS ClientHello, sans-IO.

Invariant: nothing is decided before the whole message is there, and no bytes, however wrong, raise anything but
ProtocolViolation. What else the message says is between the client and whoever ends TLS.
"""

from neon_services.ground.errors import ProtocolViolation

MAX_HELLO_BYTES = 64 * 1024
_HANDSHAKE_RECORD, _CLIENT_HELLO = 22, 1
_RECORD_HEADER_BYTES, _MESSAGE_HEADER_BYTES = 5, 4
_MAX_RECORD_BYTES = 16 * 1024
_VERSION_AND_RANDOM_BYTES = 2 + 32
_SERVER_NAME, _HOST_NAME = 0, 0


class _Fields:
    """Reads length-prefixed fields from untrusted bytes."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def take(self, count: int) -> bytes:
        taken = self._data[self._at : self._at + count]
        if len(taken) != count:
            raise ProtocolViolation("the ClientHello ends in the middle of a field")
        self._at += count
        return taken

    def number(self, size: int) -> int:
        return int.from_bytes(self.take(size), "big")

    def vector(self, length_size: int) -> bytes:
        return self.take(self.number(length_size))

    def __bool__(self) -> bool:
        return self._at < len(self._data)


def read_hello(received: bytes) -> bytes | int:
    """Return the ClientHello at the front of a connection, or else how many bytes are needed before another try.

    It may be spread over several records. Raises ProtocolViolation.
    """
    message = bytearray()
    at = 0
    while True:
        if len(received) < at + _RECORD_HEADER_BYTES:
            return at + _RECORD_HEADER_BYTES
        length = int.from_bytes(received[at + 3 : at + _RECORD_HEADER_BYTES], "big")
        if received[at] != _HANDSHAKE_RECORD or received[at + 1] != 3 or not 0 < length <= _MAX_RECORD_BYTES:
            raise ProtocolViolation("expected a TLS handshake")
        at += _RECORD_HEADER_BYTES + length
        if at > MAX_HELLO_BYTES:
            raise ProtocolViolation(f"the ClientHello is longer than {MAX_HELLO_BYTES} bytes")
        if len(received) < at:
            return at
        message += received[at - length : at]
        if message[0] != _CLIENT_HELLO:
            raise ProtocolViolation("expected a ClientHello")
        if len(message) >= _MESSAGE_HEADER_BYTES:
            end = _MESSAGE_HEADER_BYTES + int.from_bytes(message[1:_MESSAGE_HEADER_BYTES], "big")
            if len(message) >= end:
                return bytes(message[_MESSAGE_HEADER_BYTES:end])


def server_name(hello: bytes) -> str | None:
    """Return the host that the client wants, in lower case, or None when it does not say. Raises ProtocolViolation."""
    fields = _Fields(hello)
    fields.take(_VERSION_AND_RANDOM_BYTES)
    fields.vector(1)  # session id
    fields.vector(2)  # cipher suites
    fields.vector(1)  # compression methods
    if not fields:
        return None
    extensions = _Fields(fields.vector(2))
    while extensions:
        kind, content = extensions.number(2), extensions.vector(2)
        if kind == _SERVER_NAME:
            names = _Fields(_Fields(content).vector(2))
            while names:
                name_kind, name = names.number(1), names.vector(2)
                if name_kind == _HOST_NAME:
                    return name.decode("ascii", "replace").lower()
    return None
