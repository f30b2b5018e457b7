"""The settings of a source's server that its data need, or that change the answers to queries."""

from neon_services.protocols.extensions import SUPPORTED
from neon_services.protocols.follow import SOURCE_SETTINGS, changes_answers
from neon_services.source.sessions import Session, column, rows

MAY_READ = "SELECT has_table_privilege(%s, 'SELECT') AND has_function_privilege(%s, 'EXECUTE')"
_OF_THE_SERVER = ("configuration file", "command line", "environment variable")
#: A compute has other defaults for these than a server without a configuration file.
_ALSO_BY_DEFAULT = ("timezone", "default_text_search_config", "cron.database_name")
#: The query has no operator or function, because it runs under the search_path of the server's configuration.
_LIVE = "SET LOCAL search_path TO DEFAULT", "SELECT name, setting, source, context FROM pg_catalog.pg_settings"
_IN_FILES = "SELECT lower(name), setting FROM pg_file_settings WHERE error IS NULL ORDER BY seqno"
#: pg_settings lacks the settings of an application, and those of an extension whose library is not loaded.
_MENTIONED = r"""
SELECT name, current_setting(name, true) FROM (
    SELECT lower(found[1]) FROM pg_proc, regexp_matches(prosrc, 'current_setting\s*\(\s*''(\w+\.[\w.]+)''', 'gi') found
    WHERE oid >= 16384
    UNION SELECT unnest('{pg_trgm.similarity_threshold,pg_trgm.word_similarity_threshold,plpgsql.variable_conflict,
        pg_trgm.strict_word_similarity_threshold,hnsw.ef_search,hnsw.iterative_scan,ivfflat.probes}'::text[])
    EXCEPT SELECT lower(split_part(unnest(setconfig), '=', 1)) FROM pg_db_role_setting
        WHERE setrole IN (0, (SELECT oid FROM pg_roles WHERE rolname = session_user))
        AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
) AS mentioned(name) WHERE current_setting(name, true) <> '' AND name NOT IN (SELECT lower(name) FROM pg_settings)
"""
_PRELOADS = "name IN ('shared_preload_libraries', 'session_preload_libraries')"
#: A role that may not read those settings still sees the extensions and the settings that a library has defined.
_TRACES = "SELECT extname::text FROM pg_extension UNION SELECT split_part(name, '.', 1) FROM pg_settings"


async def may_read_settings_files(session: Session) -> bool:
    return all(await column(session, MAY_READ, "pg_file_settings", "pg_show_all_file_settings()"))


async def read_libraries(session: Session) -> list[str]:
    """Return the names of the libraries that the server loads for all sessions."""
    lists = await column(session, f"SELECT setting FROM pg_settings WHERE {_PRELOADS}")
    if not lists and await may_read_settings_files(session):
        lists = await column(session, f"SELECT setting FROM pg_file_settings WHERE applied AND {_PRELOADS}")
    if not lists:
        traces = await column(session, _TRACES)
        lists = [one.preload for one in SUPPORTED.values() if one.preload in traces]
    paths = (path.strip().strip('"') for path in ",".join(lists).split(","))
    return sorted({path.rpartition("/")[2].removesuffix(".so") for path in paths} - {"", "neon"})


async def read_settings(session: Session) -> dict[str, str]:
    """Return the source's settings by lower-case name.

    A setting of the role, the database or the session hides the server's value, which only the files then show.
    """
    async with session.transaction():
        await session.execute(_LIVE[0])
        live = {name.lower(): rest for name, *rest in await rows(session, _LIVE[1])}
    found = dict(await rows(session, _IN_FILES if await may_read_settings_files(session) else _MENTIONED))
    for name, (value, source, context) in live.items():
        if source in _OF_THE_SERVER or (source == "default" and name in _ALSO_BY_DEFAULT):
            found[name] = value
        if source == "default" and name not in _ALSO_BY_DEFAULT:  # the server has not loaded the file's value yet
            found.pop(name, None)
        if "." in name and context not in ("user", "superuser") and name not in SOURCE_SETTINGS:
            found.pop(name, None)
    return {name: value for name, value in sorted(found.items()) if changes_answers(name)}
