"""Compares a source's collation versions with those of this host, as get_collation_actual_version() of Postgres reads them."""

import ctypes
import os
import re
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path

from neon_services.protocols.follow import Collation, Survey
from neon_services.source.databases import read_databases
from neon_services.source.sessions import connect
from neon_services.source.settings import read_libraries


@cache
def _icu_major(postgres: Path) -> str:
    found = re.search(rb"libicui18n\.so\.([0-9]+)", postgres.read_bytes())
    return found[1].decode() if found else ""


def _icu_version(postgres: Path, locale: str) -> str:
    if not (major := _icu_major(postgres)):
        return ""
    library, status, version = ctypes.CDLL(f"libicui18n.so.{major}"), ctypes.c_int(), (ctypes.c_uint8 * 4)()
    open_collator = library[f"ucol_open_{major}"]
    open_collator.restype = ctypes.c_void_p
    collator = ctypes.c_void_p(open_collator(locale.encode(), ctypes.byref(status)))
    if status.value > 0:
        return ""
    library[f"ucol_getVersion_{major}"](collator, version)
    library[f"ucol_close_{major}"](collator)
    return ".".join(map(str, version)).removesuffix(".0").removesuffix(".0")


def host_version(postgres: Path, provider: str, locale: str) -> str:
    """Return this host's version of a collation, or "" for a collation without a version."""
    if provider == "i":
        return _icu_version(postgres, locale)
    if locale.upper().partition(".")[0] in ("C", "POSIX"):
        return ""
    return str(os.confstr("CS_GNU_LIBC_VERSION")).split()[-1]


def mismatches(postgres: Path, collations: Iterable[Collation]) -> list[str]:
    """Describe the collations whose version differs on this host.

    The built-in provider's collations are the same in all builds of a major.
    """
    return [
        f"{one.name} ({one.locale}: {one.version or 'no version'} at the source, {ours or 'no version'} here)"
        for one in collations
        if one.provider != "b" and (ours := host_version(postgres, one.provider, one.locale)) != one.version
    ]


async def survey(postgres: Path, login: Mapping[str, str]) -> Survey:
    """Find a source's unlogged tables, collation mismatches and preloaded libraries.

    The source still takes writes, so empty unlogged tables count too. Raises SourceError.
    """
    unlogged, collations = await read_databases(login, with_empty=True)
    async with connect(login) as session:
        return Survey(unlogged, mismatches(postgres, collations), await read_libraries(session))
