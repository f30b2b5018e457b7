"""Compile the C libraries of an installed package, which carries their sources, for the Postgres servers of this machine."""

import fcntl
import hashlib
import os
import shutil
import subprocess
from pathlib import Path

from neon_services.ground.errors import ConfigError, NeonError
from neon_services.ground.libraries import server_version_text
from neon_services.ground.postgres_majors import postgres_major

_INCLUDE = Path("/usr/include/postgresql")


def compile_libraries(sources: Path, servers: Path, libraries: Path) -> None:
    """Compile for each supported server in ``servers`` that has its headers, unless that is done. Raises NeonError."""
    majors = sorted(major for path in servers.glob("[0-9]*/bin/postgres") if _is_supported(major := path.parts[-3]))
    if not majors:
        raise ConfigError(
            f"there is no Postgres 15 to 18 in {servers}. On Debian 12 or 13: "
            "sudo apt-get install postgresql postgresql-server-dev-all gcc make"
        )
    libraries.mkdir(parents=True, exist_ok=True)
    with (libraries / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        usable = [major for major in majors if _compile(sources, servers / major / "bin", libraries / f"pg{major}")]
    if not usable:
        packages = " ".join(_missing_packages(majors[-1]))
        raise ConfigError(f"the libraries for Postgres {majors[-1]} must be compiled once: sudo apt-get install {packages}")


def _is_supported(major: str) -> bool:
    try:
        postgres_major(int(major))
    except (ConfigError, ValueError):  # such as 9.6
        return False
    return True


def _missing_packages(major: str) -> list[str]:
    there = {
        "gcc": shutil.which("cc"),
        "make": shutil.which("make"),
        f"postgresql-server-dev-{major}": (_INCLUDE / major / "server/postgres.h").exists(),
        "libpq-dev": (_INCLUDE / "libpq-fe.h").exists(),
    }
    return [package for package, found in there.items() if not found]


def _compile(sources: Path, programs: Path, out: Path) -> bool:
    """Whether ``out`` has the libraries now. Those of other sources or of another build of the server are removed."""
    files = sorted(path for path in sources.rglob("*") if path.suffix in (".c", ".h") or path.name == "Makefile")
    digest = hashlib.sha256(b"\0".join(path.read_bytes() for path in files)).hexdigest()
    major, stamp, wanted = programs.parent.name, out / "compiled-from", f"{server_version_text(programs / 'postgres')} {digest}"
    if stamp.exists() and stamp.read_text() == wanted:
        return True
    if out.exists():
        shutil.rmtree(out)
    if _missing_packages(major):
        return False
    print(f"compiling the libraries for Postgres {major}, once")
    make = ["make", f"--jobs={os.cpu_count()}", "--silent", "-C", str(sources), f"PG_CONFIG={programs}/pg_config", f"OUT={out}"]
    done = subprocess.run(make, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if done.returncode:
        raise NeonError(f"the libraries for Postgres {major} do not compile:\n{done.stdout[-3000:]}")
    stamp.write_text(wanted)
    return True
