"""The compute's PgBouncer, in transaction mode. The first pooled client starts it.

Invariants: PgBouncer checks every login against pg_authid itself, and logs in to Postgres with the key that the client has
proven, so no password is stored. It reads pg_authid as the superuser, under a password that no client can know.

PgBouncer knows roles and databases by name, and its backends outlive their clients. When the catalogs change, all backends are
replaced, and the clients of a role whose login has changed are closed: within a second, and before the next login.
"""

import asyncio
import contextlib
import hashlib
import logging
import os
import resource
import secrets
import subprocess
from collections.abc import Set
from pathlib import Path

import psycopg

from neon_services.compute.datadir.datadir import CONTROL_FILE
from neon_services.compute.node.pooler_console import renew
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, Session, column
from neon_services.compute_host.pgbouncer import NoPooler, find_pgbouncer
from neon_services.ground.errors import NeonError
from neon_services.ground.process import die_with_parent
from neon_services.ground.supervision import supervise
from neon_services.protocols.scram import Verifier
from neon_services.wal.control_data import ControlFile

log = logging.getLogger(__name__)

CLIENTS_MAX = 10_000
_WATCH_S, _CALM_S = 1.0, 0.1
_IDLE_BACKEND_S = 4  # DROP DATABASE and its like wait five seconds for other sessions to end
_CATALOGS = """SELECT md5(concat(
  (SELECT array_agg(r::text ORDER BY oid) FROM pg_authid r),
  (SELECT array_agg((oid, datname, datdba, datallowconn, datconnlimit, datacl)::text ORDER BY oid) FROM pg_database),
  (SELECT array_agg(s::text ORDER BY setdatabase, setrole) FROM pg_db_role_setting s)))"""
_LOGINS = "SELECT rolname::text || md5((oid, rolpassword)::text) FROM pg_authid WHERE rolcanlogin"
_DIGEST_LENGTH = 32
_START_S = 30.0  # on a busy host, clients had better wait for the pooler than connect directly
_POLL_S = 0.005
_SETTINGS = "listen_addresses", "max_connections", "ssl", "ssl_cert_file", "ssl_key_file"
_AUTH_QUERY = (
    "SELECT rolname, rolpassword FROM pg_authid WHERE rolname = $1 AND rolcanlogin AND (rolvaliduntil > now()) IS NOT FALSE"
)


class Pooler:
    """The PgBouncer process of one compute."""

    def __init__(self, pgdata: Path, port: int | None) -> None:
        self._pgdata, self._port = pgdata, port
        self._process: asyncio.subprocess.Process | None = None
        self._session: Session | None = None
        self._lock = asyncio.Lock()
        self._is_closed = False
        self._loop = asyncio.get_running_loop()
        self._watcher: asyncio.Task[None] | None = None
        self._has_stale_plans = asyncio.Event()
        self._catalogs: list[str] = []  # their digest at the last look
        self._logins: set[str] = set()
        self.has_failed = False  #: PgBouncer's last start has failed

    async def start(self, server: Server) -> int:
        """Start PgBouncer unless it runs, and return the port for pooled clients. Raises NoPooler."""
        async with self._lock:
            if self._port is None or self._is_closed:
                raise NoPooler("the compute is stopping" if self._is_closed else "compute_ctl runs without --pooler-port")
            if not self._runs:
                try:
                    await self._launch(server, self._port)
                    self.has_failed = False
                except (OSError, psycopg.Error) as error:
                    self.has_failed = True
                    self._kill()
                    log.error("PgBouncer does not start, so pooled names connect directly: %s", str(error) or "timeout")
                    raise NoPooler("PgBouncer does not start: see the endpoint's log") from error
            return self._port

    async def verifier(self, server: Server, role: str) -> str:
        """Return the role's SCRAM verifier, or "" for an MD5 password. Raises NeonError.

        A role without one gets a mock with the salt that Postgres would show, so a client cannot tell which roles exist.
        """
        async with self._lock:
            try:
                await self._follow_catalogs(server)
                found = await self._ask(server, "SELECT rolpassword FROM pg_authid WHERE rolname = %s", role)
            except psycopg.Error as error:
                raise NeonError(f"cannot read the roles: {error}") from error
        if found and found[0]:
            return "" if found[0].startswith("md5") else str(found[0])
        nonce = ControlFile.parse((self._pgdata / CONTROL_FILE).read_bytes()).mock_authentication_nonce
        return str(Verifier.mock(hashlib.sha256(role.encode() + nonce).digest()[:16]))

    async def release_backends(self, server: Server) -> None:
        """Close the idle backends now, and the others when their transactions end."""
        async with self._lock:
            await self._renew(server)

    def note_stale_plan(self) -> None:
        """Schedule the replacement of the pooler's backends.

        This is safe in any thread. It is needed when a prepared statement no longer fits its table, or idle backends block a
        statement.
        """
        if self._runs:
            self._loop.call_soon_threadsafe(self._has_stale_plans.set)

    def close(self) -> None:
        """Stop PgBouncer before Postgres stops, or clients would queue for a server that does not come back."""
        self._is_closed = True
        self._kill()
        if self._watcher is not None:
            self._watcher.cancel()

    @property
    def _runs(self) -> bool:
        return self._process is not None and self._process.returncode is None

    def _kill(self) -> None:
        if self._process is not None and self._runs:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()

    async def _watch(self, server: Server) -> None:
        while self._runs:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._has_stale_plans.wait(), _WATCH_S)
            async with self._lock:
                if self._has_stale_plans.is_set():
                    self._has_stale_plans.clear()
                    await self._renew(server)
                try:
                    await self._follow_catalogs(server)
                except psycopg.Error as error:
                    log.debug("roles: %s", error)  # Postgres is stopping, or out of connections for a while
            await asyncio.sleep(_CALM_S)

    async def _follow_catalogs(self, server: Server) -> None:
        catalogs = await self._ask(server, _CATALOGS)
        if catalogs != self._catalogs:
            logins = set(await self._ask(server, _LOGINS))
            await self._renew(server, {login[:-_DIGEST_LENGTH] for login in self._logins - logins})
            self._catalogs, self._logins = catalogs, logins

    async def _renew(self, server: Server, revoked: Set[str] = frozenset()) -> None:
        try:
            if self._runs and self._port is not None:
                await renew(server.socket_directory, self._port, revoked)
        except psycopg.Error as error:  # a revoked client must not stay; the next one starts another PgBouncer
            log.error("stopping PgBouncer, which takes no orders: %s", error)
            self._kill()

    async def _ask(self, server: Server, query: str, *parameters: str | list[str]) -> list[str]:
        """Run a query in one lasting session, because each new session would count as use of the compute."""
        if self._session is not None:
            with contextlib.suppress(psycopg.OperationalError):  # it was terminated: a new one tries again
                return await column(self._session, query, *parameters)
            await self._session.close()
        self._session = await server.connect()
        return await column(self._session, query, *parameters)

    async def _launch(self, server: Server, port: int) -> None:
        program = await asyncio.to_thread(find_pgbouncer)
        values = await self._ask(server, "SELECT current_setting(unnest(%s::text[]))", list(_SETTINGS))
        await self._follow_catalogs(server)
        postgres = dict(zip(_SETTINGS, values, strict=True))
        config, users, pid_file = (self._pgdata / f"pgbouncer.{suffix}" for suffix in ("ini", "users", "pid"))
        users.write_text(f'"{SUPERUSER}" "{Verifier.mock(secrets.token_bytes(16))}"\n')
        config.write_text(_configuration(server, postgres, port, users, pid_file))
        pid_file.unlink(missing_ok=True)
        dies = die_with_parent(os.getpid(), "KILL")

        def prepare() -> None:
            dies()
            hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))

        self._process = process = await asyncio.create_subprocess_exec(
            program, str(config), stdin=subprocess.DEVNULL, cwd=self._pgdata, env={}, start_new_session=True, preexec_fn=prepare
        )
        async with asyncio.timeout(_START_S):
            while not pid_file.exists():  # it writes that once it listens
                if process.returncode is not None:
                    raise ChildProcessError(f"it ended with exit code {process.returncode}")
                await asyncio.sleep(_POLL_S)
        if self._is_closed:
            self._kill()
        if self._watcher is None or self._watcher.done():
            self._watcher = supervise("the pooler's watch of roles", lambda: self._watch(server))


def _configuration(server: Server, postgres: dict[str, str], port: int, users: Path, pid_file: Path) -> str:
    target = "host='{}' port={}".format(server.socket_directory.replace("'", "''"), server.port)
    roles = f"roles_{secrets.token_hex(8)}"  # a name that hides no database
    backends = int(postgres["max_connections"])
    settings = {
        "listen_addr": postgres["listen_addresses"],
        "listen_port": port,
        "unix_socket_dir": server.socket_directory,
        "unix_socket_mode": "0700",
        "pidfile": pid_file,
        "pool_mode": "transaction",
        "max_client_conn": CLIENTS_MAX,
        "listen_backlog": 4096,
        "default_pool_size": max(1, backends // 4),
        "max_db_connections": max(2, backends // 2),  # direct clients need some, too
        "max_user_connections": max(2, backends // 2),
        "max_prepared_statements": 1000,
        "server_idle_timeout": _IDLE_BACKEND_S,
        "server_lifetime": 600,
        "server_login_retry": 1,
        "auth_type": "scram-sha-256",
        "auth_file": users,
        "auth_user": SUPERUSER,
        "auth_dbname": roles,
        "auth_query": _AUTH_QUERY,
        "ignore_startup_parameters": "extra_float_digits",  # the proxy lets through only values that change nothing
        "log_connections": 0,
        "log_disconnections": 0,
        "log_stats": 0,
    }
    if postgres["ssl"] == "on":
        settings |= {
            "client_tls_sslmode": "allow",
            "client_tls_cert_file": postgres["ssl_cert_file"],
            "client_tls_key_file": postgres["ssl_key_file"],
        }
    own = "dbname=postgres pool_size=2 application_name=compute_ctl connect_query='SET search_path = pg_catalog, pg_temp'"
    lines = ["[databases]", f"{roles} = {target} {own}", f"* = {target}", "[pgbouncer]"]
    return "\n".join([*lines, *(f"{name} = {value}" for name, value in settings.items()), ""])
