"""A connection whose TLS is done by C (neon_native/proxy/channel.c), so that the relay's thread can take it over.

Invariant: a read takes only the bytes that it returns, so Python holds nothing back from the relay.
"""

import asyncio
import ctypes
import functools
import socket
import weakref
from contextlib import suppress
from ctypes import c_bool, c_char_p, c_int, c_int64, c_size_t, c_void_p

from neon_services.ground.errors import ConfigError, ProtocolViolation
from neon_services.ground.libraries import bind_native
from neon_services.ground.tls import ServerTls
from neon_services.proxy.sockets import until_ready

GOODBYE_TIMEOUT_S = 5.0
_MESSAGE_MAX_BYTES = 64 * 1024
_DONE, _WRITES, _FAILED = 0, 2, 3  # of a handshake
_ENDED, _READ_WRITES = -1, -2  # of a read

_library = bind_native(
    tls_server_context=(c_void_p, c_char_p, c_char_p, c_char_p),
    tls_client_context=(c_void_p,),
    tls_free_context=(None, c_void_p),
    channel_new=(c_void_p, c_int),
    channel_start_tls=(c_bool, c_void_p, c_void_p),
    channel_handshake=(c_int, c_void_p),
    channel_end_tls=(c_bool, c_void_p),
    channel_peer_has=(c_bool, c_void_p, c_char_p, c_size_t),
    channel_read=(c_int64, c_void_p, c_void_p, c_size_t),
    channel_write=(c_bool, c_void_p, c_char_p, c_size_t),
    channel_flush=(c_bool, c_void_p),
    channel_free=(None, c_void_p),
)


class _Context:
    def __init__(self, pointer: int | None) -> None:
        if not pointer:
            raise ConfigError("OpenSSL cannot use the certificate with its key")
        self.pointer = pointer
        weakref.finalize(self, _library().tls_free_context, pointer)


@functools.lru_cache(maxsize=4)
def _context(tls: ServerTls | None, pem: tuple[bytes, bytes] | None) -> _Context:
    if tls is None or pem is None:
        return _Context(_library().tls_client_context())
    ciphers = ":".join(cipher["name"] for cipher in tls.current.get_ciphers())
    return _Context(_library().tls_server_context(*pem, ciphers.encode()))


class Channel:
    """A connection that owns its socket. One task uses the channel, and closes it while the relay does not have it."""

    def __init__(self, connection: socket.socket) -> None:
        self._library = _library()
        self.socket = connection
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.pointer: int | None = self._library.channel_new(connection.fileno())
        if not self.pointer:
            raise MemoryError("no memory for a connection")

    async def start_tls(self, tls: ServerTls | None) -> None:
        """Do the TLS handshake: as the server with this certificate, or without one as a client. Raises ConnectionError."""
        if not self._library.channel_start_tls(self.pointer, _context(tls, tls.key_and_chain if tls else None).pointer):
            raise MemoryError("no memory for TLS")
        while (step := self._library.channel_handshake(self.pointer)) != _DONE:
            if step == _FAILED:
                raise ConnectionResetError("the TLS handshake has failed")
            await until_ready(self.socket, to_write=step == _WRITES)

    def end_tls(self) -> None:
        """Go on in the clear. Raises ProtocolViolation."""
        if not self._library.channel_end_tls(self.pointer):
            raise ProtocolViolation("the compute ends TLS at the wrong moment")

    def peer_has(self, certificate: bytes) -> bool:
        return bool(self._library.channel_peer_has(self.pointer, certificate, len(certificate)))

    def write(self, data: bytes) -> None:
        """Send data. What the socket does not take at once goes out before the next read, or in the relay."""
        if not self._library.channel_write(self.pointer, data, len(data)):
            raise MemoryError("no memory for a message")

    async def flush(self) -> None:
        while not self._library.channel_flush(self.pointer):
            await until_ready(self.socket, to_write=True)

    async def read(self, count: int) -> bytes:
        """Read exactly ``count`` bytes. Raises ConnectionResetError."""
        await self.flush()
        buffer, filled = bytearray(count), 0
        while filled < count:
            got = self._library.channel_read(
                self.pointer, ctypes.byref(ctypes.c_char.from_buffer(buffer, filled)), count - filled
            )
            if got == _ENDED:
                raise ConnectionResetError("the connection ended too early")
            if got <= 0:
                await until_ready(self.socket, to_write=got == _READ_WRITES)
            filled += max(got, 0)
        return bytes(buffer)

    async def read_message(self) -> tuple[bytes, bytes]:
        """Read a message of a login, and return its tag and body. Raises ConnectionResetError, ProtocolViolation."""
        head = await self.read(5)
        if not 4 <= (length := int.from_bytes(head[1:], "big")) <= _MESSAGE_MAX_BYTES:
            raise ProtocolViolation(f"a message has the invalid length {length}")
        return head[:1], await self.read(length - 4)

    async def say_last(self, message: bytes) -> None:
        """Send a last message and end the connection gracefully.

        Closing over unread input would reset the connection, and could discard the message.
        """
        self.write(message)
        with suppress(OSError):  # the peer has left, or does not read
            async with asyncio.timeout(GOODBYE_TIMEOUT_S):
                await self.flush()
                self._free()
                self.socket.shutdown(socket.SHUT_WR)
                while await asyncio.get_running_loop().sock_recv(self.socket, _MESSAGE_MAX_BYTES):
                    pass

    def shut_down(self) -> None:
        """Shut the socket down, so that the task or thread that uses it sees the end of the connection."""
        with suppress(OSError):  # it has ended already
            self.socket.shutdown(socket.SHUT_RDWR)

    def _free(self) -> None:
        if self.pointer:
            self._library.channel_free(self.pointer)
        self.pointer = None

    def close(self) -> None:
        self._free()
        self.socket.close()
