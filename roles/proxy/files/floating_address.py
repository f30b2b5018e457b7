"""Keeps the floating address on this host for as long as the proxy's lease allows (neon_services/proxy/election.py).

    floating_address.py ADDRESS INTERFACE DIRECTORY PROXY    the proxy's run directory, and its HOST:PORT for /peer_connections

Invariants: the address has a lifetime, so the kernel removes it if this service hangs. The service never adds an address
for which another machine answers, except a former holder that has stopped announcing it: a switch with ARP suppression goes on
answering in its name. The service has the privileges that the proxy lacks, so it uses only the standard library.
"""

import math
import os
import select
import socket
import struct
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

LEASE, ANNOUNCED = "floating.lease", "floating.announced"  # as in neon_services/proxy/floating_address.py
_LEASE_MAX_S = 6.0
_TICK_S, _ANNOUNCE_S = 0.1, 1.0
_PROBE_S = 0.2  # for an answer within one subnet
_WAKING_S = 60.0  # after a move
_PROXY_TIMEOUT_S = 0.5
_SILENCE_S = 2.5 * _ANNOUNCE_S
_ARP, _REQUEST, _ACK = 0x0806, 1, 0x10
_ARP_PACKET = struct.Struct("!HHBBH6s4s6s4s")
_CLOSED_STATES = ("06", "07", "0A")  # TIME_WAIT, CLOSE and LISTEN in /proc/net/tcp


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


class Arp:
    """ARP for one address on one interface."""

    def __init__(self, address: str, interface: str) -> None:
        self._address, self._interface = socket.inet_aton(address), interface
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.bind((interface, _ARP))
        self.rival_at = -math.inf  #: when a machine with a lower MAC address last probed for the address
        self._holder, self._holder_heard_at = b"", -math.inf  # the other machine that has announced the address last

    def announce(self) -> None:
        """A gratuitous ARP, which corrects every neighbour cache that has the address."""
        self._holder = b""
        self._ask(self._address)

    def probe(self) -> None:
        """As in RFC 5227: a holder answers, and no cache changes."""
        self._ask(bytes(4))

    def _ask(self, sender: bytes) -> None:
        packet = _ARP_PACKET.pack(1, 0x0800, 6, 4, _REQUEST, self._socket.getsockname()[4], sender, bytes(6), self._address)
        self._socket.sendto(packet, (self._interface, _ARP, 0, 0, b"\xff" * 6))

    def listen(self, seconds: float) -> str:
        """Return the MAC address of another machine that has claimed the address meanwhile, if any."""
        deadline, own, claimant = time.monotonic() + seconds, self._socket.getsockname()[4], ""
        while (left_s := deadline - time.monotonic()) > 0 and select.select([self._socket], [], [], left_s)[0]:
            kind, mac, sender, _, wanted = _ARP_PACKET.unpack(self._socket.recv(_ARP_PACKET.size).ljust(_ARP_PACKET.size))[4:]
            if sender == self._address and mac not in own_macs():  # Linux answers on each interface in the segment
                if kind == _REQUEST and wanted == self._address:
                    self._holder, self._holder_heard_at = mac, time.monotonic()
                if mac != self._holder or time.monotonic() < self._holder_heard_at + _SILENCE_S:
                    claimant = mac.hex(":")
            elif (sender, wanted) == (bytes(4), self._address) and mac < own:
                self.rival_at = time.monotonic()
        return claimant


class Keeper:
    def __init__(self, address: str, interface: str, directory: str, proxy: str) -> None:
        self._address, self._interface, self._directory, self._proxy = address, interface, Path(directory), proxy
        self._arp = Arp(address, interface)
        self._moved_at = self._renewed_at = self._woke_at = -math.inf
        self._claimant = ""

    def step(self) -> None:
        self._note_claim(claimant := self._arp.listen(_TICK_S))
        left_s, now = self._lease_left_s(), time.monotonic()
        if not is_here(self._address):
            if left_s > 0:
                self._take()
        elif left_s <= 0:
            self._ip("flush", "to", f"{self._address}/32")
            self._moved_at = now
            say(f"gave up {self._address}")
        else:
            self._hold(claimant, left_s)
        if now < self._moved_at + _WAKING_S and now > self._woke_at + _ANNOUNCE_S:
            self._woke_at, is_holder = now, is_here(self._address)
            wake_clients(
                self._address, clients_of_peers(self._address, self._proxy) if is_holder else clients_of(self._address)
            )

    def _hold(self, claimant: str, left_s: float) -> None:
        if claimant and claimant != self._claimant:
            self._claimant = claimant
            say(f"the machine {claimant} has {self._address} too")
        if time.monotonic() > self._renewed_at + _ANNOUNCE_S:
            self._arp.probe()  # a machine that has the address by mistake announces nothing
            self._renew(left_s)

    def _take(self) -> None:
        self._arp.probe()
        claimant = self._arp.listen(_PROBE_S)
        if claimant:
            if claimant != self._claimant:
                say(f"waiting for the machine {claimant} to give up {self._address}")
            self._note_claim(claimant)
        elif (left_s := self._lease_left_s()) > 0 and time.monotonic() > self._arp.rival_at + 2 * _PROBE_S:
            self._arp.announce()  # before the slow command, for a rival that is still listening
            self._renew(left_s)
            self._moved_at = time.monotonic()
            say(f"took {self._address}")
        self._claimant = claimant

    def _renew(self, left_s: float) -> None:
        lifetime = str(math.ceil(left_s + _ANNOUNCE_S))
        self._ip("replace", f"{self._address}/32", "valid_lft", lifetime, "preferred_lft", lifetime)
        self._arp.announce()
        self._renewed_at = time.monotonic()

    def _ip(self, action: str, *more: str) -> None:
        subprocess.run(["ip", "address", action, "dev", self._interface, *more], check=True)

    def _lease_left_s(self) -> float:
        try:
            return min(float((self._directory / LEASE).read_text()) - time.monotonic(), _LEASE_MAX_S)
        except FileNotFoundError:  # systemd removes the directory when the proxy ends
            return 0

    def _note_claim(self, claimant: str) -> None:
        if claimant:
            with suppress(FileNotFoundError):  # no proxy runs that could read it
                (staged := self._directory / f"{ANNOUNCED}.new").write_text(str(time.monotonic()))
                staged.replace(self._directory / ANNOUNCED)


def own_macs() -> set[bytes]:
    found = set()
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
        for _, name in socket.if_nameindex():
            with suppress(OSError):  # the interface has just been deleted
                link.bind((name, 0))
                found.add(link.getsockname()[4])
    return found


def is_here(address: str) -> bool:
    """Asks the routing table, and sends nothing."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as route:
        return route.connect_ex((address, 1)) == 0 and route.getsockname()[0] == address


def connections(address: str, table: str) -> list[tuple[int, str, int]]:
    """The own port, the client and its port of each open connection to the address, in a table such as /proc/net/tcp."""

    def endpoint(text: str) -> tuple[str, int]:  # an IPv6 socket has the IPv4 address in its last word
        host, _, port = text.partition(":")
        return socket.inet_ntoa(struct.pack("=I", int(host[-8:], 16))), int(port, 16)

    rows = [line.split()[1:4] for line in table.splitlines()[1:]]
    ends = [(*endpoint(local), *endpoint(remote)) for local, remote, state in rows if state not in _CLOSED_STATES]
    return [(port, client, client_port) for host, port, client, client_port in ends if host == address]


def tickle_ack(address: str, port: int, client: str, client_port: int) -> bytes:
    """An IP packet with an empty acknowledgement. The kernel fills in the IP header's length and checksum."""
    hosts = socket.inet_aton(address) + socket.inet_aton(client)
    segment = struct.pack("!HHIIBBH", port, client_port, 0, 0, 5 << 4, _ACK, 1024)
    checksum = -sum(struct.unpack("!14H", hosts + struct.pack("!HH", socket.IPPROTO_TCP, 20) + segment)) % 0xFFFF
    return (
        struct.pack("!BBHHHBBH", 0x45, 0, 0, 0, 0, 64, socket.IPPROTO_TCP, 0)
        + hosts
        + segment
        + struct.pack("!HH", checksum, 0)
    )


def clients_of(address: str) -> list[tuple[int, str, int]]:
    """``connections`` of this host."""
    found = []
    for path in filter(os.path.exists, ("/proc/net/tcp", "/proc/net/tcp6")):
        with open(path) as table:
            found += connections(address, table.read())
    return found


def clients_of_peers(address: str, own: str) -> list[tuple[int, str, int]]:
    """``connections`` of the other hosts, as our proxy has last heard of them."""
    host, _, port = own.rpartition(":")
    try:
        with socket.create_connection((host.strip("[]"), int(port)), _PROXY_TIMEOUT_S) as proxy, proxy.makefile() as answer:
            proxy.sendall(b"GET /peer_connections HTTP/1.0\r\n\r\n")
            rows = [line.split() for line in answer if line.startswith(f"{address} ") and line.endswith("\n")]
    except OSError as error:
        say(f"cannot ask the proxy for the clients of the former holder: {error}")
        return []
    return [(int(own_port), client, int(client_port)) for _, own_port, client, client_port in rows]


def wake_clients(address: str, clients: list[tuple[int, str, int]]) -> None:
    """Make the clients of a former holder notice that the address has moved.

    That host can no longer close their connections, and a client that waits for an answer sends nothing. It does reply to a
    stray acknowledgement, and the new holder resets the connection then. CTDB and Pacemaker call that a tickle ACK.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW) as raw:
        for port, client, client_port in clients:
            try:
                raw.sendto(tickle_ack(address, port, client, client_port), (client, 0))
            except OSError as error:
                say(f"cannot tell client {client} that {address} has moved: {error}")


def main(address: str, interface: str, directory: str, proxy: str) -> None:
    """It cleans nothing up at its end, so that a restart of this service does not move the address."""
    keeper = Keeper(address, interface, directory, proxy)
    while True:
        keeper.step()


if __name__ == "__main__":
    main(*sys.argv[1:])
