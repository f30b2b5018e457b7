"""The extended query protocol, sans-IO, for commands without parameters: how many client libraries ask for a COPY stream.

Invariant: answers are Postgres's, one per message and in order. After an error everything up to the next Sync is skipped.
"""

import struct

from neon_services.protocols.pgwire import ServerError, message

PARSE, BIND, DESCRIBE, EXECUTE, CLOSE, FLUSH, SYNC = b"PBDECHS"
MESSAGES = frozenset((PARSE, BIND, DESCRIBE, EXECUTE, CLOSE, FLUSH, SYNC))

_PARSE_COMPLETE, _BIND_COMPLETE, _CLOSE_COMPLETE = message(b"1"), message(b"2"), message(b"3")
_NO_PARAMETERS, _NO_DATA = message(b"t", struct.pack("!h", 0)), message(b"n")
_STATEMENT, _PORTAL = b"SP"


class PreparedCommands:
    """The prepared statements and portals of one connection."""

    def __init__(self) -> None:
        self._statements: dict[bytes, str] = {}
        self._portals: dict[bytes, str] = {}
        self.skipping = False  #: messages are skipped, because there was an error since the last Sync

    def answer(self, tag: int, body: bytes) -> bytes:
        """Return the response that Postgres gives to any message except Execute. Raises ServerError."""
        try:
            if tag == PARSE:
                return self._parse(*body.split(b"\0", 2))
            if tag == BIND:
                return self._bind(*body.split(b"\0", 2))
            if tag == DESCRIBE:
                self._look_up(body[0], body[1:-1])
                return _NO_PARAMETERS + _NO_DATA if body[0] == _STATEMENT else _NO_DATA
            if tag == CLOSE:
                (self._statements if body[0] == _STATEMENT else self._portals).pop(body[1:-1], None)
                return _CLOSE_COMPLETE
            if tag == SYNC:
                self.skipping = False
                self._portals.clear()  # they end with their transaction
            return b""
        except (TypeError, IndexError, struct.error) as error:
            raise ServerError("08P01", f"invalid format of message {chr(tag)!r}") from error

    def to_execute(self, body: bytes) -> str:
        """The command that an Execute message means. Raises ServerError."""
        return self._look_up(_PORTAL, body.split(b"\0", 1)[0])

    def _parse(self, name: bytes, sql: bytes, types: bytes) -> bytes:
        if struct.unpack_from("!h", types) != (0,):
            raise ServerError("0A000", "commands with parameters are not served here")
        if name and name in self._statements:
            raise ServerError("42P05", f'prepared statement "{name.decode("utf-8", "replace")}" already exists')
        self._statements[name] = sql.decode("utf-8", "replace")
        return _PARSE_COMPLETE

    def _bind(self, portal: bytes, statement: bytes, rest: bytes) -> bytes:
        (formats,) = struct.unpack_from("!h", rest)
        (parameters,) = struct.unpack_from("!h", rest, 2 + 2 * formats)
        if parameters:
            raise ServerError("08P01", f"bind message supplies {parameters} parameters, but the prepared statement requires 0")
        self._portals[portal] = self._look_up(_STATEMENT, statement)
        return _BIND_COMPLETE

    def _look_up(self, kind: int, name: bytes) -> str:
        found = (self._statements if kind == _STATEMENT else self._portals).get(name)
        if found is None:
            sqlstate, what = ("26000", "prepared statement") if kind == _STATEMENT else ("34000", "portal")
            raise ServerError(sqlstate, f'{what} "{name.decode("utf-8", "replace")}" does not exist')
        return found
