"""Holds the subscription at the moment of a snapshot of the source.

A new logical slot gives a snapshot of the source, and the LSN that divides the commits in it from all later ones. Until that
LSN is known, a closed *gate* keeps the apply worker from committing anything. Then the worker goes on up to the LSN, which is
the *barrier*. Both are advisory locks of the subscription's session (postgres_ext/neon/subscriber.c), and end with it.
"""

import asyncio
import contextlib
import secrets
import sys
import time
from collections.abc import AsyncIterator

import psycopg
from psycopg import sql

from neon_services.compute.jobs.follow.follower import Login
from neon_services.compute.jobs.follow.subscriber.subscription import Subscription, on_branch
from neon_services.compute.sessions import execute
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import parse_lsn
from neon_services.source.sessions import Session, column, connect, rows

BEGIN = "BEGIN READ ONLY ISOLATION LEVEL REPEATABLE READ"
CATCH_UP_S = 600.0
_BARRIER_FILE = "neon.apply_barrier"
_GATE = 0x6E656F6E, 0x67617465
_POLL_S = 0.02
_IS_BLOCKED = (
    "SELECT 1 FROM pg_locks WHERE pid = %s AND locktype = 'advisory' AND pg_backend_pid() = ANY(pg_blocking_pids(pid))"
)


class OpenTransaction(NeonError):
    """A new slot has waited in vain for a transaction at the source."""


async def close_gate(subscription: Subscription) -> None:
    with on_branch():
        await column(subscription.session, "SELECT pg_advisory_lock(%s, %s)", *_GATE)


async def release(subscription: Subscription) -> None:
    """Open the gate and lift the barrier."""
    with on_branch():
        await column(subscription.session, "SELECT pg_advisory_unlock_all()")


@contextlib.asynccontextmanager
async def snapshot(login: Login, subscription: Subscription, source: Session, patience_s: float) -> AsyncIterator[int]:
    """Begin a transaction in ``source``, and set the barrier at its LSN. Both outlast the block, and the slot does not.

    Raises OpenTransaction, and NeonError.
    """
    slot = f"neon_snapshot_{secrets.token_hex(6)}"
    async with connect(login, "database") as sender:
        await sender.execute(f"SET lock_timeout = {int(patience_s * 1000)}".encode())
        await release(subscription)
        await close_gate(subscription)
        try:
            ((_, position, name, _),) = await rows(
                sender, f"CREATE_REPLICATION_SLOT {slot} TEMPORARY LOGICAL pgoutput (SNAPSHOT 'export')"
            )
        except psycopg.errors.LockNotAvailable:
            raise OpenTransaction(f"a transaction at the source has been open for over {patience_s:.0f} s") from None
        await execute(source, f"{BEGIN}; SET TRANSACTION SNAPSHOT {{}}", sql.Literal(name))
        lsn = parse_lsn(position)
        (subscription.pgdata / _BARRIER_FILE).write_bytes(lsn.to_bytes(8, sys.byteorder))
        with on_branch():
            await column(subscription.session, "SELECT pg_advisory_lock(%s::int8), pg_advisory_unlock(%s, %s)", lsn, *_GATE)
        yield lsn
        await execute(sender, "DROP_REPLICATION_SLOT {}", slot)  # the end of the session would free it only a little later


async def is_reached(subscription: Subscription, lsn: int, patience_s: float) -> bool:
    """Wait until the worker has committed all up to the barrier. Raises NeonError if the worker fails."""
    until = time.monotonic() + patience_s
    with on_branch():
        while time.monotonic() < until:
            applied, pid = await subscription.applied()
            if applied >= lsn or await column(subscription.session, _IS_BLOCKED, pid):
                return True
            if failure := await subscription.take_failure():
                raise NeonError(failure.text)
            await asyncio.sleep(_POLL_S)
    return False
