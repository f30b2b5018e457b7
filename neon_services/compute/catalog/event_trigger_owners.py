"""pg_upgrade's servers lack our library: they refuse an owner's event trigger, and would run its function as the superuser."""

from neon_services.compute.sessions import Server, Session, column

Triggers = dict[str, list[tuple[str, int, str]]]  #: by database, each trigger's name, the OID of its role, and when it fires

_DATABASES = "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"
_DISARM = """
UPDATE pg_event_trigger t SET evtowner = 10, evtenabled = 'D' FROM pg_event_trigger former WHERE former.oid = t.oid
RETURNING former.evtname, former.evtowner, former.evtenabled
"""
_RESTORE = """
WITH given AS (
    UPDATE pg_event_trigger SET evtowner = %s::oid, evtenabled = %s::"char" WHERE evtname = %s
    RETURNING tableoid, oid, evtowner)
INSERT INTO pg_shdepend SELECT d.oid, given.tableoid, given.oid, 0, 'pg_authid'::regclass, evtowner, 'o'
FROM given, pg_database d WHERE datname = current_database() AND evtowner >= 16384
"""


async def disarm_triggers(server: Server, session: Session) -> Triggers:
    """Disable all event triggers of the old cluster, which is a scratch copy, and give them to the superuser."""
    triggers: Triggers = {}
    for database in await column(session, _DATABASES):
        async with await server.connect(database) as inside:
            if found := await (await inside.execute(_DISARM)).fetchall():
                triggers[database] = found
    return triggers


async def restore_triggers(server: Server, triggers: Triggers) -> None:
    """Restore the owners and states of event triggers in the new cluster. Call this after its last DDL."""
    for database, found in triggers.items():
        async with await server.connect(database) as inside:
            for name, owner, enabled in found:
                await inside.execute(_RESTORE, (owner, enabled, name))
