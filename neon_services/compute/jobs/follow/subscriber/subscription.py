"""This side of logical replication: the subscription, its workers, and what must not act on the rows that they write."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import psycopg
from psycopg import sql

from neon_services.compute.catalog.following import MEMORY, OUR_SUBSCRIPTION, run_held_back
from neon_services.compute.jobs.follow.subscriber.memory import Memory
from neon_services.compute.jobs.follow.subscriber.publication import read_sequences, replica_triggers
from neon_services.compute.sessions import execute
from neon_services.ground.errors import NeonError
from neon_services.ground.lsn import parse_lsn
from neon_services.protocols.follow import SUBSCRIPTION
from neon_services.source.sessions import Session, column, one_line, rows

_ERROR_FILE = "neon.apply_error"  # see postgres_ext/neon/subscriber.c
_TABLES = f"""
SELECT srrelid::regclass::text, srsubstate = 'r' FROM pg_subscription_rel WHERE srsubid = (SELECT oid {OUR_SUBSCRIPTION})
"""
#: The worker notes a message's LSN before it applies the message.
_APPLIED = f"""
SELECT greatest(latest_end_lsn, received_lsn - 1, remote_lsn, '0/0')::text, pid
FROM pg_stat_subscription LEFT JOIN pg_replication_origin_status ON external_id = 'pg_' || subid
WHERE subid = (SELECT oid {OUR_SUBSCRIPTION}) AND relid IS NULL
"""
#: A child cannot drop what it inherits.
_NOT_VALID = """
SELECT format('ALTER %1$s %2$s DROP CONSTRAINT %3$I', kind, name, conname),
    format('ALTER %1$s %2$s ADD CONSTRAINT %3$I %4$s; COMMENT ON CONSTRAINT %3$I ON %5$s %2$s IS %6$L',
        kind, name, conname, pg_get_constraintdef(oid), nullif(kind, 'TABLE'), obj_description(oid, 'pg_constraint'))
FROM pg_constraint, LATERAL (SELECT 'TABLE', conrelid::regclass::text WHERE conrelid <> 0
    UNION ALL SELECT 'DOMAIN', contypid::regtype::text WHERE contypid <> 0) AS owner(kind, name)
WHERE contype IN ('c', 'n') AND NOT convalidated AND coninhcount = 0
"""
#: A partition that is younger than such a constraint has it as a valid one, which goes with its parent's.
_VALID_IN_PARTITIONS = """
SELECT format('ALTER TABLE %s ADD CONSTRAINT %I %s', own.conrelid::regclass, conname, pg_get_constraintdef(own.oid))
FROM pg_constraint parent JOIN pg_constraint own USING (conname, contype)
JOIN pg_inherits ON (inhparent, inhrelid) = (parent.conrelid, own.conrelid) JOIN pg_class c ON c.oid = inhrelid
WHERE contype = 'c' AND relispartition AND own.convalidated AND NOT own.conislocal AND NOT parent.convalidated
"""
_STOP_S, _POLL_S = 600, 0.05
_GONE = "the subscription was dropped"


@dataclass(frozen=True, slots=True)
class Failure:
    """The error of a replication worker."""

    copied_table: str  #: empty for the apply worker
    text: str


@contextlib.contextmanager
def on_branch() -> Iterator[None]:
    """Convert the branch's errors to NeonError inside a session at the source, which would take them for its own."""
    try:
        yield
    except psycopg.Error as error:
        raise NeonError(f"a command on the branch failed: {one_line(error)}") from error


class Subscription:
    """The subscription, reached through a session in its database."""

    def __init__(self, session: Session, pgdata: Path) -> None:
        self.session, self.pgdata = session, pgdata

    async def _row(self, query: str) -> tuple[Any, ...]:
        if not (found := await rows(self.session, query)):
            raise NeonError(_GONE)
        return found[0]

    @contextlib.asynccontextmanager
    async def changing(self, memory: Memory | None = None) -> AsyncIterator[None]:
        """Open a transaction that also stores the memory. It cannot begin after a cutover, when the data are the user's."""
        async with self.session.transaction():
            await self._row(f"SELECT 1 {OUR_SUBSCRIPTION} AND subslotname IS NOT NULL FOR SHARE")
            yield
            if memory is not None and memory != await self.recall():
                text = sql.Literal(msgspec.json.encode(memory).decode())
                await execute(self.session, "COMMENT ON SUBSCRIPTION {} IS {}", SUBSCRIPTION, text)

    async def recall(self) -> Memory:
        return msgspec.json.decode((await self._row(MEMORY))[0], type=Memory)

    async def remember(self, memory: Memory) -> None:
        if memory != await self.recall():
            async with self.changing(memory):
                pass

    async def tables(self) -> dict[str, bool]:
        """Return for each subscribed table whether its initial copy is complete."""
        return dict(await rows(self.session, _TABLES))

    async def applied(self) -> tuple[int, int | None]:
        """Return the LSN up to which the source's commits are applied, and the pid of the apply worker."""
        lsn, pid = await self._row(_APPLIED)
        return parse_lsn(lsn), pid

    async def alter(self, action: str, *values: str) -> None:
        await execute(self.session, f"ALTER SUBSCRIPTION {{}} {action}", SUBSCRIPTION, *map(sql.Literal, values))

    async def configure(self, conninfo: str, *, enabled: bool) -> None:
        (found,) = await self._row(f"SELECT to_jsonb(s) {OUR_SUBSCRIPTION}")
        if found["subconninfo"] != conninfo:
            await self.alter("CONNECTION {}", conninfo)
            (self.pgdata / _ERROR_FILE).unlink(missing_ok=True)  # the old one may name the files of another compute
        if found.get("subrunasowner") is False:  # from 16 on a table's owner would write, whom its policies can refuse
            await self.alter("SET (run_as_owner)")
        if found["subenabled"] != enabled:
            (self.pgdata / _ERROR_FILE).unlink(missing_ok=True)  # its cause may be gone
            await self.alter("ENABLE" if enabled else "DISABLE")

    async def is_enabled(self) -> bool:
        return bool((await self._row(f"SELECT subenabled {OUR_SUBSCRIPTION}"))[0])

    async def end_lsn(self) -> int:
        """Return the end of the subscriber's own WAL."""
        return parse_lsn((await self._row("SELECT pg_current_wal_insert_lsn()::text"))[0])

    async def drop(self) -> None:
        """Drop the subscription, which must be disabled. Its slot stays at the source."""
        await self.alter("SET (slot_name = NONE)")
        await execute(self.session, "DROP SUBSCRIPTION {}", SUBSCRIPTION)

    async def stop_worker(self) -> None:
        await self.alter("DISABLE")
        for _ in range(int(_STOP_S / _POLL_S)):
            if not (await self.applied())[1]:
                return
            await asyncio.sleep(_POLL_S)
        raise NeonError(f"the subscription has not finished its transaction in {_STOP_S} s: a session here may hold a lock")

    async def take_failure(self) -> Failure | None:
        """Return the last failure of a worker since the previous call, without its detail and context, which quote rows."""
        path = self.pgdata / _ERROR_FILE
        if not path.exists() or len(parts := path.read_text(errors="replace").split("\0")) < 3:
            return None
        path.unlink()
        if parts[0] != "0":
            (table,) = await column(self.session, "SELECT %s::oid::regclass::text", parts[0])
            return Failure(table, f"the copy of table {table} fails: {parts[1]}")
        table = re.search(r'target relation "(.*?)" ', parts[2])
        return Failure("", f"the subscription fails{f' at table {table[1]}' if table else ''}: {parts[1]}")

    async def disarm_triggers(self, memory: Memory) -> None:
        """Disarm the triggers with ENABLE ALWAYS or REPLICA, because their effects at the source arrive as rows."""
        if armed := await replica_triggers(self.session):
            async with self.changing(memory):
                await self.session.execute(";".join(sorted(armed.values())).encode())
                memory.triggers, memory.equal = sorted({*memory.triggers, *armed}), {}

    async def suspend_constraints(self, memory: Memory) -> None:
        """Drop the NOT VALID constraints, to add them only after the rows as pg_restore does."""
        while found := dict(await rows(self.session, _NOT_VALID)):
            async with self.changing(memory):
                await self.session.execute(";".join([*found, *await column(self.session, _VALID_IN_PARTITIONS)]).encode())
                memory.constraints = [*found.values(), *memory.constraints]

    async def resume_constraints(self, memory: Memory) -> None:
        async with self.changing(memory):
            await run_held_back(self.session, memory.constraints)
            memory.constraints = []

    async def set_sequences(self, theirs: Mapping[str, tuple[int, bool]], memory: Memory, *, commits: bool) -> None:
        """Give the sequences the source's values.

        With ``commits``, everything that the subscription has applied is on the safekeepers afterwards.
        """
        ours = await read_sequences(self.session)
        if (changed := [(name, *values) for name, values in theirs.items() if ours.get(name, values) != values]) or commits:
            async with self.changing(memory), self.session.cursor() as cursor:  # its row lock makes the commit synchronous
                await cursor.executemany("SELECT setval(%s::regclass, %s::int8, %s)", changed)
