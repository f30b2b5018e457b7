"""The walproposer against real safekeeper processes and a stock Postgres."""

import asyncio
import contextlib
import signal

import psycopg
import pytest

from neon_services.ground.lsn import format_lsn, parse_lsn
from tests.support.cluster import wait_until
from tests.support.walproposer_world import World
from tests.support.walproposer_world import world as world

pytestmark = [pytest.mark.long, pytest.mark.postgres, pytest.mark.cluster]


async def test_kills_of_safekeepers_lose_nothing(world: World) -> None:
    """Each safekeeper in turn is killed under load; every acknowledged row is in the WAL of all in the end."""
    proposer = await world.attached(ring_mb=8)
    acknowledged = 0
    done = False

    async def load() -> None:
        nonlocal acknowledged
        async with await psycopg.AsyncConnection.connect(world.postgres.dsn, autocommit=True) as connection:
            await connection.execute("create table t (a int, b text)")
            while not done:
                await connection.execute(
                    "insert into t select %s, repeat('x', 200) from generate_series(1, 20)", (acknowledged,)
                )
                acknowledged += 1

    running = asyncio.create_task(load())
    for safekeeper in world.safekeepers:
        before = acknowledged
        safekeeper.process.kill()
        await asyncio.to_thread(wait_until, lambda before=before: acknowledged > before + 50, "commits without one", 30)
        safekeeper.process.start()
        await asyncio.to_thread(world.wait_up, safekeeper)
        mark = world.flush_lsn(max(world.safekeepers, key=world.flush_lsn))
        await asyncio.to_thread(wait_until, lambda s=safekeeper, m=mark: world.flush_lsn(s) >= m, "catching up", 30)
    # without two, commits wait and nothing fails
    for safekeeper in world.safekeepers[:2]:
        safekeeper.process.signal(signal.SIGKILL)
        assert safekeeper.process.popen
        safekeeper.process.popen.wait(10)
    await asyncio.sleep(0.3)
    before = acknowledged
    await asyncio.sleep(0.5)
    assert acknowledged == before and not running.done()
    for safekeeper in world.safekeepers[:2]:
        safekeeper.process.start()
    await asyncio.to_thread(wait_until, lambda: acknowledged > before + 50, "commits again", 30)
    done = True
    await running
    # a stop waits for the quorum only, so those who were away must have caught up before
    level = lambda: len({world.flush_lsn(s) for s in world.safekeepers}) == 1  # noqa: E731
    await asyncio.to_thread(wait_until, level, "those who were away to catch up", 60)
    proposer.command(command="stop", timeout_s=20)
    assert await asyncio.to_thread(world.postgres.process.stop, 30) == 0
    end = parse_lsn((await proposer.event("stopped"))["lsn"])
    await asyncio.to_thread(wait_until, lambda: {world.flush_lsn(s) for s in world.safekeepers} == {end}, "all at the end", 30)
    assert len(world.digests(end)) == 1
    sync = world.proposer("--sync-safekeepers")
    await sync.start()
    out, _ = await asyncio.wait_for(sync.process.communicate(), 20)
    assert out.decode() == f"{format_lsn(end)}\n"


async def test_a_second_proposer_takes_over(world: World) -> None:
    first = await world.attached()
    async with await psycopg.AsyncConnection.connect(world.postgres.dsn, autocommit=True) as connection:
        await connection.execute("create table t (a int)")
    second = world.proposer()
    await second.start()
    ready = await second.event("ready")
    assert (await first.event("fatal"))["retry"] is False
    assert await first.process.wait() == 1
    with contextlib.suppress(psycopg.Error):
        async with await psycopg.AsyncConnection.connect(world.postgres.dsn, autocommit=True) as connection:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(connection.execute("insert into t values (1)"), 1)
    assert parse_lsn(ready["lsn"]) > world.start_lsn


async def test_a_long_lost_safekeeper_catches_up_from_another(world: World) -> None:
    proposer = await world.attached(ring_mb=8)
    lost = world.safekeepers[0]
    lost.process.kill()
    async with await psycopg.AsyncConnection.connect(world.postgres.dsn, autocommit=True) as connection:
        await connection.execute("create table t (a int, b text)")
        for _ in range(3):
            await connection.execute("insert into t select i, repeat('x', 200) from generate_series(1, 40000) i")
    assert world.flush_lsn(world.safekeepers[1]) - world.start_lsn > 24 << 20, "the ring still holds everything"
    lost.process.start()
    await asyncio.to_thread(world.wait_up, lost)
    mark = world.flush_lsn(world.safekeepers[1])
    await asyncio.to_thread(wait_until, lambda: world.flush_lsn(lost) >= mark, "catching up from a donor", 60)
    proposer.command(command="stop", timeout_s=20)
    assert await asyncio.to_thread(world.postgres.process.stop, 30) == 0
    end = parse_lsn((await proposer.event("stopped"))["lsn"])
    await asyncio.to_thread(wait_until, lambda: {world.flush_lsn(s) for s in world.safekeepers} == {end}, "all at the end", 30)
    assert len(world.digests(end)) == 1


async def test_a_safekeeper_that_hangs_does_not_hold_commits_up(world: World) -> None:
    """Each in turn is stopped in its tracks, its sockets open: the others take its part at once."""
    await world.attached(connect_timeout_ms=2000)
    async with await psycopg.AsyncConnection.connect(world.postgres.dsn, autocommit=True) as connection:
        await connection.execute("create table t (a int)")
        for safekeeper in world.safekeepers:
            safekeeper.process.signal(signal.SIGSTOP)
            try:
                for value in range(30):
                    await asyncio.wait_for(connection.execute(f"insert into t values ({value})"), 5)
            finally:
                safekeeper.process.signal(signal.SIGCONT)
            mark = world.flush_lsn(max(world.safekeepers, key=world.flush_lsn))
            await asyncio.to_thread(wait_until, lambda s=safekeeper, m=mark: world.flush_lsn(s) >= m, "catching up", 30)
