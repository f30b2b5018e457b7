"""Run a module with a choice of Postgres majors: ``python -m tests.harness.majors [--conda] 15,17,18 MODULE [ARGS...]``.

The major of this machine's Debian release is its package. The others are installed below build/majors: conda-forge's builds,
or Debian experimental's of an unreleased major. The module gets NEON_PG_DISTRIB_DIR and NEON_LIB_DIR with exactly the chosen
majors; tests of one major take the newest. With ``--conda`` the machine's package is not used: pg_upgrade needs majors of the
same round of minor releases.
In place of the majors, ``cassert`` or ``lto`` takes this machine's major, compiled as tests/harness/server_builds.py says.
"""

import os
import platform
import shutil
import sys
from pathlib import Path

from debian_images.shell import UserError, locked, say, sh
from neon_services.ground.postgres_majors import MAJORS, NEWEST_RELEASED
from tests.harness import server_builds
from tests.oracles.suites.other_release import RELEASES
from tests.support.debian_sources import download_source

REPOSITORY = Path(__file__).resolve().parents[2]
STORE = REPOSITORY / "build" / "majors"
DEBIAN = Path("/usr/lib/postgresql")
#: The solver may otherwise take an old sqlite, whose library replaces the one that PostGIS needs.
_POSTGIS = ("postgis", "sqlite>=3.40")
#: What Debian 13's pg_cron needs to compile with later majors.
_CRON_EDITS = (
    (18, "/PortalRun(/s/isTopLevel, true,/isTopLevel,/"),
    (19, 's/-std=c99/-std=gnu11/; s/-Werror//; s/, SIG_IGN/, PG_SIG_IGN/; /^#include "postgres.h"/a #include "storage/fd.h"'),
)


def install(major: int, *, conda: bool = False) -> tuple[Path, Path]:
    """The directory of a major's server, and the one for our libraries. Raises UserError."""
    if not conda and (DEBIAN / str(major) / "bin/postgres").exists():
        return DEBIAN / str(major), REPOSITORY / f"build/lib/pg{major}"
    if major > NEWEST_RELEASED:
        return _install_unreleased(major)
    prefix, packages = STORE / f"conda-{major}", [f"postgresql={major}", "pgvector"]
    if major >= 17:  # the PostGIS of older majors needs an outdated minor release
        packages += _POSTGIS
    complete = prefix / f"has-{'-'.join(packages)}"  # an environment contains its own path, so it cannot be renamed into place
    if not complete.exists():
        if prefix.exists():
            shutil.rmtree(prefix)
        install_from_conda(prefix, packages)
        complete.touch()
    if not (prefix / "has-cron").exists():
        _build_cron(prefix, major)
        (prefix / "has-cron").touch()
    return prefix, prefix / "neon"


def _install_unreleased(major: int) -> tuple[Path, Path]:
    root = STORE / f"experimental-{major}"
    server = root / f"usr/lib/postgresql/{major}"
    if not (root / "complete").exists():
        if root.exists():
            shutil.rmtree(root)
        server_builds.unpack_experimental(major, root)
        _build_cron(server, major)
        (root / "complete").touch()
    return server, root / "neon"


def install_from_source(major: int, variant: str) -> tuple[Path, Path]:
    """As ``install``. With "postgres" in its prefix, a build adds no subdirectories of that name."""
    prefix = STORE / f"postgres-{variant}-{major}"
    if not (prefix / "complete").exists():
        server_builds.build(major, variant, prefix)
        (prefix / "complete").touch()
    return prefix, prefix / "neon"


def install_from_conda(prefix: Path, packages: list[str], *options: str) -> None:
    """Make an environment with a Postgres against which extensions compile. Raises UserError."""
    if shutil.which("micromamba") is None:
        raise UserError(f"{packages[0]} comes from conda-forge: install micromamba")
    say(f"installing {packages[0]} from conda-forge")
    sh("micromamba", "create", "--yes", "--prefix", prefix, *options, "--override-channels", "-c", "conda-forge", *packages)
    # the builds are configured with a glibc that still had this header
    (prefix / "include/server/xlocale.h").write_text("#include <locale.h>\n")


def _build_cron(prefix: Path, major: int) -> None:
    """Every test of an owner preloads pg_cron, which these servers lack."""
    with download_source("pg-cron", "trixie") as archive:
        sh("tar", "-xf", archive, "-C", archive.parent, "--strip-components=1")
        for edit in (edit for since, edit in _CRON_EDITS if major >= since):
            sh("sed", "-i", edit, archive.parent / "src/pg_cron.c", archive.parent / "Makefile")
        variables = [f"PG_CONFIG={prefix}/bin/pg_config", "CC=cc", "CFLAGS=-fPIC", "with_llvm=no"]
        sh("make", "-C", archive.parent, "install", *variables)


def _link(link: Path, target: Path) -> None:
    if link.resolve() != target.resolve():
        link.parent.mkdir(parents=True, exist_ok=True)
        link.unlink(missing_ok=True)
        link.symlink_to(target)


def prepare(majors: list[int], origin: str = "") -> dict[str, str]:
    """Install and compile what is missing or stale; the environment variables that select these majors.

    ``origin`` is "conda", a variant of ``server_builds``, or empty for the installed package where there is one.
    """
    choice = STORE / "-".join(map(str, [*majors, origin] if origin else majors))
    with locked(STORE / "native.lock"):
        sh("make", "-s", f"-j{os.cpu_count()}", "-C", REPOSITORY / "neon_native")
        _link(choice / "lib/native", REPOSITORY / "build/lib/native")
    for major in majors:
        with locked(STORE / f"{major}.lock"):
            if origin in server_builds.VARIANTS:
                server, libraries = install_from_source(major, origin)
            else:
                server, libraries = install(major, conda=origin == "conda")
            variables = [f"PG_CONFIG={server}/bin/pg_config", f"OUT={libraries}"]
            sys.stderr.write(sh("make", "-s", f"-j{os.cpu_count()}", "-C", REPOSITORY / "postgres_ext", *variables).stdout)
            _link(choice / f"postgres/{major}", server)
            _link(choice / f"lib/pg{major}", libraries)
    return {"NEON_PG_DISTRIB_DIR": str(choice / "postgres"), "NEON_LIB_DIR": str(choice / "lib")}


def main(arguments: list[str]) -> int:
    """Becomes the module; returns 2 when that cannot be run."""
    origin = ""
    if arguments[:1] == ["--conda"]:
        origin, *arguments = "conda", *arguments[1:]
    elif arguments and arguments[0] in server_builds.VARIANTS:
        origin = arguments[0]
        arguments = [str(RELEASES[platform.freedesktop_os_release()["VERSION_CODENAME"]][0]), *arguments[1:]]
    if len(arguments) < 2 or not set(arguments[0].split(",")) <= set(map(str, MAJORS)):
        say(
            f"usage: python -m tests.harness.majors [--conda] MAJOR[,...] MODULE [ARGS...], with {min(MAJORS)} to {max(MAJORS)}"
        )
        return 2
    os.umask(0o022)  # the servers run as the user postgres
    try:
        variables = prepare(sorted(set(map(int, arguments[0].split(",")))), origin)
    except UserError as error:
        say(f"error: {error}")
        return 2
    return os.execve(sys.executable, [sys.executable, "-m", *arguments[1:]], os.environ | variables)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
