"""The running Postgres that is imported: what it needs of a cluster, and its base backup.

The backup comes through libpq, because a control plane's host has no pg_basebackup.
"""

import contextlib
import secrets
import select
from collections.abc import Iterator, Mapping
from typing import Any

import psycopg
from psycopg.pq import ExecStatus
from psycopg.pq.abc import PGresult

from neon_services.admin.progress import Progress
from neon_services.ground.errors import NeonError

#: Settings that the data need, or that change what queries return.
_SETTINGS = [
    *("max_prepared_transactions", "max_locks_per_transaction", "track_commit_timestamp"),
    *("timezone", "datestyle", "intervalstyle", "default_text_search_config", "lc_monetary", "lc_numeric", "lc_time"),
]
_OPTIONS = {"connect_timeout": "15", "keepalives_idle": "60", "client_encoding": "UTF8", "application_name": "neon-admin"}


class Source:
    """An SQL session and a replication session. Every method raises NeonError."""

    def __init__(self, login: Mapping[str, str]) -> None:
        """``login`` has libpq's connection parameters."""
        self._login = login

    @contextlib.contextmanager
    def _session(self, advice: str, **options: str) -> Iterator[psycopg.Connection[Any]]:
        parameters: dict[str, Any] = {"dbname": "postgres", **_OPTIONS, **self._login, **options}
        try:
            session = psycopg.connect(autocommit=True, **parameters)
        except psycopg.Error as error:
            raise NeonError(f"cannot connect to the source: {_one_line(error)}. {advice}") from None
        with contextlib.closing(session):
            try:
                yield session
            except psycopg.Error as error:
                raise NeonError(f"reading from the source failed: {_one_line(error)}") from None

    def _replication(self) -> contextlib.AbstractContextManager[psycopg.Connection[Any]]:
        advice = "It needs a line for replication from this host in pg_hba.conf, and a free one of max_wal_senders"
        return self._session(advice, replication="true")

    def describe(self) -> dict[str, Any]:
        """For the control plane. Refuses a server that no cluster can import."""
        with self._session("Check its address, its pg_hba.conf and the password") as session:

            def column(query: str) -> list[str]:
                return [row[0] for row in session.execute(query.encode())]

            session.execute("SET search_path = pg_catalog")
            if roles := column(
                "SELECT rolname FROM pg_roles WHERE rolname = session_user AND NOT (rolsuper OR rolreplication)"
            ):
                raise NeonError(f"role {roles[0]} may not take a base backup: give it the attribute REPLICATION on the source")
            if spaces := column("SELECT spcname FROM pg_tablespace WHERE spcname NOT IN ('pg_default', 'pg_global')"):
                raise NeonError(
                    f"the source has tablespaces ({', '.join(spaces)}): move their contents to pg_default and drop them, "
                    "or use pg_dump and pg_restore"
                )
            if column("SELECT rolname FROM pg_roles WHERE rolname = 'cloud_admin' AND NOT (rolsuper AND rolcanlogin)"):
                raise NeonError("the source has a role cloud_admin, and computes need that name for their superuser: rename it")
            query = "SELECT lower(name), setting FROM pg_settings WHERE lower(name) = ANY(%s) AND source = ANY(%s)"
            settings = dict(session.execute(query, (_SETTINGS, ["configuration file", "command line"])).fetchall())
            locales = set(column("SELECT unnest(ARRAY[datcollate, datctype]) FROM pg_database"))
            databases = column(
                "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"
                " ORDER BY datistemplate, datname = 'postgres', oid"
            )
            major = session.info.server_version // 10000
        with self._replication():  # a refusal comes before the cluster is touched
            return {
                "pg_version": major,
                "database": self._login.get("dbname", databases[0]),
                "locales": sorted(locales | {value for name, value in settings.items() if name.startswith("lc_")}),
                "settings": settings,
            }

    def base_backup(self, progress: Progress) -> Iterator[bytes]:
        """A tar of the data directory with its WAL, from Postgres 15 or later."""
        with self._replication() as session:
            # WAL is sent last. The slot keeps it until then, and goes with the session.
            session.execute(
                f"CREATE_REPLICATION_SLOT neon_import_{secrets.token_hex(8)} TEMPORARY PHYSICAL RESERVE_WAL".encode()
            )
            progress.step("waiting for a checkpoint on the source")
            session.pgconn.send_query(b"BASE_BACKUP (LABEL 'neon-admin', CHECKPOINT 'fast', PROGRESS, WAL, WAIT false)")
            for result in _results(session):
                if result.status == ExecStatus.COPY_OUT:
                    yield from progress.counted(_archive(session))
                elif result.nfields == 3:  # a row for each tablespace, with its size in KiB
                    progress.total_bytes = int(result.get_value(0, 2) or 0) << 10
        progress.step("the pageserver recovers the backup and stores it in the bucket")


def _one_line(error: Exception) -> str:
    return " ".join(str(error).split()).rstrip(".")


def _receive(session: psycopg.Connection[Any]) -> None:
    select.select([session], [], [])  # a signal would not interrupt a wait inside libpq
    session.pgconn.consume_input()


def _results(session: psycopg.Connection[Any]) -> Iterator[PGresult]:
    while True:
        while session.pgconn.is_busy():
            _receive(session)
        if (result := session.pgconn.get_result()) is None:
            return
        if result.status == ExecStatus.FATAL_ERROR:
            raise psycopg.OperationalError(result.error_message.decode(errors="replace"))
        yield result


def _archive(session: psycopg.Connection[Any]) -> Iterator[bytes]:
    while True:
        size, message = session.pgconn.get_copy_data(1)
        if size < 0:
            return
        if size == 0:
            _receive(session)
        elif bytes(message[:1]) == b"d":  # other messages name the archive or report progress
            yield bytes(message[1:])
