"""Where the compiled libraries are: in ``$NEON_LIB_DIR``, by default /usr/lib/neon.

``native`` has the services' own C (neon_native/), which needs no Postgres. ``pg<major>-<build>`` or ``pg<major>`` has what is
compiled against a server's headers (postgres_ext/): never fall back to that of another major. ``neon.so`` and ``neon_redo.so``
are tied to the exact build of the server, refuse any other, and are looked for by it: with the libraries of several builds side
by side, the server can be updated and put back.
"""

import ctypes
import functools
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from neon_services.ground.errors import ConfigError
from neon_services.ground.postgres_majors import postgres_major

DEFAULT_LIB_DIR = Path("/usr/lib/neon")
NATIVE = "native/libneon_native.so"  # loaded by services
WALDEC = "libneon_waldec.so"  # and by those that decode WAL records
COMPUTE = "neon.so"  # preloaded by the Postgres of a compute
REDO = "neon_redo.so"  # preloaded by the Postgres that applies WAL records to pages

Signatures = dict[str, Sequence[Any]]
SIGNATURES: Signatures = {}


def lib_dir() -> Path:
    """The directory that holds ``native`` and the ``pg<major>`` directories."""
    return Path(os.environ.get("NEON_LIB_DIR") or DEFAULT_LIB_DIR)


@functools.lru_cache(maxsize=8)
def _version_text(binary: str, _changed_ns: int) -> str:
    try:
        return subprocess.run([binary, "--version"], capture_output=True, text=True, check=True, timeout=30).stdout.strip()
    except (OSError, subprocess.SubprocessError) as error:
        raise ConfigError(f"cannot run {binary}: {error}") from None


def server_version_text(binary: Path | str) -> str:
    """Return the version text of the server program that is installed now. Raises ConfigError."""
    found = shutil.which(binary)
    if found is None:
        raise ConfigError(f"cannot run {binary}: there is no such program")
    return _version_text(found, Path(found).stat().st_ctime_ns)


def _build(server: Path | str) -> str | None:
    found = re.search(r"([^ ()]+)\)$", server_version_text(server))
    return found and found[1]


def require_a_server(pg_distrib_dir: Path) -> None:
    """Raise ConfigError if all installed servers were changed to builds that have no libraries, as by a manual upgrade.

    A service that started anyway would get tenants or endpoints that it cannot serve, although other hosts could.
    """
    strange = []
    for server in sorted(pg_distrib_dir.glob("[0-9]*/bin/postgres")):
        name = f"pg{server.parts[-3]}"
        if (lib_dir() / name).is_dir() or (lib_dir() / f"{name}-{_build(server)}").is_dir():
            return
        if any(lib_dir().glob(f"{name}-*")):
            if _build(server) is None:  # it names no package, so only the libraries can tell whether they fit
                return
            strange.append(f"{server} is now of build {_build(server)}")
    if strange:
        raise ConfigError(f"{', '.join(strange)}, for which there are no libraries: run site.yml, which makes them")


def library_path(pg_major: int, name: str, server: Path | str | None = None) -> Path:
    """The path of one library; of the one for exactly the build of the program ``server``, if that is there.

    Raises ConfigError for a major that has none, or with the missing file and how to get it.
    """
    postgres_major(pg_major)
    # A distribution's version ends with its package's: postgres (PostgreSQL) 15.20 (Debian 15.20-0+deb12u1)
    places = [lib_dir() / f"pg{pg_major}"]
    if server and (build := _build(server)):
        # An upgrade does not restart an unchanged service, and only the newest release gets the libraries of later builds.
        newest = (DEFAULT_LIB_DIR / NATIVE).resolve().parents[1] / f"pg{pg_major}-{build}"
        places = [lib_dir() / newest.name, *places, *[newest] * newest.is_dir()]
    places += sorted(lib_dir().glob(f"pg{pg_major}-*"), reverse=True)
    for place in places:
        if (place / name).is_file():
            return (place / name).absolute()
    raise ConfigError(
        f"{places[-1] / name} is missing: run `make ext` and set NEON_LIB_DIR to its build/lib, or install the libraries for "
        f"Postgres {pg_major}"
    )


@functools.cache
def _load(path: Path) -> ctypes.CDLL:
    try:
        return ctypes.CDLL(str(path))
    except OSError as error:
        raise ConfigError(f"cannot load {path}: {error}; build it again on this platform with `make ext`") from None


def load_native() -> ctypes.CDLL:
    """The services' own library. Raises ConfigError when it is missing or of another platform."""
    path = lib_dir() / NATIVE
    if not path.is_file():
        raise ConfigError(f"{path} is missing: run site.yml, or in a clone `make ext` with NEON_LIB_DIR set to its build/lib")
    return _load(path.absolute())


def load_waldec(pg_major: int) -> ctypes.CDLL:
    """The WAL decoder library of one major. Raises ConfigError when it is missing or of another platform."""
    path = library_path(pg_major, WALDEC)
    load_native()  # which it depends on
    return _load(path)


def load_any_waldec() -> ctypes.CDLL:
    """The WAL decoder library of any major, for what is the same in all. Raises ConfigError when there is none."""
    load_native()
    for path in sorted(lib_dir().glob(f"pg*/{WALDEC}"), reverse=True):
        return _load(path)
    raise ConfigError(f"no {WALDEC} in {lib_dir()}/pg*: run `make ext` and set NEON_LIB_DIR, or install the libraries")


def declare(library: ctypes.CDLL, functions: Signatures) -> ctypes.CDLL:
    """Say what these functions return and take. Raises ConfigError when the library lacks one."""
    for name, (result, *arguments) in functions.items():
        if not hasattr(library, name):
            raise ConfigError(f"{library._name} has no {name}, so it is of another version: build or install it again")
        function = getattr(library, name)
        function.restype, function.argtypes = result, arguments
    return library


def signatures(**functions: Sequence[Any]) -> Signatures:
    """C functions, each as ``(result type, *argument types)``. A unit test has the compiler check all that pass here."""
    SIGNATURES.update(functions)
    return functions


def _bind(load: Callable[[], ctypes.CDLL], /, **functions: Sequence[Any]) -> Callable[[], ctypes.CDLL]:
    """A getter of the library with these ``signatures`` declared."""
    signatures(**functions)
    return functools.cache(lambda: declare(load(), functions))


bind_native = functools.partial(_bind, load_native)
bind_waldec = functools.partial(_bind, load_any_waldec)
