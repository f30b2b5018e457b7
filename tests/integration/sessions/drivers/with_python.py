"""psycopg or asyncpg, as ../test_drivers.py describes."""

import asyncio
import os
import sys

URI, SETUP, STEP = (os.environ[name] for name in ("URI", "SETUP", "STEP"))


def with_psycopg():
    import psycopg

    with psycopg.connect(URI) as session:
        session.execute(SETUP)
        for line in sys.stdin:
            (answer,) = session.execute(STEP.replace("$1", "%s"), [line.strip()], prepare=True).fetchone()
            session.commit()
            print(answer, flush=True)


async def with_asyncpg():
    import asyncpg

    session = await asyncpg.connect(URI)
    await session.execute(SETUP)
    step = await session.prepare(STEP)
    while line := await asyncio.to_thread(sys.stdin.readline):
        print(await step.fetchval(line.strip()), flush=True)


if __name__ == "__main__":
    with_psycopg() if sys.argv[1] == "psycopg" else asyncio.run(with_asyncpg())
