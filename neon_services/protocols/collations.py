"""What a compute reports about collations whose version on its host is not the one in its catalogs."""

import msgspec

INDEXES_MAX = 10_000  #: in one report
REPORT_BYTES_MAX = 16 << 20  #: as JSON
CHECK_TIMEOUT_S = 30.0


class Mismatch(msgspec.Struct):
    """One collation of one database."""

    database: str
    collation: str  #: quoted for SQL, or "default" for that of the database
    stored_version: str
    host_version: str | None
    index_count: int
    indexes: list[str]  #: quoted for SQL


class CollationReport(msgspec.Struct):
    """Of all databases."""

    mismatches: list[Mismatch] = []
    unchecked: dict[str, str] = {}  #: the reason, by database
