"""Disconnects the foreign servers of a copy, so that it can neither change the real tables nor show their passwords.

The servers and user mappings keep their options, so an owner reconnects one with ``ALTER ... OPTIONS (SET ...)``.
"""

from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Session, column

#: A reserved name, which resolves nowhere. The error of a query names it.
NOWHERE = "disconnected-on-this-branch.invalid"

# The shared catalog has the owner of each server, except for the first superuser, who is a user's role only in imported data.
_DATABASES = """
SELECT datname FROM pg_database WHERE datconnlimit <> -2 AND datname <> 'template0' AND (
    (SELECT rolname <> %s FROM pg_authid WHERE oid = 10)
    OR oid IN (SELECT dbid FROM pg_shdepend WHERE classid IN ('pg_foreign_server'::regclass, 'pg_user_mapping'::regclass)))
"""
# Wrappers name their options freely. Those of libpq's wrappers get a host even if they had none, which means this machine.
_CUT_SERVERS = """
UPDATE pg_foreign_server s SET srvoptions = ARRAY(
    SELECT CASE WHEN option_name ~* 'passw|secret|token|key$' THEN option_name || '='
                WHEN option_name ~* 'host|addr|server(name)?$|url|uri|dsn|endpoint|datasource' THEN option_name || '=' || %(to)s
                ELSE option_name || '=' || option_value END
    FROM pg_options_to_table(srvoptions) WHERE NOT (is_libpq AND option_name IN ('host', 'hostaddr', 'service'))
) || CASE WHEN is_libpq THEN ARRAY['host=' || %(to)s] END
FROM (SELECT oid, fdwvalidator::regproc::text ~ '(postgres|dblink)_fdw_validator$' AS is_libpq FROM pg_foreign_data_wrapper) w
WHERE w.oid = srvfdw AND (is_libpq OR srvoptions IS NOT NULL) RETURNING srvname
"""
_CUT_MAPPINGS = """
UPDATE pg_user_mapping SET umoptions = ARRAY(
    SELECT option_name || '='
        || CASE WHEN option_name IN ('user', 'username', 'password_required') THEN option_value ELSE '' END
    FROM pg_options_to_table(umoptions) WHERE option_name <> 'use_scram_passthrough')
WHERE umoptions IS NOT NULL
"""


async def databases_with_servers(session: Session) -> list[str]:
    """Return the databases that may have a foreign server. A start does not visit the others."""
    return await column(session, _DATABASES, SUPERUSER)


async def disconnect(session: Session) -> list[str]:
    """Disconnect those of the session's database, and return their names."""
    async with session.transaction():
        await session.execute(_CUT_MAPPINGS)
        return [name for (name,) in await (await session.execute(_CUT_SERVERS, {"to": NOWHERE})).fetchall()]
