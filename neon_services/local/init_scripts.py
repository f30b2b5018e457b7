"""Run a directory of initial scripts as Postgres's container image does."""

import gzip
import lzma
import os
import subprocess
import zlib
from collections.abc import Callable
from pathlib import Path
from shutil import copyfileobj
from tempfile import TemporaryFile
from typing import IO

import zstandard

from neon_services.ground.errors import NeonError

_COMPRESSED: dict[str, Callable[[Path], IO[bytes]]] = {
    ".sql.gz": gzip.open,  # type: ignore[dict-item]
    ".sql.xz": lzma.open,
    ".sql.zst": zstandard.open,
}
PSQL = ["psql", "--set=ON_ERROR_STOP=1", "--no-psqlrc", "--no-password"]
#: The image of Postgres sources a script that is not executable, which can therefore call this function.
_SOURCE = f'docker_process_sql() {{ {" ".join(PSQL)} "$@"; }}; . "$0"'


def scripts_in(directory: Path | None) -> list[Path]:
    return [] if directory is None else sorted(directory.glob("[!.]*"))


def run_scripts(directory: Path | None, environment: dict[str, str]) -> None:
    """Run the init scripts in the order of their names. The environment tells psql where to connect. Raises NeonError."""
    for path in scripts_in(directory):
        try:
            status = _run(path, environment)
        except (OSError, EOFError, lzma.LZMAError, zlib.error, zstandard.ZstdError) as error:
            raise NeonError(f"cannot run the initial script {path}: {error}") from None
        if status:
            raise NeonError(
                f"the initial script {path} failed with exit status {status}: "
                "correct it and start again, which runs all scripts on an empty database"
            )


def _run(path: Path, environment: dict[str, str]) -> int:
    opener = next((opener for suffix, opener in _COMPRESSED.items() if path.name.endswith(suffix)), None)
    if path.is_dir() or not (opener or path.suffix in (".sql", ".sh")):
        print(f"ignoring {path}")
        return 0
    print(f"running {path}")
    if opener is None:
        shell = (
            [str(path)] if os.access(path, os.X_OK) and path.read_bytes()[:2] == b"#!" else ["bash", "-ec", _SOURCE, str(path)]
        )
        command = shell if path.suffix == ".sh" else [*PSQL, f"--file={path}"]
        return subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=False).returncode
    with opener(path) as compressed, TemporaryFile() as text:  # a truncated archive must fail before psql sees half of it
        copyfileobj(compressed, text)
        text.seek(0)
        return subprocess.run(PSQL, env=environment, stdin=text, check=False).returncode
