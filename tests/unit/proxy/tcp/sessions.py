"""A session for the relay's threads."""

import asyncio

from neon_services.proxy.relay import Opening
from neon_services.proxy.tcp.native_relay import Copying, take_from_loop
from tests.unit.proxy.support import accepted


class Session:
    """A client and a compute, joined."""

    def __init__(self) -> None:
        self.ended = 0

    async def begin(self, copying: Copying) -> "Session":
        self.client, near = await accepted()
        self.compute, far = await accepted()
        link = Opening()
        await asyncio.get_running_loop().connect_accepted_socket(lambda: link, far)
        self.abort = copying.begin(near, take_from_loop(link), self.end)
        return self

    def end(self) -> None:
        self.ended += 1
