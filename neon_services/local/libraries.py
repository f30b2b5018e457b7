"""Compile the C libraries of an installed package, which carries their sources, for the Postgres servers of this machine."""

import fcntl
import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from neon_services.ground.durable import sync_filesystem
from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.libraries import server_version_text
from neon_services.ground.postgres_majors import postgres_major

_NATIVE = "neon_native"  # beside postgres_ext, which uses its headers
_INCLUDE = Path("/usr/include/postgresql")


def compile_libraries(sources: Path, servers: Path, libraries: Path) -> None:
    """Compile for each supported server in ``servers`` that has its headers, unless that is done. Raises NeonError."""
    majors = sorted(major for path in servers.glob("[0-9]*/bin/postgres") if _is_supported(major := path.parts[-3]))
    if not majors:
        raise ConfigError(
            f"there is no Postgres 15 to 19 in {servers}. On Debian 12 or 13: "
            "sudo apt-get install postgresql postgresql-server-dev-all gcc make"
        )
    libraries.mkdir(parents=True, exist_ok=True)
    with (libraries / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        usable = [major for major in majors if _compile(sources, libraries / f"pg{major}", servers / major / "bin")]
        if usable and not _compile(sources.with_name(_NATIVE), libraries / "native"):
            usable = []
    if not usable:
        packages = " ".join(_missing_packages(majors[-1]))
        raise ConfigError(f"the libraries for Postgres {majors[-1]} must be compiled once: sudo apt-get install {packages}")


def _is_supported(major: str) -> bool:
    try:
        postgres_major(int(major))
    except (ConfigError, ValueError):  # such as 9.6
        return False
    return True


def _missing_packages(major: str | None) -> list[str]:
    there: dict[str, object] = {"gcc": shutil.which("cc"), "make": shutil.which("make")}
    if major:
        there[f"postgresql-server-dev-{major}"] = (_INCLUDE / major / "server/postgres.h").exists()
        there["libpq-dev"] = (_INCLUDE / "libpq-fe.h").exists()
    return [package for package, found in there.items() if not found]


def _compile(sources: Path, out: Path, programs: Path | None = None) -> bool:
    """Compile the libraries if needed, and return whether ``out`` has them now.

    Those of other sources or of another build of the server are removed.
    """
    files = {path for folder in (sources, sources.with_name(_NATIVE)) for path in folder.rglob("*")}
    inputs = sorted(path for path in files if path.suffix in (".c", ".h", ".mk") or path.name == "Makefile")
    stamp, wanted = out / "compiled-from", hashlib.sha256(b"\0".join(path.read_bytes() for path in inputs)).hexdigest()
    major, what, variables = None, "the services", [f"OUT={out}"]
    if programs:
        major, wanted = programs.parent.name, f"{server_version_text(programs / 'postgres')} {wanted}"
        what, variables = f"Postgres {major}", [*variables, f"PG_CONFIG={programs}/pg_config"]
    if stamp.exists() and stamp.read_text() == wanted:
        return True
    if out.exists():
        shutil.rmtree(out)
    if _missing_packages(major):
        return False
    print(f"compiling the libraries for {what}, once")
    make = ["make", f"--jobs={os.cpu_count()}", "--silent", "-C", str(sources), *variables]
    done = subprocess.run(make, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if done.returncode:
        raise NeonError(f"the libraries for {what} do not compile:\n{done.stdout[-3000:]}")
    sync_filesystem(out)  # or a power cut could leave the stamp beside empty libraries
    stamp.write_text(wanted)
    return True
