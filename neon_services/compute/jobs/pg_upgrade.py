"""Runs pg_upgrade on a data directory whose user relations are empty placeholders.

Invariant: both servers run only in binary upgrade mode, without autovacuum, background workers or a TCP port. So nothing reads
the placeholders for data, or acts in the branch's name.
"""

import asyncio
import contextlib
import os
import re
import shutil
import signal
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from subprocess import DEVNULL

from neon_services.compute.catalog.collations import read_versions, restore_versions
from neon_services.compute.catalog.event_trigger_owners import disarm_triggers, restore_triggers
from neon_services.compute.catalog.extension_owners import read_owners, restore_owners
from neon_services.compute.catalog.ledger import Ledger, read_ledger, write_ledger
from neon_services.compute.catalog.privileges import keep_managing_roles
from neon_services.compute.datadir.archive_queue import is_archiving
from neon_services.compute.datadir.datadir import CONTROL_FILE
from neon_services.compute.jobs.upgrade_settings import Counts, server_settings, taken_settings
from neon_services.compute.node.postgres_process import server_version
from neon_services.compute.postgres_conf import SUPERUSER, make_system_settings, read_system_settings
from neon_services.compute.sessions import Server, Session, column
from neon_services.compute_host.admin_session import session_options
from neon_services.ground.errors import NeonError
from neon_services.ground.postgres_majors import postgres_major
from neon_services.protocols.aux_files import ORIGIN, ORIGINS_FILE
from neon_services.protocols.follow import SUPERUSER_FILE
from neon_services.wal.control_data import ControlFile

_PORT = 50432  # only a part of the socket's name
_JOBS = 4
_NAMES_SHOWN = 20
_REPORT_CHARACTERS = 3000
#: Stored composite values carry this version, so the option must not be dropped to get past the error.
_NEWER_COLUMN_OPTION = 'unrecognized parameter "pg_attver"'
#: pg_upgrade's own complaint about these names neither the role nor the database.
_SETTINGS_LIKE = """
SELECT concat(setting, ' of role ' || rolname, ' of database ' || datname) FROM pg_db_role_setting
LEFT JOIN pg_authid r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) setting
WHERE setting ~* %s
"""
_SUBSCRIPTIONS = "SELECT subname FROM pg_subscription WHERE subenabled OR subslotname IS NOT NULL"
#: The origins with a position that an application or an extension has made. Those of subscriptions begin with pg_.
_OWN_ORIGINS = "SELECT external_id FROM pg_replication_origin_status WHERE external_id !~ '^pg_[0-9]' ORDER BY local_id"


class Objection(NeonError):
    """The data cannot be upgraded as they are. The message is for the project's owner."""


class _Cluster:
    def __init__(self, data: Path, postgres: Path) -> None:
        self.data, self.programs, self.major = data, postgres.parent, server_version(str(postgres)) // 10000


class PgUpgrade:
    """One run of pg_upgrade, in a directory that no other user can enter. The caller fills ``old.data``."""

    def __init__(self, work: Path, old_postgres: Path, new_postgres: Path) -> None:
        self._work, self._superuser = work, SUPERUSER
        self.old, self.new = _Cluster(work / "old", old_postgres), _Cluster(work / "new", new_postgres)

    async def run(self, privileged_role: str, *, in_place: bool, settings: Mapping[str, str] = {}) -> None:
        """Make ``new.data``, with hard links to the placeholders. Raises Objection, psycopg.Error, OSError.

        ``settings``: those of the branch's endpoint.
        """
        old, new = self.old, self.new
        control = ControlFile.parse((old.data / CONTROL_FILE).read_bytes())
        if (old.data / SUPERUSER_FILE).exists():
            self._superuser = (old.data / SUPERUSER_FILE).read_text()
        system_settings = read_system_settings((old.data / "postgresql.auto.conf").read_bytes())
        slots = sorted(path.name for path in (old.data / "pg_replslot").iterdir())
        for slot in slots:
            shutil.rmtree(old.data / "pg_replslot" / slot)
        origins = (old.data / ORIGINS_FILE).stat().st_size // ORIGIN.size if (old.data / ORIGINS_FILE).exists() else 0
        shared = taken_settings(settings, system_settings) | {"port": str(_PORT), "unix_socket_directories": f'"{self._work}"'}
        _configure(old, shared | server_settings(old.major, Counts(origins), control))
        async with self._session(old) as session:
            (install_user,) = await column(session, "SELECT rolname FROM pg_authid WHERE oid = 10")
            ledger = await read_ledger(session)
            owners = await read_owners(self._server(old), session)
            triggers = await disarm_triggers(self._server(old), session)
            collation_versions = await read_versions(self._server(old), session)
            counts = await _count(self._server(old), session, origins)
            if refused := await column(session, _SETTINGS_LIKE, postgres_major(new.major).refused_settings):
                raise Objection(f"Postgres {new.major} does not accept {', '.join(refused[:_NAMES_SHOWN])}: reset that first")
            if in_place:
                _refuse_archiving(system_settings)
                _refuse_replication(slots, await column(session, _SUBSCRIPTIONS), await column(session, _OWN_ORIGINS))
        await self._initdb(install_user)
        _configure(new, system_settings)
        problem = f"Postgres {new.major} does not accept what ALTER SYSTEM has set: reset that first"
        await self._run(problem, new.programs / "postgres", "-C", "port", "-D", new.data)
        _configure(old, shared | server_settings(old.major, counts, control))
        _configure(new, shared | server_settings(new.major, counts))
        problem = f"Postgres {new.major} cannot load the libraries that the branch preloads: install or remove them"
        await self._run(problem, new.programs / "postgres", "-C", "shared_memory_size", "-D", new.data)
        await self._pg_upgrade(install_user)
        async with self._session(new) as session:
            if ledger != Ledger():  # it is in no dump
                await write_ledger(session, ledger)
            await keep_managing_roles(session, privileged_role, old.major)
            await restore_owners(self._server(new), owners)
            await restore_versions(self._server(new), collation_versions)
            await restore_triggers(self._server(new), triggers)

    def _server(self, cluster: _Cluster) -> Server:
        return Server(str(self._work), _PORT, cluster.major, self._superuser)

    async def _initdb(self, install_user: str) -> None:
        """Create the new cluster. pg_upgrade later replaces its encoding and locale by the old cluster's."""
        options = ["--no-sync", "--auth=trust", "--encoding=utf8", "--locale=C.UTF-8", f"--username={install_user}"]
        if postgres_major(self.new.major).initdb_enables_checksums:
            options.append("--no-data-checksums")
        await self._run("initdb failed", self.new.programs / "initdb", "-D", self.new.data, *options)

    async def _pg_upgrade(self, install_user: str) -> None:
        old, new = self.old, self.new
        places = ("-b", old.programs, "-B", new.programs, "-d", old.data, "-D", new.data, "-s", self._work)
        options = ("--link", "--no-sync", f"--jobs={_JOBS}", f"--username={install_user}")
        try:
            await self._run(f"pg_upgrade to Postgres {new.major} failed", new.programs / "pg_upgrade", *places, *options)
        except Objection as objection:
            if _NEWER_COLUMN_OPTION not in str(objection):
                raise
            raise Objection(
                f"the installed minor release of Postgres {new.major} is older than that of {old.major}, and cannot read its "
                f"tables ({_NEWER_COLUMN_OPTION}): update Postgres {new.major} first"
            ) from objection

    @contextlib.asynccontextmanager
    async def _session(self, cluster: _Cluster) -> AsyncIterator[Session]:
        pg_ctl, log = (cluster.programs / "pg_ctl", "-D", cluster.data, "-w"), self._work / "server.log"
        try:
            await self._run("pg_ctl", *pg_ctl, "-l", log, "-o", "-b", "start")
        except Objection:
            raise Objection(f"Postgres {cluster.major} does not start: {_end_of(log)}") from None
        async with await self._server(cluster).connect() as session:
            yield session
        await self._run(f"Postgres {cluster.major} does not stop", *pg_ctl, "stop")

    async def _run(self, problem: str, *command: str | Path) -> None:
        # An extension, or the provider of a security label, may need the libraries that a database loads into its sessions.
        options = session_options(self.old.major).replace("-c session_preload_libraries= ", "")
        environment = {"PATH": os.defpath, "LC_ALL": "C.UTF-8", "TZ": "UTC", "PGOPTIONS": options}
        output = self._work / "output"  # no pipe: a server that the program leaves running would keep it open
        with output.open("wb") as file:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=DEVNULL, stdout=file, stderr=file, cwd=self._work, env=environment, start_new_session=True
            )
        try:
            await process.wait()
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)
        if process.returncode:
            raise Objection(f"{problem}:\n{report(output.read_text(errors='replace'), self._work)}")

    def stop_servers(self) -> None:
        """Stop both servers after a failure, because pg_ctl has detached them from this process."""
        for cluster in (self.old, self.new):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, ValueError):  # it does not run, or not yet
                os.kill(abs(int((cluster.data / "postmaster.pid").read_text().partition("\n")[0])), signal.SIGQUIT)


def _configure(cluster: _Cluster, settings: Mapping[str, str]) -> None:
    (cluster.data / "postgresql.auto.conf").write_bytes(make_system_settings(settings))


async def _count(server: Server, session: Session, origins: int) -> Counts:
    (subscriptions,), relations = await column(session, "SELECT count(*) FROM pg_subscription"), 0
    for database in await column(session, "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"):
        async with await server.connect(database) as inside:
            relations += sum(await column(inside, "SELECT count(*) FROM pg_class WHERE oid >= 16384"))
    return Counts(max(origins, subscriptions), relations)


def _refuse_archiving(system_settings: Mapping[str, str]) -> None:
    """Raise Objection if the branch archives its WAL.

    The upgraded data are another cluster, whose segments could replace those in the archive, so they start without one.
    """
    if is_archiving(system_settings.get("archive_mode")):
        raise Objection(
            "the branch archives its WAL, and the upgraded data cannot continue that archive: run ALTER SYSTEM RESET"
            " archive_mode first. After the upgrade, set up a new archive, and take a base backup"
        )


def _refuse_replication(slots: list[str], subscriptions: list[str], origins: list[str]) -> None:
    kinds = {"replication slot": slots, "subscription": subscriptions, "replication origin": origins}
    if found := [f"{kind} {name}" for kind, names in kinds.items() for name in names[:_NAMES_SHOWN]]:
        raise Objection(f"{', '.join(found)} would lose its position: drop it first, and create it again after the upgrade")


def report(output: str, work: Path) -> str:
    """Return a program's complaint, with the contents of the files that it points to, which the client cannot read."""
    lines = output.splitlines()
    passed = max((number for number, line in enumerate(lines) if line.endswith(" ok")), default=-1)
    text = "\n".join(line for line in lines[passed + 1 :] if line.strip("-* ") not in ("", "failure", "Failure, exiting"))
    for name in dict.fromkeys(re.findall(rf"{re.escape(str(work))}/\S+\.(?:txt|log)", text)):
        if (path := Path(name)).is_file():
            text = f"{text.replace(name, path.name)}\n{path.name}:\n{_end_of(path)}"
    return re.sub(r" {3,}", "  ", text)[:_REPORT_CHARACTERS]


def _end_of(path: Path) -> str:
    """Return a file's lines, but of a log only the last errors, because the statements around them may have passwords."""
    lines = path.read_text(errors="replace").splitlines()
    if path.suffix == ".log":
        lines = [line for line in lines if re.search(r"(ERROR|FATAL|PANIC|DETAIL|HINT|error):|from TOC entry", line)][-10:]
    return "\n".join(filter(None, lines))
