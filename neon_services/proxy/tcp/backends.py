"""The proxy's side of a login at a compute or its pooler: with a credential of the client, or by passing the exchange on."""

import asyncio
import ipaddress
import logging
from contextlib import ExitStack
from dataclasses import replace

from neon_services.ground.errors import NeonError, ProtocolViolation
from neon_services.ground.tls import HANDSHAKE_TIMEOUT_S
from neon_services.protocols import pgwire
from neon_services.protocols.pgclient import Authentication, Credential, Md5Secret
from neon_services.protocols.scram import Verifier, keys_of_exchange
from neon_services.proxy import refusals
from neon_services.proxy.computes import Link, connect_in_clear, open_link
from neon_services.proxy.control_plane import Compute
from neon_services.proxy.https.cleartext import read_response
from neon_services.proxy.refusals import Refusal
from neon_services.proxy.tcp.channel import Channel
from neon_services.proxy.tcp.native_relay import take_from_loop

log = logging.getLogger(__name__)

LOGIN_TIMEOUT_S = 15.0
_SECRET_TAG, _CLEAR_TAG = ord("^"), b"_"  # neon_native/proxy/marks.h
_LOGIN_MAX_BYTES = 1 << 20
_OK, _SASL_FINAL = 0, 12  # the client answers all other requests for authentication
_SERVER_STOPS = ("57P01", "57P02", "57P03")
_WRONG_PASSWORD = "28P01"


class Backend:
    """A connection that has sent its startup packet. A login ends with BackendKeyData, and leaves the rest in the channel."""

    def __init__(self, compute: Compute, channel: Channel, first: tuple[bytes, bytes]) -> None:
        self.compute, self.channel = compute, channel
        self.key = b""  #: the key for cancel requests
        self.secret = ""  #: what Postgres has checked the password with, if it has agreed to a kept session
        self.statuses: dict[bytes, bytes] = {}  #: the last ParameterStatus message of each name
        self._unread = [first]
        self._room = _LOGIN_MAX_BYTES

    @classmethod
    async def connect(cls, compute: Compute, packet: bytes, link: Link | None = None, seen: bytes | None = None) -> "Backend":
        """Connect to a compute and send the startup packet. Raises OSError if the compute does not answer.

        ``seen`` is the certificate that a client binds its password to. A compute with another certificate would refuse that
        password, but asks for no binding in the clear.
        """
        link = link or await open_link(replace(compute, direct_port=None))
        with ExitStack() as on_failure:
            on_failure.callback(link.connection.abort)
            on_failure.callback((channel := Channel(take_from_loop(link.connection))).close)
            if link.tls:
                async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                    await channel.start_tls(None)
                if seen is not None and not channel.peer_has(seen):
                    channel.close()
                    on_failure.callback((channel := Channel(take_from_loop(await connect_in_clear(compute)))).close)
            channel.write(packet)
            backend = cls(compute, channel, await channel.read_message())
            on_failure.pop_all()
        return backend

    async def next_message(self) -> tuple[bytes, bytes]:
        """Return the tag and body of the next message of the login. Raises ConnectionError, ProtocolViolation."""
        while True:
            tag, body = self._unread.pop() if self._unread else await self.channel.read_message()
            self._room -= len(body) + 64
            if self._room < 0:
                raise ProtocolViolation("the compute sends too much during a login")
            if tag == b"K":
                self.key = body
            elif tag == b"S":
                self.statuses[body.partition(b"\0")[0]] = pgwire.message(tag, body)
            if tag[0] != _SECRET_TAG:
                return tag, body
            self.secret = body.decode("latin-1")

    async def read_until(self, *tags: bytes) -> tuple[bytes, bytes]:
        """Return the next message with one of these tags.

        Raises Refusal with Postgres's error, or ConnectionError if another attempt may succeed.
        """
        while (message := await self.next_message())[0] not in tags:
            if message[0] == b"E":
                error = pgwire.parse_error_response(message[1])
                if error.sqlstate in _SERVER_STOPS:
                    raise ConnectionError(str(error))
                code = next((field[1:] for field in message[1].split(b"\0") if field[:1] == b"n"), b"")
                raise Refusal(str(error), "user", error.sqlstate, code=code.decode("latin-1"))
        return message

    async def pass_login(
        self, client: Channel, client_timeout_s: float, *, may_end_tls: bool, hint: str = ""
    ) -> Credential | None:
        """Let the client log in by itself, and return what logs it in again if Postgres has accepted it for a kept session.

        The error for a wrong password gets the ``hint``.
        """
        unsent, tag, exchange = b"", b"", list[bytes]()
        while tag not in (b"K", b"E"):
            tag, body = await self.next_message()
            if tag == _CLEAR_TAG and may_end_tls:
                self.channel.end_tls()
                self.channel.write(_CLEAR_TAG)
                continue
            if hint and tag == b"E" and pgwire.parse_error_response(body).sqlstate == _WRONG_PASSWORD:
                body = body[:-1] + f"H{hint}\0\0".encode()
            unsent += pgwire.message(tag, body)
            if tag == b"R" and int.from_bytes(body[:4], "big") not in (_OK, _SASL_FINAL):
                client.write(unsent)
                async with asyncio.timeout(client_timeout_s):
                    response = await read_response(client.read)
                self.channel.write(pgwire.message(b"p", response))
                unsent, exchange = b"", [*exchange[-1:], body[4:], response]
        client.write(unsent)
        if not self.secret or not self.key:
            return None
        if self.secret.startswith("md5"):
            return Md5Secret(self.secret)
        try:
            first, challenge, final = exchange
            return keys_of_exchange(Verifier.parse(self.secret), first.partition(b"\0")[2][4:], challenge, final)
        except ValueError as error:
            raise ProtocolViolation(f"the compute has accepted an invalid login: {error}") from error

    @property
    def greeting(self) -> bytes:
        """Return the messages for a client that the proxy itself has logged in."""
        return pgwire.AUTHENTICATION_OK + b"".join(self.statuses.values()) + pgwire.message(b"K", self.key)


def is_private(compute: Compute, *, network_is_encrypted: bool) -> bool:
    """Return whether the path to the compute is loopback or encrypted, so that TLS adds nothing."""
    try:
        return network_is_encrypted or ipaddress.ip_address(compute.host).is_loopback
    except ValueError:  # a name
        return False


async def log_in(compute: Compute, packet: bytes, credential: Credential, *, in_clear: bool = False) -> Backend:
    """Log in at a compute with a client's credential. Raises Refusal, or OSError if another attempt may succeed."""
    authentication = Authentication(credential, f"{compute.host}:{compute.port}")
    try:
        with ExitStack() as on_failure:
            async with asyncio.timeout(LOGIN_TIMEOUT_S):
                link = Link(compute, await connect_in_clear(compute), tls=False) if in_clear else None
                backend = await Backend.connect(compute, packet, link)
                on_failure.callback(backend.channel.close)
                while (message := await backend.read_until(b"R", b"K"))[0] == b"R":
                    backend.channel.write(await authentication.answer(message[1]))
            on_failure.pop_all()
    except Refusal:
        raise
    except NeonError as error:
        log.warning("logging in at %s:%d: %s", compute.host, compute.port, error)
        raise refusals.no_compute() from error
    return backend
