"""A mixed load for a compute: every access method, DDL, two-phase commit, multixacts, vacuum, and clients beside them."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.cluster import Compute, client_environment

_SCRIPTS = Path(__file__).parents[2] / "support"


def _run_script(compute: Compute, name: str, **variables: object) -> None:
    """In the database of the same name."""
    command = [compute.cluster.binary("psql"), "-XAtq", "-h", "127.0.0.1", "-p", str(compute.port), "-U", "cloud_admin"]
    for variable, value in variables.items():
        command += ["-v", f"{variable}={value}"]
    script = (_SCRIPTS / name).read_text().replace("file_copy", "wal_log")  # computes refuse the other strategy
    done = subprocess.run(
        [*command, "-v", "ON_ERROR_STOP=1", "-d", name, "-f", "-"], input=script, stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE, text=True, timeout=600, env=client_environment(), check=False,
    )  # fmt: skip
    assert done.returncode == 0, f"{name} failed:\n{done.stderr[-3000:]}"


def mixed_load(compute: Compute, script: str, **variables: object) -> None:
    """Run a script of the tests of ingest and of redo, and pgbench: records of one are between those of the other."""
    compute.query(f'create database "{script}"')
    compute.pgbench("-i", "-s", "1", "-q")
    with ThreadPoolExecutor() as threads:
        scripted = threads.submit(_run_script, compute, script, **variables)
        compute.pgbench("-n", "-c", "3", "-t", "600")
        scripted.result()
