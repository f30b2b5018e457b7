"""keepalived's check of whether this host may hold the floating address. Exit status 0 says that it may.

    floating_address.py check ADDRESS OWN_PROXY [OTHER_PROXY...]   each proxy as HOST:PORT of its /ready
    floating_address.py release ADDRESS [PID]                      stops the keepalived with that PID

Invariant: a host whose proxy is not ready holds the address only on the majority's side of a partition, and only while no proxy
there is ready. keepalived runs this every second with the system's Python, so it imports little.
"""

import os
import signal
import socket
import struct
import sys
import time

READY, NO_ANSWER = 200, 0
_OWN_TIMEOUT_S = 5.0  # a proxy that stalls for less keeps its sessions
_OTHER_TIMEOUT_S = 0.5
_GRACE_S = 2.0  # proxies do not notice an outage of all control planes, or its end, at the same moment
_RELEASE_S = 2.0
_AGAIN_S = 0.25
_ACK = 0x10
_CLOSED_STATES = ("06", "07", "0A")  # TIME_WAIT, CLOSE and LISTEN in /proc/net/tcp


def status(proxy: str, timeout_s: float) -> int | None:
    """Of a proxy's /ready. NO_ANSWER if only its host responds, which a busy one still does, and None if not even that."""
    host, _, port = proxy.rpartition(":")
    try:
        connection = socket.create_connection((host.strip("[]"), int(port)), timeout_s)
    except OSError as error:
        return NO_ANSWER if isinstance(error, ConnectionRefusedError) else None
    try:
        with connection, connection.makefile("rb") as answer:
            connection.sendall(b"GET /ready HTTP/1.0\r\n\r\n")
            return int(answer.readline(100).partition(b" ")[2][:3])
    except (OSError, ValueError):
        return NO_ANSWER


def may_stand_in(others: list[int | None]) -> bool:
    """Whether a proxy that runs but is not ready may hold the address: it still serves the endpoints that run."""
    reached = 1 + sum(other is not None for other in others)
    return READY not in others and 2 * reached > 1 + len(others)


def may_hold(address: str, own: str, others: list[str]) -> bool:
    """A move ends all sessions, so the holder looks again before it gives up. Others must leave the election at once."""
    deadline = time.monotonic() + (_GRACE_S if is_here(address) else 0)
    while (found := status(own, _OWN_TIMEOUT_S)) not in (None, NO_ANSWER):
        if found == READY or may_stand_in([status(other, _OTHER_TIMEOUT_S) for other in others]):
            return True
        if time.monotonic() > deadline:
            break
        time.sleep(_AGAIN_S)
    return False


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
        with socket.create_connection((host.strip("[]"), int(port)), _OTHER_TIMEOUT_S) as proxy, proxy.makefile() as answer:
            proxy.sendall(b"GET /peer_connections HTTP/1.0\r\n\r\n")
            rows = [line.split() for line in answer if line.startswith(f"{address} ") and line.endswith("\n")]
    except OSError as error:  # no reason to fail the check
        print(f"cannot ask the proxy for the clients of the former holder: {error}", file=sys.stderr)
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
            except OSError as error:  # no reason to fail the check
                print(f"cannot tell client {client} that {address} has moved: {error}", file=sys.stderr)


def release(address: str, keepalived: tuple[str, ...]) -> None:
    """keepalived hands the address over at once, but takes a second to exit: clients need not wait for that."""
    for pid in keepalived:
        os.kill(int(pid), signal.SIGTERM)
    deadline = time.monotonic() + _RELEASE_S  # until another host has announced the address, replies are lost
    while clients_of(address) and time.monotonic() < deadline:
        time.sleep(_AGAIN_S)
        wake_clients(address, [] if is_here(address) else clients_of(address))


def main(action: str, address: str, *arguments: str) -> int:
    if action == "release":
        release(address, arguments)
        return 0
    wake_clients(address, clients_of_peers(address, arguments[0]) if is_here(address) else clients_of(address))
    return 0 if may_hold(address, arguments[0], list(arguments[1:])) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
