"""The ways into the two servers of a copy: as the superuser, and as a temporary role for all that runs users' code."""

import asyncio
import os
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import DEVNULL, PIPE

import psycopg
from psycopg import sql
from psycopg.conninfo import make_conninfo

from neon_services.compute.catalog.privileges import ensure_privileges
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, Session, column, execute
from neon_services.compute_host.admin_session import session_options
from neon_services.ground.errors import NeonError

_OPTIONS = (
    "-c neon.forbid_nested_ddl=on -c search_path=public -c row_security=off -c check_function_bodies=off"
    " -c client_min_messages=error"
)
# What ALTER DATABASE has set and any user may set, but for what pg_restore overrides, or what would stop or change a statement.
_SETTINGS = """
SELECT setting FROM pg_db_role_setting, unnest(setconfig) setting, lower(split_part(setting, '=', 1)) AS key
WHERE setrole = 0 AND setdatabase = (SELECT oid FROM pg_database WHERE datname = current_database())
    AND coalesce((SELECT context = 'user' FROM pg_settings WHERE lower(name) = key), key ~ '[.]' AND key !~ '^neon[.]')
    AND key NOT IN ('search_path', 'client_encoding', 'standard_conforming_strings', 'row_security', 'exit_on_error',
        'xmloption', 'array_nulls', 'local_preload_libraries')
    AND key !~ '_timeout$|transaction_|tablespace'
"""
# ALTER ROLE would need each list taken apart.
_GIVE_SETTINGS = """
INSERT INTO pg_db_role_setting SELECT oid, %s::regrole, %s::text[] FROM pg_database WHERE datname = current_database()
"""


class CopyRefused(NeonError):
    """The branch cannot be copied like this. The text is for the client, and has no value of any row."""


def condition_name(sqlstate: str | None) -> str:
    """Return an error's condition name, which is all that may be shown because its message can quote a row."""
    try:
        return f"{psycopg.errors.lookup(sqlstate or '').__name__} (SQLSTATE {sqlstate})"
    except KeyError:
        return "a custom error or a lost connection"


@dataclass(frozen=True, slots=True)
class Clients:
    """The sessions and client programs of one server.

    ``role`` logs in by itself, because a superuser's session could undo SET ROLE.
    """

    server: Server
    programs: Path
    privileged_role: str
    role: str = field(default_factory=lambda: f"neon_copy_{secrets.token_hex(8)}")
    _password: str = field(default_factory=secrets.token_hex, repr=False)

    async def create_role(self, admin: Session) -> None:
        """Create the temporary role, which has fewer rights than an owner."""
        await ensure_privileges(admin, self.privileged_role)
        statement = "CREATE ROLE {0} LOGIN BYPASSRLS PASSWORD {1} IN ROLE {2}; ALTER ROLE {0} SET log_min_messages = panic"
        await execute(admin, statement, self.role, sql.Literal(self._password), self.privileged_role)

    async def read_settings(self, database: str) -> list[str]:
        """Return the database's settings as name=value.

        Rules, checks, index expressions and materialized views can depend on them.
        """
        async with await self.server.connect(database) as admin:
            return await column(admin, _SETTINGS)

    async def give_settings(self, admin: Session, settings: Sequence[str]) -> None:
        """Give the settings to the temporary role in the session's database. They are dropped with the role."""
        if settings:
            await admin.execute(_GIVE_SETTINGS, (self.role, list(settings)))

    def _conninfo(self, role: str, database: str) -> str:
        host, port = self.server.socket_directory, self.server.port
        return make_conninfo(host=host, port=port, user=role, dbname=database, client_encoding="utf8")

    async def connect(self, database: str) -> Session:
        """Open a session of the temporary role."""
        conninfo = self._conninfo(self.role, database)
        return await psycopg.AsyncConnection.connect(
            conninfo, password=self._password, options=_OPTIONS, autocommit=True, prepare_threshold=None
        )

    async def psql(
        self, database: str, statement: str, *, options: str = "", stdin: int = DEVNULL, stdout: int = DEVNULL
    ) -> asyncio.subprocess.Process:
        """Start a statement as the temporary role. psql looks for no meta-commands or variables inside ``--command``."""
        arguments = ["-Xqw", "--set=VERBOSITY=verbose", "--dbname", self._conninfo(self.role, database), "--command", statement]
        environment = {"PGPASSWORD": self._password, "PGOPTIONS": f"{_OPTIONS} {options}"}
        return await asyncio.create_subprocess_exec(
            self.programs / "psql", *arguments, stdin=stdin, stdout=stdout, stderr=PIPE, env=environment
        )

    async def dump(self, program: str, database: str, *options: str) -> bytes:
        """Return the output of pg_dump or pg_dumpall, which read only catalogs. Raises CopyRefused."""
        arguments = ["--encoding=UTF8", "--dbname", self._conninfo(SUPERUSER, database), *options]
        environment = {"PATH": os.defpath, "PGOPTIONS": session_options(self.server.major)}
        process = await asyncio.create_subprocess_exec(
            self.programs / program, *arguments, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, env=environment
        )
        output, complaint = await process.communicate()
        if process.returncode:
            raise CopyRefused(f"cannot read the schema of database {database}: {complaint[:1000].decode(errors='replace')}")
        return output
