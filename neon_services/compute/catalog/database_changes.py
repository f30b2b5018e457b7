"""Changes of databases that the API asks for."""

import logging

import psycopg

from neon_services.compute.sessions import ChangeRefused, Server, Session, column, execute, exists
from neon_services.protocols.catalogs import Change

log = logging.getLogger(__name__)

_DATABASE = "FROM pg_database WHERE datname = %s"
_SUBSCRIPTIONS = f"FROM pg_subscription WHERE subdbid = (SELECT oid {_DATABASE})"


async def check_create(session: Session, change: Change) -> None:
    """Raise ChangeRefused if the database exists and the change is not lenient."""
    if not change.lenient and await exists(session, _DATABASE, change.name):
        raise ChangeRefused(409, f"database {change.name} already exists")


async def create(session: Session, change: Change, privileged_role: str) -> None:
    """Create the database. The call is idempotent. Raises ChangeRefused."""
    if not await exists(session, _DATABASE, change.name):
        try:
            await execute(session, "CREATE DATABASE {} OWNER {}", change.name, change.owner)
        except psycopg.Error as error:
            raise refusal_of(error) from error  # the statement is atomic
    elif change.lenient:
        await alter(session, change)
    await execute(session, "GRANT ALL PRIVILEGES ON DATABASE {} TO {}", change.name, privileged_role)


async def alter(session: Session, change: Change) -> None:
    """Change the database's owner and name, in the caller's transaction."""
    if change.owner:
        await execute(session, "ALTER DATABASE {} OWNER TO {}", change.name, change.owner)
    if change.new_name:
        await execute(session, "ALTER DATABASE {} RENAME TO {}", change.name, change.new_name)


async def check_delete(session: Session, name: str) -> None:
    """Raise ChangeRefused for a database that DROP DATABASE would refuse even with FORCE."""
    if gids := await column(session, "SELECT gid FROM pg_prepared_xacts WHERE database = %s", name):
        raise ChangeRefused(422, f"database {name} has the prepared transaction {gids[0]}: commit it or roll it back first")
    if slots := await column(session, "SELECT slot_name FROM pg_replication_slots WHERE database = %s AND active", name):
        raise ChangeRefused(422, f"database {name} has the active replication slot {slots[0]}: stop its consumer first")


async def delete(server: Server, session: Session, name: str) -> None:
    """Drop a database, even if it is a template or has subscriptions. The call is idempotent."""
    if not await exists(session, _DATABASE, name):
        return
    log.info("dropping database %s", name)
    if subscriptions := await column(session, f"SELECT subname {_SUBSCRIPTIONS}", name):
        async with server.inside(session, name) as inside:
            for subscription in subscriptions:  # its slot stays: the publisher may not answer
                await execute(inside, "ALTER SUBSCRIPTION {} DISABLE", subscription)
                await execute(inside, "ALTER SUBSCRIPTION {} SET (slot_name = NONE)", subscription)
                await forget_unfinished_copies(inside)
                await execute(inside, "DROP SUBSCRIPTION {}", subscription)
    if await exists(session, f"{_DATABASE} AND datistemplate", name):
        await execute(session, "ALTER DATABASE {} IS_TEMPLATE false", name)
    await execute(session, "DROP DATABASE {} WITH (FORCE)", name)


async def forget_unfinished_copies(inside: Session) -> None:
    """Delete the subscriptions' records of unfinished table copies.

    Otherwise DROP SUBSCRIPTION connects to the publisher and drops their slots, even without a slot name.
    """
    await inside.execute("DELETE FROM pg_subscription_rel WHERE srsubstate <> 'r'")


def refusal_of(error: psycopg.Error) -> ChangeRefused:
    """Convert Postgres's error to a refusal whose status tells a client what to do."""
    errors = psycopg.errors
    if isinstance(error, errors.DuplicateObject | errors.DuplicateDatabase | errors.UniqueViolation):
        status = 409
    elif isinstance(error, errors.LockNotAvailable | errors.DeadlockDetected):
        status = 423
    elif isinstance(error, errors.UndefinedObject | errors.InvalidCatalogName):
        status = 404
    else:
        status = 422 if error.sqlstate else 503
    parts = (error.diag.message_primary or str(error).strip(), error.diag.message_detail, error.diag.message_hint)
    return ChangeRefused(status, ". ".join(filter(None, parts)))
