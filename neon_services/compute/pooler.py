"""The compute's PgBouncer, in transaction mode. The first pooled client starts it.

Invariants: PgBouncer checks every login against pg_authid itself, and logs in to Postgres with the key that the client has
proven, so no password is stored. It reads pg_authid as the superuser, under a password that no client can know.
"""

import asyncio
import contextlib
import hashlib
import logging
import os
import resource
import secrets
import subprocess
from pathlib import Path

import psycopg

from neon_services.compute.datadir import CONTROL_FILE
from neon_services.compute.postgres_conf import SUPERUSER
from neon_services.compute.sessions import Server, Session, column
from neon_services.ground.errors import NeonError
from neon_services.ground.pgbouncer import NoPooler, find_pgbouncer
from neon_services.ground.process import die_with_parent
from neon_services.protocols.scram import Verifier
from neon_services.wal.control_data import ControlFile

log = logging.getLogger(__name__)

CLIENTS_MAX = 10_000
_POOL_SHARE = 0.9  # of max_connections, for each pair of role and database
_START_S, _POLL_S = 4.0, 0.005
_SETTINGS = "listen_addresses", "max_connections", "ssl", "ssl_cert_file", "ssl_key_file"
_AUTH_QUERY = (
    "SELECT rolname, rolpassword FROM pg_authid WHERE rolname = $1 AND rolcanlogin AND (rolvaliduntil > now()) IS NOT FALSE"
)


class Pooler:
    """One for the compute."""

    def __init__(self, pgdata: Path, port: int | None) -> None:
        self._pgdata, self._port = pgdata, port
        self._process: asyncio.subprocess.Process | None = None
        self._session: Session | None = None
        self._lock = asyncio.Lock()
        self._is_closed = False

    async def start(self, server: Server) -> int:
        """Have it run; its port. Raises NoPooler."""
        async with self._lock:
            if self._port is None or self._is_closed:
                raise NoPooler("the compute is stopping" if self._is_closed else "compute_ctl runs without --pooler-port")
            if self._process is None or self._process.returncode is not None:
                try:
                    await self._launch(server, self._port)
                except (OSError, psycopg.Error) as error:
                    self._kill()
                    log.error("PgBouncer does not start, so pooled names connect directly: %s", str(error) or "timeout")
                    raise NoPooler("PgBouncer does not start: see the endpoint's log") from error
            return self._port

    async def verifier(self, server: Server, role: str) -> str:
        """The role's SCRAM verifier; "" for an MD5 password. Raises NeonError.

        A role without one gets a mock with the salt that Postgres would show, so a client cannot tell which roles exist.
        """
        async with self._lock:
            try:
                found = await self._ask(server, "SELECT rolpassword FROM pg_authid WHERE rolname = %s", role)
            except psycopg.Error as error:
                raise NeonError(f"cannot read the roles: {error}") from error
        if found and found[0]:
            return "" if found[0].startswith("md5") else str(found[0])
        nonce = ControlFile.parse((self._pgdata / CONTROL_FILE).read_bytes()).mock_authentication_nonce
        return str(Verifier.mock(hashlib.sha256(role.encode() + nonce).digest()[:16]))

    def close(self) -> None:
        """End it before Postgres stops, or clients would queue here for a server that does not come back."""
        self._is_closed = True
        self._kill()

    def _kill(self) -> None:
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()

    async def _ask(self, server: Server, query: str, parameter: str | list[str]) -> list[str]:
        """In one session that stays: each new one would count as use of the compute."""
        if self._session is not None:
            with contextlib.suppress(psycopg.OperationalError):  # it was terminated: a new one tries again
                return await column(self._session, query, parameter)
            await self._session.close()
        self._session = await server.connect()
        return await column(self._session, query, parameter)

    async def _launch(self, server: Server, port: int) -> None:
        program = await asyncio.to_thread(find_pgbouncer)
        values = await self._ask(server, "SELECT current_setting(unnest(%s::text[]))", list(_SETTINGS))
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


def _configuration(server: Server, postgres: dict[str, str], port: int, users: Path, pid_file: Path) -> str:
    target = "host='{}' port={}".format(server.socket_directory.replace("'", "''"), server.port)
    roles = f"roles_{secrets.token_hex(8)}"  # a name that hides no database
    settings = {
        "listen_addr": postgres["listen_addresses"],
        "listen_port": port,
        "unix_socket_dir": "",
        "pidfile": pid_file,
        "pool_mode": "transaction",
        "max_client_conn": CLIENTS_MAX,
        "listen_backlog": 4096,
        "default_pool_size": max(1, int(int(postgres["max_connections"]) * _POOL_SHARE)),
        "max_prepared_statements": 1000,
        "server_idle_timeout": 60,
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
