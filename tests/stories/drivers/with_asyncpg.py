"""asyncpg, as the package describes."""

import asyncio
import os
import sys

import asyncpg


async def main() -> None:
    session = None
    while statement := await asyncio.to_thread(sys.stdin.readline):
        errors = 0
        while True:
            try:
                session = session or await asyncpg.connect(os.environ["URI"])
                await session.execute(statement)
                break
            except (OSError, asyncpg.PostgresError, asyncpg.InterfaceError) as error:
                print("asyncpg:", repr(error), file=sys.stderr)
                session, statement, errors = None, os.environ["COMMIT"], errors + 1
                await asyncio.sleep(0.1)
        print(errors, flush=True)


asyncio.run(main())
