"""The supported extensions, and what each needs. tests/oracles/extensions and the manual's table are made from this list.

Ansible loads this file by its path, so it imports only the standard library.
"""

from collections.abc import Iterable
from typing import NamedTuple


class Extension(NamedTuple):
    package: str  #: what follows postgresql-MAJOR- in the name of its Debian package
    purpose: str
    preload: str = ""  #: the library that Postgres must load at its start
    workers: int = 0  #: the background workers that are reserved for this library
    needs_trust: bool = True  #: only a superuser could create the extension, unless the cluster allows it


#: By the name that CREATE EXTENSION takes.
SUPPORTED = {
    "first_last_agg": Extension("first-last-agg", "the aggregates first and last"),
    "hll": Extension("hll", "HyperLogLog estimates of distinct values"),
    "hypopg": Extension("hypopg", "hypothetical indexes"),
    "icu_ext": Extension("icu-ext", "functions of the ICU library"),
    "ip4r": Extension("ip4r", "IP addresses and ranges"),
    "jsquery": Extension("jsquery", "a query language for JSON"),
    "pg_cron": Extension("cron", "scheduled jobs", preload="pg_cron", workers=2),
    "pg_hint_plan": Extension("pg-hint-plan", "planner hints", preload="pg_hint_plan"),
    "pg_partman": Extension("partman", "partition maintenance", preload="pg_partman_bgw", workers=2),
    "pg_rational": Extension("rational", "fractions"),
    "pg_repack": Extension("repack", "rewriting of tables without long locks"),
    "pgaudit": Extension("pgaudit", "audit logging", preload="pgaudit"),
    "postgis": Extension("postgis-3", "geographic objects"),
    "prefix": Extension("prefix", "prefix matching"),
    "roaringbitmap": Extension("roaringbitmap", "compressed bitmaps"),
    "rum": Extension("rum", "an index for ranked text search"),
    "semver": Extension("semver", "semantic versions"),
    "tdigest": Extension("tdigest", "approximate percentiles"),
    # It takes a worker for each database, up to its default of timescaledb.max_background_workers.
    "timescaledb": Extension("timescaledb", "time series", preload="timescaledb", workers=16, needs_trust=False),
    "vector": Extension("pgvector", "vector similarity search"),
}
_WORKERS = {"pg_prewarm": 2} | {one.preload: one.workers for one in SUPPORTED.values()}
_LIBRARY_OF_PREFIX = {"cron": "pg_cron", "hnsw": "vector", "ivfflat": "vector"}


def check_names(names: Iterable[str]) -> None:
    """Raise ValueError if a name is not that of a supported extension."""
    for name in names:
        if name not in SUPPORTED:
            meant = next((known for known, one in SUPPORTED.items() if one.package == name), None)
            advice = f"its name is {meant}" if meant else f"choose from {', '.join(SUPPORTED)}"
            raise ValueError(f"{name!r} is not a supported extension: {advice}")


def packages(names: Iterable[str], major: int | str) -> list[str]:
    return [f"postgresql-{major}-{SUPPORTED[name].package}" for name in names]


def preloaded(names: Iterable[str]) -> list[str]:
    return [library for name in names if (library := SUPPORTED[name].preload)]


def workers_of(libraries: Iterable[str]) -> int:
    return sum(_WORKERS.get(library, 0) for library in set(libraries))


def library_of(setting: str) -> str:
    """Return the library that defines a setting with a dot in its name."""
    prefix = setting.partition(".")[0]
    return _LIBRARY_OF_PREFIX.get(prefix, prefix)
