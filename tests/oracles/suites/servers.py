"""The two servers that are compared, and a run of one suite on one of them."""

import asyncio
import contextlib
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

import psycopg

from neon_services.compute.postgres_conf import quote
from neon_services.local.processes import AS_USER, make_directory
from neon_services.local.services import HOST, POSTGRES, SUPERUSER
from neon_services.pageserver.tenants.bootstrap import run_initdb
from tests.oracles.suites.outcomes import Outcome, has_only_late_notices, read_results, read_schedule
from tests.support.cluster import Compute, free_port

# Where the server is, what makes a compute one, and what durability costs: everything else is the same on both.
_OWN_SETTINGS = """name not like 'neon.%' and name not like 'ssl%' and name not like '%\\_file' and name not in (
    'data_directory', 'listen_addresses', 'port', 'unix_socket_directories',
    'shared_preload_libraries', 'synchronous_standby_names')"""


@dataclass(frozen=True)
class Server:
    """A running server, reached by its socket as the system user that owns it, or by a host name with ``login``."""

    major: int
    sockets: Path | str
    port: int
    user: str = SUPERUSER
    login: dict[str, str] = field(default_factory=dict)  #: more of libpq's environment variables

    def run(self, program: Path | str, *arguments: object, timeout: float = 1800) -> subprocess.CompletedProcess[str]:
        """Run a client program of Postgres; both outputs as one text."""
        binaries = POSTGRES / str(self.major) / "bin"
        return subprocess.run(
            [str(binaries / program), *map(str, arguments)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            cwd="/",
            timeout=timeout,
            check=False,
            env={
                "PATH": f"{binaries}:/usr/bin:/bin",
                "PGHOST": str(self.sockets),
                "PGPORT": str(self.port),
                "PGUSER": self.user,
                **self.login,
            },
            **AS_USER,
        )

    def dump(self, database: str, *options: str) -> str:
        """pg_dump, without the lines that differ from run to run."""
        done = self.run("pg_dump", *options, database)
        assert done.returncode == 0, f"pg_dump of {database} failed:\n{done.stdout[-3000:]}"
        return "\n".join(line for line in done.stdout.splitlines() if not line.startswith(("\\restrict", "\\unrestrict")))

    def run_suite(self, suite: str, tests: Path, results: Path, *options: str, without: str = "") -> dict[str, Outcome]:
        """Run one of Postgres's suites; its files stay in ``results``."""
        shutil.rmtree(results, ignore_errors=True)
        make_directory(results)
        schedule = tests / suite / {"regress": "parallel_schedule", "isolation": "isolation_schedule"}[suite]
        if without:  # a test that has a line of its own
            text, schedule = schedule.read_text(), results / "schedule"
            schedule.write_text(text.replace(f"test: {without}\n", ""))
        program = {"regress": "regress/pg_regress", "isolation": "isolation/pg_isolation_regress"}[suite]
        report = self.run(
            POSTGRES / str(self.major) / "lib/pgxs/src/test" / program, f"--inputdir={tests / suite}", f"--outputdir={results}",
            f"--dlpath={tests / 'regress'}", f"--bindir={tests}", f"--schedule={schedule}",
            "--max-concurrent-tests=20", f"--dbname={DATABASES[suite]}", *options,
        ).stdout  # fmt: skip
        (results / "report").write_text(report)
        passed = read_results(report)
        missing = read_schedule(schedule.read_text()) - passed.keys()
        assert not missing, f"no result of {', '.join(sorted(missing))}:\n{report[-3000:]}"
        outputs = results / "results"

        def outcome(name: str) -> Outcome:
            output = "" if passed[name] else (outputs / f"{name}.out").read_text(errors="replace")
            if output and suite == "isolation":
                expected = (tests / suite / f"expected/{name}.out").read_text(errors="replace")
                if has_only_late_notices((tests / suite / f"specs/{name}.spec").read_text(), expected, output):
                    return Outcome(True, "")
            return Outcome(passed[name], output)

        return {name: outcome(name) for name in passed}


DATABASES = {"regress": "regression", "isolation": "isolation_regression"}


def of_compute(compute: Compute) -> Server:
    """A running compute."""
    return Server(compute.cluster.major, compute.process.directory, compute.port)


def through_proxy(major: int, uri: str) -> Server:
    """Return the endpoint of a connection string."""
    parts = {name: str(value) for name, value in psycopg.conninfo.conninfo_to_dict(uri).items()}
    login = {f"PG{name.upper()}": parts[name] for name in ("hostaddr", "password", "sslmode")}
    return Server(major, parts["host"], int(parts["port"]), parts["user"], login)


@contextlib.contextmanager
def stock_server(
    base: Path, major: int, uri: str, tls: Path | None, *, preload: str = "", password: str = ""
) -> Iterator[Server]:
    """A server without anything of ours, made by the same initdb, with the settings and the superuser of that endpoint.

    With ``tls`` its clients use TLS too, because libpq then has other words for a connection that ends.
    """
    make_directory(base)
    data = base / "pgdata"
    asyncio.run(run_initdb(POSTGRES / str(major) / "bin", data, major))
    server = Server(major, base, free_port())
    with psycopg.connect(uri) as session:
        user = session.info.user
        settings = session.execute(
            f"select name, current_setting(name) from pg_settings where source = 'configuration file' and {_OWN_SETTINGS}"
        ).fetchall()
    settings += [("port", str(server.port)), ("unix_socket_directories", str(base)), ("listen_addresses", HOST)]
    settings += [("shared_preload_libraries", preload)]
    if tls:
        settings += [("ssl", "on"), ("ssl_cert_file", str(tls / "server.crt")), ("ssl_key_file", str(tls / "server.key"))]
    with (data / "postgresql.conf").open("a") as conf:
        conf.writelines(f"{name} = {quote(value)}\n" for name, value in settings)
    (data / "pg_hba.conf").write_text(f"local all all trust\nhostssl all all {HOST}/32 {'md5' if password else 'trust'}\n")
    started = server.run("pg_ctl", "-D", data, "-l", base / "log", "-w", "start")
    assert started.returncode == 0, f"the stock server does not start:\n{(base / 'log').read_text()}"
    try:
        if user != server.user:
            created = server.run(
                "psql", "postgres", "-c", f"create user {user} superuser createdb createrole password '{password}'"
            )
            assert created.returncode == 0, created.stdout
        yield replace(server, sockets=HOST if tls else base, user=user)
    finally:
        server.run("pg_ctl", "-D", data, "-m", "immediate", "-w", "stop")
