"""Disconnects the foreign servers of a copy, so that it can neither change the real tables nor show their passwords.

The servers and user mappings keep their options, so an owner reconnects one with ``ALTER ... OPTIONS (SET ...)``.
The original options are kept for the case that the copy's data replace their source. Every role can read the ledger that holds
them, so they are encrypted with a key from the compute's specification.
"""

import logging
from collections.abc import Callable

import msgspec
from cryptography.fernet import Fernet, InvalidToken

from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Session

log = logging.getLogger(__name__)

#: A reserved name, which resolves nowhere. The error of a query names it.
NOWHERE = "disconnected-on-this-branch.invalid"

# The shared catalog has the owner of each server, except for the first superuser, who is a user's role only in imported data.
_DATABASES = """
SELECT oid, datname FROM pg_database WHERE datconnlimit <> -2 AND datname <> 'template0' AND (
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
_OPTIONS = """
SELECT oid, 0, srvoptions FROM pg_foreign_server UNION ALL SELECT umserver, oid, umoptions FROM pg_user_mapping
"""

#: The options of a server under 0, and those of each of its user mappings under the mapping's oid.
_Options = dict[int, list[str] | None]


class _Cut(msgspec.Struct):
    """The options of one server before and after it was disconnected."""

    before: _Options
    after: _Options
    timeline: str = ""  #: the last one on which the server had the options ``before``
    #: The options that the server had on other timelines before a copy connected it anew, the latest first.
    earlier: dict[str, _Options] = {}

    def history(self) -> dict[str, _Options]:
        """Return the server's options on each timeline that had it connected, the latest first."""
        latest = {self.timeline: self.before}
        return latest | self.earlier | latest


async def databases_with_servers(session: Session) -> list[tuple[int, str]]:
    """Return the oid and name of each database that may have a foreign server. A start does not visit the others."""
    return await (await session.execute(_DATABASES, (SUPERUSER,))).fetchall()


async def disconnect(session: Session, key: str, earlier: str, timeline: str) -> tuple[list[str], str]:
    """Disconnect the servers of the session's database. Return their names, and what ``reconnect`` needs to undo that.

    ``earlier`` is that value from the time when the data were last copied, or "". Without a key, nothing can be undone.
    The data come from ``timeline``.
    """
    before, cuts = await _read_options(session), _decrypt(key, earlier)
    await session.execute(_CUT_MAPPINGS)
    names = [name for (name,) in await (await session.execute(_CUT_SERVERS, {"to": NOWHERE})).fetchall()]
    after = await _read_options(session)
    still_cut = {oid: cut for oid, cut in cuts.items() if oid in before and before[oid][0] == cut.after[0]}
    history = {oid: cut.history() for oid, cut in cuts.items()}
    cuts = {oid: _Cut(before[oid], after[oid], timeline, history.get(oid, {})) for oid in before} | still_cut
    return names, Fernet(key).encrypt(msgspec.json.encode(cuts)).decode() if key and cuts else ""


async def reconnect(session: Session, key: str, encrypted: str, is_wanted: Callable[[str], bool]) -> None:
    """Restore the options that a wanted timeline had, and that nobody has changed since ``disconnect``.

    A server that was pointed elsewhere does not get its passwords back, because it would send them there.
    """
    present = await _read_options(session)
    for server, cut in _decrypt(key, encrypted).items():
        wanted = next((options for timeline, options in cut.history().items() if is_wanted(timeline)), None)
        if server in present and present[server][0] == cut.after[0] and wanted is not None:
            await session.execute("UPDATE pg_foreign_server SET srvoptions = %s WHERE oid = %s", (wanted[0], server))
            for oid in wanted.keys() & present[server].keys() - {0}:
                if present[server][oid] == cut.after.get(oid):
                    await session.execute("UPDATE pg_user_mapping SET umoptions = %s WHERE oid = %s", (wanted[oid], oid))


async def _read_options(session: Session) -> dict[int, _Options]:
    servers: dict[int, _Options] = {}
    for server, mapping, options in await (await session.execute(_OPTIONS)).fetchall():
        servers.setdefault(server, {})[mapping] = options
    return servers


def _decrypt(key: str, encrypted: str) -> dict[int, _Cut]:
    if not (key and encrypted):
        return {}
    try:
        return msgspec.json.decode(Fernet(key).decrypt(encrypted), type=dict[int, _Cut])
    except InvalidToken:
        log.warning("the foreign servers were disconnected in another project, so their options cannot be restored")
        return {}
