"""Taking clients from a listening socket, whatever the port is for."""

import asyncio
import socket
from collections.abc import AsyncIterator

from neon_services.ground.supervision import report_failure

ACCEPT_PAUSE_S = 0.2
_IPV4_AS_IPV6 = "::ffff:"


async def clients(listener: socket.socket) -> AsyncIterator[tuple[socket.socket, str]]:
    """Each client with its address, until cancelled."""
    loop = asyncio.get_running_loop()
    while True:
        try:
            client, address = await loop.sock_accept(listener)
        except ConnectionError:
            continue  # it left before its turn
        except OSError as error:
            report_failure("accepting clients", error, then="; continuing")
            await asyncio.sleep(ACCEPT_PAUSE_S)  # out of descriptors or memory: connections that end give some back
            continue
        yield client, address[0].removeprefix(_IPV4_AS_IPV6)
