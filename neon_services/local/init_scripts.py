"""Run a directory of initial scripts as Postgres's container image does: in one bash, in the order of its locale.

As a program, this module writes a compressed script to standard output, because the image has no programs for that.
"""

import gzip
import lzma
import subprocess
import sys
import zlib
from pathlib import Path
from shutil import copyfileobj
from tempfile import NamedTemporaryFile, TemporaryFile

import zstandard

from neon_services.ground.errors import NeonError

PSQL = ["psql", "--set=ON_ERROR_STOP=1", "--no-psqlrc", "--no-password"]
#: A script that is not executable is sourced. It can then use the functions and the array that it has in the image of
#: Postgres, and its variables reach later scripts. The file ``__neon_note`` names the script that runs.
_SHELL = rf"""
set -o errexit -o errtrace -o pipefail
__neon_python=$1 __neon_note=$2 __neon_directory=$3
docker_process_sql() {{ command {" ".join(PSQL)} --username="$POSTGRES_USER" ${{POSTGRES_DB:+--dbname="$POSTGRES_DB"}} "$@"; }}
file_env() {{
  local file=$1_FILE
  if [[ ${{!1-}} && ${{!file-}} ]]; then echo "error: both $1 and $file are set: unset one" >&2; exit 1; fi
  if [[ ${{!file-}} ]]; then printf -v "$1" %s "$(<"${{!file}}")"; else printf -v "$1" %s "${{!1:-${{2-}}}}"; fi
  export "$1"; unset "$file"
}}
docker_process_init_files() {{
  local f
  for f; do
    [[ -e $f || -L $f ]] || continue
    printf %s "$f" >"$__neon_note"
    case $f in
      *.sh) echo "running $f"; if [[ -x $f ]]; then "$f"; else source "$f"; fi ;;
      *.sql) echo "running $f"; docker_process_sql --file="$f" ;;
      *.sql.gz | *.sql.xz | *.sql.zst) echo "running $f"; "$__neon_python" -I -m {__name__} "$f" | docker_process_sql ;;
      *) echo "ignoring $f" ;;
    esac
  done
}}
psql=(docker_process_sql)
docker_process_init_files "$__neon_directory"/*
: >"$__neon_note"
"""


def has_scripts(directory: Path | None) -> bool:
    """Raises OSError if the directory cannot be read."""
    return directory is not None and any(not path.name.startswith(".") for path in directory.iterdir())


def run_scripts(directory: Path, environment: dict[str, str]) -> None:
    """Run the initial scripts. The environment tells psql where to connect. Raises NeonError."""
    with NamedTemporaryFile("r", errors="replace") as note:
        command = ["bash", "-c", _SHELL, "docker-entrypoint.sh", sys.executable, note.name, str(directory.absolute())]
        status = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL, check=False).returncode
        script = note.read()
    if status or script:
        what = (
            f"failed with exit status {status}"
            if status
            else "ends the shell with `exit`, so use `return` or make it executable"
        )
        raise NeonError(
            f"the initial script {script} {what}: correct it and start again, which runs all scripts on an empty database"
        )


def _decompress(path: str) -> None:
    opener = {".gz": gzip.open, ".xz": lzma.open, ".zst": zstandard.open}[Path(path).suffix]
    try:
        with opener(path) as compressed, TemporaryFile() as text:  # type: ignore[operator]
            copyfileobj(compressed, text)  # a truncated archive must fail before psql sees half of it
            text.seek(0)
            copyfileobj(text, sys.stdout.buffer)
    except (OSError, EOFError, lzma.LZMAError, zlib.error, zstandard.ZstdError) as error:
        sys.exit(f"error: cannot read {path}: {error}")


if __name__ == "__main__":
    _decompress(sys.argv[1])
