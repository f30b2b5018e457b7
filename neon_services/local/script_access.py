"""Open a new compute to the initial scripts, and keep what they change in its files, which its next start replaces."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from neon_services.ground.errors import NeonError
from neon_services.local import config_files
from neon_services.local.init_scripts import PSQL
from neon_services.local.postgres_env import OF_TLS


def run_sql(script: str, environment: dict[str, str], **variables: str) -> str:
    """Return the output of a script of psql. Raises NeonError."""
    command = [*PSQL, "--quiet", "--no-align", "--tuples-only", *(f"--set={name}={value}" for name, value in variables.items())]
    text = f"SET default_transaction_read_only = off; {script}"
    done = subprocess.run(command, input=text, env=environment, text=True, capture_output=True, check=False)
    if done.returncode:
        raise NeonError(f"cannot prepare the new database: {done.stderr.strip()}")
    return done.stdout


def _added(path: Path, before: str) -> str:
    known = set(before.splitlines())
    return "".join(f"{line}\n" for line in path.read_text().splitlines() if line not in known)


@contextmanager
def open_to_scripts(environment: dict[str, str], pgdata: Path, of_command: dict[str, str]) -> Iterator[str]:
    """Let scripts log in as any role until the compute stops, and yield the socket's directory, which no other user can enter.

    Afterwards, copy their lines from the compute's files to those in ``pgdata``. Raises NeonError.
    """
    shown = run_sql("SHOW hba_file; SHOW config_file; SHOW data_directory; SHOW unix_socket_directories;", environment)
    rules, conf, data, sockets = map(Path, shown.splitlines())
    rules.write_text(rules_before := f"local all all trust\n{rules.read_text()}")
    conf_before = conf.read_text()
    run_sql("SELECT pg_reload_conf();", environment)
    yield str(sockets)
    (pgdata / config_files.HBA).write_text(_added(rules, rules_before) + (pgdata / config_files.HBA).read_text())
    # A stock server lets the command outrank ALTER SYSTEM, and here TLS ends in the proxy.
    altered = config_files.read_file(data / "postgresql.auto.conf")
    moved = {name: value for name, value in altered.items() if name in OF_TLS or name in of_command}
    with (pgdata / config_files.CONF).open("a") as file:
        file.write(f"\n{_added(conf, conf_before)}{config_files.lines_of(moved)}")
    for name in moved:
        run_sql('ALTER SYSTEM RESET :"name";', environment | {"PGHOST": str(sockets), "PGDATABASE": "postgres"}, name=name)
