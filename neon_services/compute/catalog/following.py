"""The end of logical following in a database: at a cutover, and in each branch of the branch that follows."""

import logging

import msgspec
import psycopg
from msgspec.structs import replace

from neon_services.compute.catalog.ledger import read_ledger, write_ledger
from neon_services.compute.sessions import Session, column, execute, exists
from neon_services.protocols.follow import SCRATCH_DATABASE, SUBSCRIPTION

log = logging.getLogger(__name__)

OUR_SUBSCRIPTION = f"""FROM pg_subscription s WHERE subname = '{SUBSCRIPTION}' AND subowner = session_user::regrole
    AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())"""
MEMORY = f"SELECT coalesce(obj_description(oid, 'pg_subscription'), '{{}}') {OUR_SUBSCRIPTION}"
LAST_COMMIT = f"SELECT coalesce(pg_replication_origin_progress('pg_' || oid, false), '0/0')::text {OUR_SUBSCRIPTION}"
# A row beside the subscription's comment, because the follower's sessions write the two independently.
_JOBS = f"""FROM pg_description WHERE classoid = 'pg_subscription'::regclass AND objsubid = 1
    AND objoid = (SELECT oid {OUR_SUBSCRIPTION})"""
_HOLD_JOBS = f"INSERT INTO pg_description SELECT oid, 'pg_subscription'::regclass, 1, %s {OUR_SUBSCRIPTION} RETURNING objoid"
# Only for columns that begin an index, so that a start scans no table. A value far beyond the sequence was chosen by hand.
_ADVANCE_SEQUENCES = """
SELECT format('SELECT setval(%1$s, m) FROM %2$s s, LATERAL (SELECT max(t.%3$I) FROM %4$s t '
    'WHERE t.%3$I BETWEEN s.last_value AND least(s.last_value + %5$s * 1e8, %6$s)::int8) AS found(m)',
    seqrelid, seqrelid::regclass, attname, attrelid::regclass, seqincrement, seqmax)
FROM pg_sequence JOIN (
    SELECT objid, refobjid, refobjsubid FROM pg_depend WHERE classid = 'pg_class'::regclass AND refclassid = classid
    UNION SELECT refobjid, adrelid, adnum FROM pg_depend JOIN pg_attrdef d ON (d.tableoid, d.oid) = (classid, objid)
    WHERE refclassid = 'pg_class'::regclass) feeds(sequence, relation, number) ON sequence = seqrelid
JOIN pg_attribute ON attrelid = relation AND attnum = number
WHERE seqincrement > 0 AND NOT seqcycle AND atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype)
  AND EXISTS (SELECT FROM pg_index WHERE indrelid = attrelid AND indkey[0] = attnum AND indpred IS NULL)
"""


class HeldBack(msgspec.Struct):
    """The part of the follower's memory that says how this database deliberately differs from the source."""

    constraints: list[str] = []  #: statements that add those which are NOT VALID, and would refuse old rows of a copy
    triggers: list[str] = []  #: statements that enable those which would fire for replicated rows
    sequences_lsn: str = ""  #: the sequences were read after this commit of the source


async def held_jobs(session: Session) -> list[int]:
    """Return the pg_cron jobs that are active at the source, and that the follower has copied as inactive."""
    found = await column(session, f"SELECT description {_JOBS}")
    return msgspec.json.decode(found[0], type=list[int]) if found else []


async def hold_jobs(session: Session, jobs: list[int]) -> None:
    """Replace the ``held_jobs``, in the caller's transaction."""
    await column(session, f"DELETE {_JOBS} RETURNING objoid")
    if jobs:
        await column(session, _HOLD_JOBS, msgspec.json.encode(jobs).decode())


async def end_following(session: Session) -> None:
    """Drop the subscription, which must be detached, if this database has it. The ledger gets the held jobs as paused ones."""
    if not await exists(session, OUR_SUBSCRIPTION):
        return
    held = msgspec.json.decode((await column(session, MEMORY))[0], type=HeldBack)
    if [held.sequences_lsn] != await column(session, LAST_COMMIT):
        for statement in await column(session, _ADVANCE_SEQUENCES):
            await session.execute(statement)
    await execute(session, "DROP DATABASE IF EXISTS {} WITH (FORCE)", SCRATCH_DATABASE)
    async with session.transaction():
        paused_on = {job: [""] for job in await held_jobs(session)}  # they were active on the source, which is no timeline
        await write_ledger(session, replace(await read_ledger(session), paused_on=paused_on))
        await hold_jobs(session, [])
        await execute(session, "DROP SUBSCRIPTION {}", SUBSCRIPTION)  # it ends the workers, so no trigger fires in one
        # Event triggers come last, or they would fire for the other statements.
        await run_held_back(session, [*held.constraints, *sorted(held.triggers, key=lambda one: one.startswith("ALTER EVENT"))])


async def run_held_back(session: Session, statements: list[str]) -> None:
    for statement in statements:
        try:
            async with session.transaction():
                await session.execute(statement.encode())
        except psycopg.ProgrammingError as error:  # a migration has changed its object since
            log.warning("%s: %s", statement, error)
