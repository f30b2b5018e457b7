"""What a compute reports about collations whose version on its host is not the one in its catalogs."""

from typing import Annotated

import msgspec

from neon_services.ground.validation import about

INDEXES_MAX = 10_000  #: in one report
REPORT_BYTES_MAX = 16 << 20  #: as JSON
CHECK_TIMEOUT_S = 30.0


class Mismatch(msgspec.Struct):
    """One collation of one database."""

    database: str
    collation: Annotated[str, about("Quoted for SQL, or default for that of the database.")]
    stored_version: str
    host_version: str | None
    index_count: int
    indexes: Annotated[list[str], about("Quoted for SQL. A response names at most 10,000.")]


class CollationReport(msgspec.Struct):
    """Of all databases."""

    mismatches: list[Mismatch] = []
    unchecked: Annotated[dict[str, str], about("Why a database could not be checked, by its name.")] = {}
