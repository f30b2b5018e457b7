"""Finds out what a source requires of a cluster, and whether anything prevents a copy of its files."""

from collections.abc import Mapping

from neon_services.ground.errors import NeonError
from neon_services.protocols.follow import Facts
from neon_services.source.sessions import Session, column
from neon_services.source.settings import read_libraries, read_settings


async def describe(session: Session, login: Mapping[str, str], *, one_database: bool = False) -> Facts:
    settings = await read_settings(session)
    query = "SELECT unnest(ARRAY[datcollate, datctype]) FROM pg_database WHERE datname = current_database() OR NOT %s"
    locales = {*await column(session, query, one_database), *(v for name, v in settings.items() if name.startswith("lc_"))}
    databases = await column(
        session,
        "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"
        " ORDER BY datistemplate, datname = 'postgres', oid",
    )
    major, database = session.info.server_version // 10000, login.get("dbname", databases[0])
    return Facts(major, database, sorted(locales), settings, libraries=await read_libraries(session))


async def check_base_backup(session: Session) -> None:
    """Raise NeonError if this role cannot take a base backup of the source, or no cluster could run that backup."""
    query = "SELECT rolname FROM pg_roles WHERE rolname = session_user AND NOT (rolsuper OR rolreplication)"
    if roles := await column(session, query):
        raise NeonError(f"role {roles[0]} may not take a base backup: give it the attribute REPLICATION on the source")
    if spaces := await column(session, "SELECT spcname FROM pg_tablespace WHERE spcname NOT IN ('pg_default', 'pg_global')"):
        raise NeonError(
            f"the source has tablespaces ({', '.join(spaces)}): move their contents to pg_default and drop them, "
            "or use pg_dump and pg_restore"
        )
    if await column(session, "SELECT rolname FROM pg_roles WHERE rolname = 'cloud_admin' AND NOT (rolsuper AND rolcanlogin)"):
        raise NeonError("the source has a role cloud_admin, and computes need that name for their superuser: rename it")
