"""Taking clients from a listening socket, whatever the port is for.

Invariant: a connection from a load balancer's network must begin with a PROXY protocol header, and no other may. If the header
were optional, a client could send its own through a balancer that sends none.
"""

import asyncio
import errno
import ipaddress
import logging
import socket
from collections.abc import AsyncIterator, Callable, Sequence

from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.supervision import report_failure
from neon_services.proxy.metrics import FAILURES
from neon_services.proxy.proxy_protocol import read_header
from neon_services.proxy.sockets import until_ready

log = logging.getLogger(__name__)

Networks = Sequence[ipaddress.IPv4Network | ipaddress.IPv6Network]
Serve = Callable[[socket.socket, str], None]

ACCEPT_PAUSE_S = 0.2
HEADER_TIMEOUT_S = 5.0
MOST_WITHOUT_HEADER = 1024
_IPV4_AS_IPV6 = "::ffff:"
_IP_MINTTL = 21


async def clients(listener: socket.socket) -> AsyncIterator[tuple[socket.socket, str]]:
    """Yield each accepted client with its address, until cancelled."""
    while listener.fileno() >= 0:
        try:
            await until_ready(listener)
            if listener.fileno() < 0:
                break
            client, address = listener.accept()
            client.setblocking(False)
            _accept_any_ttl(client)
        except (ConnectionError, BlockingIOError):
            continue  # it left before its turn, or another process of this proxy has taken it
        except OSError as error:
            report_failure("accepting clients", error, then="; continuing")
            await asyncio.sleep(ACCEPT_PAUSE_S)  # out of descriptors or memory: connections that end give some back
            continue
        yield client, address[0].removeprefix(_IPV4_AS_IPV6)
    await asyncio.Event().wait()


def _accept_any_ttl(client: socket.socket) -> None:
    """Clear the socket's minimum TTL, because its handshake may have overlapped ``ignore_new_clients``.

    Emulators such as qemu-user lack the option altogether.
    """
    try:
        client.setsockopt(socket.IPPROTO_IP, _IP_MINTTL, 0)
    except OSError as error:
        if error.errno != errno.ENOPROTOOPT:
            raise


def stop_accepting(listener: socket.socket) -> None:
    """Close the listener without cancelling its task, which may be busy with the handshakes of accepted clients."""
    asyncio.get_running_loop().remove_reader(listener)
    listener.close()


def ignore_new_clients(listener: socket.socket) -> None:
    """Drop new connection attempts silently, because a refusal would be an error.

    The clients' kernels repeat the request until it reaches the floating address's next holder.

    The listener demands a higher TTL than clients send. A socket filter would need privileges on recent kernels.
    """
    listener.setsockopt(socket.IPPROTO_IP, _IP_MINTTL, 255)


async def accept_clients(listeners: Sequence[socket.socket], balancers: Networks, serve: Serve) -> None:
    """Pass each client with its address to ``serve``, which then owns the socket, until cancelled."""
    reading: set[asyncio.Task[None]] = set()

    async def accept(listener: socket.socket) -> None:
        async for client, address in clients(listener):
            if not any(ipaddress.ip_address(address) in network for network in balancers):
                serve(client, address)
            elif len(reading) < MOST_WITHOUT_HEADER:
                task = tasks.create_task(_serve_after_header(client, address, serve))
                reading.add(task)
                task.add_done_callback(reading.discard)
            else:
                FAILURES.labels("limit").inc()
                client.close()

    async with asyncio.TaskGroup() as tasks:
        for listener in listeners:
            tasks.create_task(accept(listener))


async def _serve_after_header(client: socket.socket, balancer: str, serve: Serve) -> None:
    with client:
        try:
            async with asyncio.timeout(HEADER_TIMEOUT_S):
                address = await _take_header(client)
        except (ProtocolViolation, TimeoutError) as error:
            FAILURES.labels("client").inc()
            log.warning(
                "load balancer %s: %s. Make it send the PROXY protocol, or remove it from --proxy-protocol-from",
                balancer,
                str(error) or "no PROXY protocol header has arrived",
            )
        except OSError as error:  # a health check that only connects ends so
            log.debug("load balancer %s: %s", balancer, error)
        else:
            serve(socket.socket(fileno=client.detach()), address or balancer)


async def _take_header(client: socket.socket) -> str | None:
    """Consume the PROXY protocol header, and return the client's address. What follows the header stays in the socket."""
    client.setblocking(False)
    seen = b""
    while isinstance(header := read_header(seen), int):
        if not (more := await asyncio.get_running_loop().sock_recv(client, header - len(seen))):
            raise ConnectionResetError("the connection ended before its header")
        seen += more
    return header.client
