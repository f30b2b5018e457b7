"""A client that sends any messages of the protocol, for what drivers do not let a test decide."""

import asyncio
import socket
import struct

from psycopg.conninfo import conninfo_to_dict

from neon_services.ground.tls import ClientTls
from neon_services.protocols import pgwire
from neon_services.protocols.pgclient import Authentication
from neon_services.protocols.pgwire import message

SYNC, FLUSH, EXECUTE = message(b"S"), message(b"H"), message(b"E", bytes(5))


def parse(name, sql):
    return message(b"P", f"{name}\0{sql}\0".encode() + bytes(2))


def bind(name, *values):
    texts = b"".join(struct.pack("!i", len(str(value))) + str(value).encode() for value in values)
    return message(b"B", f"\0{name}\0".encode() + struct.pack("!hh", 0, len(values)) + texts + bytes(2))


def describe(name):
    return message(b"D", f"S{name}\0".encode())


def close(name):
    return message(b"C", f"S{name}\0".encode())


def run(name, *values):
    return bind(name, *values) + EXECUTE + SYNC


class Wire:
    def __init__(self, uri, before_proof=lambda: None, **parameters):
        info = conninfo_to_dict(uri)
        self.socket = socket.create_connection((info.get("hostaddr", info["host"]), int(info["port"])), 90)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(pgwire.SSL_REQUEST_PACKET)
        if self.socket.recv(1) == b"S":
            self.socket = ClientTls().context().wrap_socket(self.socket, server_hostname=info["host"])
        self._file, self.error, self.statuses, self.login = self.socket.makefile("rb"), "", {}, {}
        self.send(pgwire.startup_message({"user": info["user"], "database": info["dbname"], **parameters}))
        authentication = Authentication(info.get("password"), "test")
        while (found := self.read())[0] != b"Z":
            assert found[0] not in (b"E", b""), found
            self.login[found[0]] = found[1]
            if found[0] == b"R":
                if found[1][3] == 11:
                    before_proof()
                self.send(asyncio.run(authentication.answer(found[1])))

    def send(self, request):
        self.socket.sendall(pgwire.query(request) if isinstance(request, str) else request)

    def read(self):
        """Tag and body; empty at the end of the connection."""
        head = self._file.read(5)
        body = self._file.read(int.from_bytes(head[1:], "big") - 4) if head else b""
        if head[:1] == b"S":
            self.statuses.update([body.split(b"\0")[:2]])
        return head[:1], body

    def answer(self):
        """Up to ReadyForQuery, without what differs between any two servers."""
        said = []
        while not said or said[-1][0] not in ("Z", ""):
            tag, body = self.read()
            if tag == b"E":
                self.error = str(error := pgwire.parse_error_response(body))
                said.append(("E", error.sqlstate))
            elif tag == b"D":
                said.append(("D", *pgwire.parse_data_row(body)))
            elif tag != b"S":
                said.append((tag.decode(), {b"T": body[:2], b"N": b""}.get(tag, body)))
        return said

    def ask(self, request):
        self.send(request)
        return self.answer()

    def value(self, request):
        """The last row's first."""
        said = self.ask(request)
        assert said[-1][0] == "Z" and all(each[0] != "E" for each in said), self.error
        return next((each[1] for each in reversed(said) if each[0] == "D"), None)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._file.close()
        self.socket.close()
