"""Postgres's regression and isolation tests, from the distribution's own source package.

Invariant: a directory of tests is named by the version of the package that it comes from, and is complete or absent.
"""

import shutil
import tarfile
import tempfile
from pathlib import Path

from debian_images.shell import UserError, built_once, say, sh
from neon_services.local.services import POSTGRES
from tests.harness.majors import DEBIAN
from tests.support.debian_sources import download_source, source_lists

STORE = Path(__file__).resolve().parents[3] / "build" / "suites"
_PARTS = ("src/test/regress/", "src/test/isolation/")
#: C functions that the regression tests load: the server's package has them, all but the first.
_LIBRARIES = ("regress.so", "refint.so", "autoinc.so")
#: For a server that is not Debian's: the release and the major of the tests. No release has 16 or 19.
_BORROWED = {15: ("bookworm", 15), 16: ("bookworm", 15), 17: ("trixie", 17), 18: ("sid", 18), 19: ("sid", 18)}
#: What the tests of the major before need. No two servers print the same OID, xid or LSN.
_EDITS = {
    16: {
        "parallel_schedule": r"s/\nignore:[^\n]*//g",  # a syntax error in 16
        "sql/rules.sql": "s/reltoastrelid, relkind, relfrozenxid/relkind/g",  # 16 turns no table into a view
    },
    19: {
        "sql/stats_import.sql": r"s/SELECT \*\nFROM pg_stats/SELECT to_jsonb(pg_stats) - 'tableid' FROM pg_stats/g",
        "sql/sequence.sql": r"s/\* FROM pg_get_sequence_data/last_value, is_called FROM pg_get_sequence_data/",
        # without statistics, the planner starts 30,000 pairs of workers
        "sql/join_hash.sql": r"s/alter table join_bar set [^\n]*/& analyze join_bar;/",
    },
}


def fetch_tests(major: int) -> Path:
    """The directory with ``regress``, ``isolation`` and ``psql``: of the installed server's version if its source is there.

    Some mirrors keep a source package for a shorter time than the binary packages; then it is the newest older version.
    Raises UserError when there is none.
    """
    if not (POSTGRES / str(major)).resolve().is_relative_to(DEBIAN):
        return _borrow_tests(major)
    package = f"postgresql-{major}"
    installed = sh("dpkg-query", "-W", "-f", "${Version}", package).stdout
    if (STORE / f"{package}-{installed}").exists():
        return STORE / f"{package}-{installed}"
    with tempfile.TemporaryDirectory(prefix="sources-") as directory:
        apt = source_lists(Path(directory))
        fetch = ["env", "-C", directory, "apt-get", *apt, "source", "--download-only"]
        for version in _versions(apt, package, installed):
            target = STORE / f"{package}-{version}"
            if not target.exists():
                if sh(*fetch, f"{package}={version}", check=False).returncode:
                    say(f"the mirror has no source of {package} {version}")
                    continue
                (archive,) = Path(directory).glob(f"*_{version.partition('-')[0]}.orig.tar.*")
                with built_once(target) as scratch:
                    if scratch:
                        _unpack(archive, scratch)
                        _compile(major, scratch / "regress")
                        _unpack_psql(major, version, Path(directory), scratch)
            return target
    raise UserError(f"no source package of {package} up to version {installed} can be fetched, and the tests are in it")


def _borrow_tests(major: int) -> Path:
    """Tests of another version will do: where the expected output does not fit, the stock server's output counts."""
    release, source_major = _BORROWED[major]
    programs = (POSTGRES / str(major) / "bin").resolve()
    target = STORE / f"{release}-for-{sh(programs / 'pg_config', '--version').stdout.split()[1]}"
    with built_once(target) as scratch:
        if scratch:
            # conda-forge lags behind Debian, and the tests of later fixes crash its servers
            with download_source(f"postgresql-{source_major}", release, oldest=True) as archive:
                _unpack(archive, scratch)
            _compile(major, scratch / "regress")
            for name, edit in _EDITS.get(major, {}).items():
                sh("sed", "-zi", edit, scratch / "regress" / name)
            (scratch / "psql").symlink_to(programs / "psql")
    return target


def _versions(apt: list[str], package: str, installed: str) -> list[str]:
    """The versions whose source is listed, newest first, none newer than the installed one."""
    shown = sh("apt-cache", *apt, "showsrc", "--only-source", package).stdout
    found = {line.split()[1] for line in shown.splitlines() if line.startswith("Version:")}
    older = [v for v in found if sh("dpkg", "--compare-versions", v, "le", installed, check=False).returncode == 0]
    return sorted(older, key=lambda version: [int(part) for part in version.split("-")[0].split(".")], reverse=True)


def _unpack(archive: Path, target: Path) -> None:
    """Only the tests; the distribution's patches change none of them."""
    with tarfile.open(archive) as source:
        for member in source:
            _, _, name = member.name.partition("/")
            if name.startswith(_PARTS):
                member.name = name.removeprefix("src/test/")
                source.extract(member, target)


def _compile(major: int, regress: Path) -> None:
    """Put the libraries that the regression tests load into their directory."""
    config = POSTGRES / str(major) / "bin/pg_config"
    include, libraries = (sh(config, option).stdout.strip() for option in ("--includedir-server", "--pkglibdir"))
    first, *others = _LIBRARIES
    options = ["-O2", "-fPIC", "-shared", "-D_GNU_SOURCE", "-I", include, "-I", Path(include).parent]
    options += ["-include", "postgres.h", "-include", "utils/array.h"]  # the file of 15 with the headers of 16
    if (Path(libraries) / first).exists():  # Debian's package of an unreleased major
        others.append(first)
    else:
        sh("cc", *options, "-o", regress / first, regress / "regress.c")
    for name in others:
        shutil.copy2(Path(libraries, name), regress / name)


def _unpack_psql(major: int, version: str, directory: Path, target: Path) -> None:
    """The psql that belongs to the tests: what it does with data after a COPY that failed changed in a minor release."""
    sh("env", "-C", directory, "apt-get", "-q", "-oAPT::Sandbox::User=root", "download", f"postgresql-client-{major}={version}")
    (package,) = directory.glob("*.deb")
    sh("dpkg-deb", "--extract", package, directory / "client")
    shutil.copy2(directory / f"client/usr/lib/postgresql/{major}/bin/psql", target)
