"""pg_upgrade gives every extension to the superuser, and Postgres has no command that gives one back."""

from neon_services.compute.sessions import Server, Session, column

Owners = dict[str, list[tuple[str, int]]]  #: by database, the name of each extension and the OID of its role

_DATABASES = """
SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2
    AND oid IN (SELECT dbid FROM pg_shdepend WHERE classid = 'pg_extension'::regclass)
"""
_GIVE = """
WITH given AS (
    UPDATE pg_extension SET extowner = %s::oid WHERE extname = %s AND extowner = 10 RETURNING tableoid, oid, extowner)
INSERT INTO pg_shdepend SELECT d.oid, given.tableoid, given.oid, 0, 'pg_authid'::regclass, extowner, 'o'
FROM given, pg_database d WHERE datname = current_database()
"""


async def read_owners(server: Server, session: Session) -> Owners:
    """Read the extensions' owners in the old cluster."""
    owners: Owners = {}
    for database in await column(session, _DATABASES):
        async with await server.connect(database) as inside:
            found = await inside.execute("SELECT extname, extowner FROM pg_extension WHERE extowner >= 16384")
            owners[database] = await found.fetchall()
    return owners


async def restore_owners(server: Server, owners: Owners) -> None:
    """Give the extensions back to their owners in the new cluster, whose roles have the same OIDs."""
    for database, extensions in owners.items():
        async with await server.connect(database) as inside:
            for name, owner in extensions:
                await inside.execute(_GIVE, (owner, name))
