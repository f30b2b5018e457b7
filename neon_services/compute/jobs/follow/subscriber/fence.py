"""Whether a source can still commit. A managed service cannot be stopped, so its operator makes the database read-only."""

from dataclasses import dataclass

from psycopg import sql

from neon_services.compute.jobs.follow.follower import APPLICATION_NAME, some
from neon_services.source.sessions import Session, column, rows

_READ_ONLY = """
SELECT coalesce(rolname, ''), split_part(setting, '=', 2)::bool, s.xmin::text
FROM pg_db_role_setting s LEFT JOIN pg_roles r ON r.oid = setrole, unnest(setconfig) setting
WHERE setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
    AND setting ~ '^default_transaction_read_only=' AND (setrole = 0 OR (rolcanlogin AND NOT rolsuper)) ORDER BY setdatabase
"""
#: Nobody at a managed service can end a superuser's process, and a background worker would start again.
_SESSIONS = """
SELECT pid, backend_xid IS NOT NULL,
    (rolsuper AND current_setting('is_superuser') = 'off') OR coalesce(backend_type <> 'client backend', false),
    concat_ws(' ', pid, rolname, nullif(application_name, ''))
FROM pg_stat_activity JOIN pg_roles r ON r.oid = usesysid
WHERE datname = current_database() AND application_name <> %s AND pid NOT IN (SELECT pid FROM pg_stat_replication) ORDER BY pid
"""


@dataclass(frozen=True, slots=True)
class Writers:
    """The settings, sessions and prepared transactions through which the source could still be written to."""

    database: str
    read_only: dict[str, bool]  #: the setting of roles, and under the empty name that of the database
    sessions: list[tuple[int, bool, bool, str]]  #: pid, has written, cannot be ended, description
    prepared: list[str]
    version: list[str]  #: the settings' version, which shows whether they have changed between two readings

    def refusal(self) -> str:
        """Return the obstacle that making the database read-only would not remove, or ""."""
        if roles := sorted(name for name, is_on in self.read_only.items() if name and not is_on):
            return f"the roles {some(roles)} have their own default_transaction_read_only, and could go on writing: reset it"
        return f"the source has the prepared transactions {some(self.prepared)}: finish them" if self.prepared else ""

    def warnings(self) -> list[str]:
        standing = [text for _, _, is_standing, text in self.sessions if is_standing]
        text = "the cutover waits for these processes at the source only while they write, and their later commits stay there"
        return [f"{text}: {some(standing)}"] if standing else []


async def read_writers(source: Session) -> Writers:
    """Read the source's settings, sessions and prepared transactions.

    The order matters: a session that begins after the first query has the setting, and one that prepares a transaction leaves
    the second query's result.
    """
    settings, sessions = await rows(source, _READ_ONLY), await rows(source, _SESSIONS, APPLICATION_NAME)
    prepared = await column(source, "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
    read_only = {role: is_on for role, is_on, _ in settings}
    return Writers(source.info.dbname, read_only, sessions, prepared, sorted(version for *_, version in settings))


class Fence:
    def __init__(self) -> None:
        self._version: list[str] = []
        self._older: set[int] = set()  # sessions that may have begun before the setting

    def obstacle(self, writers: Writers) -> str:
        if not writers.read_only.get(""):
            fence = sql.SQL("ALTER DATABASE {} SET default_transaction_read_only = on").format(sql.Identifier(writers.database))
            return f"the source takes writes: run {fence.as_string()} there, and end its sessions"
        ordinary = {pid for pid, _, is_standing, _ in writers.sessions if not is_standing}
        self._older = ordinary if writers.version != self._version else self._older & ordinary
        self._version = writers.version
        if pids := [str(pid) for pid, has_written, *_ in writers.sessions if has_written or pid in self._older]:
            return f"sessions at the source may still write: end the processes {some(pids)}"
        return writers.refusal()
