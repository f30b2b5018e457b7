"""Sessions begin, talk and end on all relay threads: ``python -m tests.races.sessions SEED STEPS``, under ThreadSanitizer."""

import asyncio
import random
import sys

from neon_services.proxy.tcp.native_relay import Copying
from tests.harness.waiting import eventually
from tests.unit.proxy.tcp.sessions import Session


async def converse(copying, choose, sessions):
    loop = asyncio.get_running_loop()
    for _ in range(sessions):
        session = await Session().begin(copying)
        with session.client, session.compute:
            for one, other in [(session.client, session.compute), (session.compute, session.client)] * choose.randint(0, 3):
                await loop.sock_sendall(one, message := choose.randbytes(20))
                assert await loop.sock_recv(other, 100) == message
            choose.choice([session.abort, session.client.close, session.compute.close])()
            await eventually(lambda session=session: session.ended, "the end of a session")
    return sessions


async def main(seed, steps):
    copying, choose = Copying(1), random.Random(seed)
    print(sum(await asyncio.gather(*(converse(copying, choose, steps // 10) for _ in range(24)))))
    await copying.stop()


if __name__ == "__main__":
    asyncio.run(main(*map(int, sys.argv[1:])))
