"""Appends in flight to real safekeepers: of the working tree, and of each release."""

import asyncio
import functools
from typing import Any

import psycopg
import pytest

from neon_services.ground.lsn import Lsn, parse_lsn
from tests.harness.waiting import eventually, until
from tests.releases import RELEASES, released_python, released_tree
from tests.support.link_proxy import Way, proxies
from tests.support.walproposer_world import World
from tests.support.walproposer_world import world as world

pytestmark = [pytest.mark.long, pytest.mark.postgres, pytest.mark.cluster]
COMMITS = 8
WAITING = "select pg_current_wal_flush_lsn()::text from pg_stat_activity where wait_event = 'SyncRep'"


async def test_commits_reach_safekeepers_of_earlier_releases_while_no_answer_arrives(world: World) -> None:
    for safekeeper, commit in zip(world.safekeepers[1:], map(RELEASES.get, ("0.6.0", "0.7.0")), strict=True):
        process, python = safekeeper.process, await asyncio.to_thread(released_python, commit)
        process.kill()
        process.argv[0] = str(python.with_name("safekeeper"))
        process.environment["NEON_LIB_DIR"] = str(released_tree(commit) / "build" / "lib")
        process.start()
        await asyncio.to_thread(world.wait_up, safekeeper)

    def flushed() -> set[Lsn]:
        return {world.flush_lsn(safekeeper) for safekeeper in world.safekeepers}

    with proxies([safekeeper.pg_port for safekeeper in world.safekeepers]) as links:
        addresses = [f"127.0.0.1:{link.port}" for link in links]
        # with these timeouts, no reconnection brings the WAL instead
        timeouts = {"connect_timeout_ms": 600_000, "reconnect_timeout_ms": 600_000}
        proposer = await world.attached(safekeepers=addresses, pipeline_after_ms=0, **timeouts)
        sessions = [await psycopg.AsyncConnection.connect(world.postgres.dsn, autocommit=True) for _ in range(COMMITS + 1)]
        observer = sessions.pop()
        await observer.execute("create table t (n int)")
        for link in links:
            link.stall(Way.TO_CLIENT)
        commits = []
        for number, session in enumerate(sessions, 1):
            commits.append(asyncio.create_task(session.execute("insert into t values (1)")))
            waiting = f"{WAITING} offset {number - 1}"
            (end,) = await eventually(functools.partial(first_row, observer, waiting), "the commit to wait for the quorum")
            await until(lambda end=end: min(flushed()) >= parse_lsn(end), f"commit {number} at all safekeepers")
        assert not any(commit.done() for commit in commits)
        for link in links:
            link.heal()
        await asyncio.wait_for(asyncio.gather(*commits), 30)
        for session in (observer, *sessions):
            await session.close()
        assert len(world.digests(parse_lsn(end))) == 1
        await proposer.close()


async def first_row(session: psycopg.AsyncConnection[Any], query: str) -> Any:
    return await (await session.execute(query)).fetchone()
