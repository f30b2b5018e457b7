"""What a compute reports about collations whose version on its host is not the one in its catalogs."""

from typing import Annotated

import msgspec

from neon_services.ground.validation import about

INDEXES_MAX = 10_000  #: the most indexes that one report names
REPORT_BYTES_MAX = 16 << 20  #: the limit of a report's JSON
CHECK_TIMEOUT_S = 30.0
#: Unless this setting is off, a primary rebuilds the indexes that have a mismatch when it starts, and a read-only
#: compute plans without them (postgres_ext/neon/outdated_indexes.c).
REBUILD_SETTING = "neon_collations.rebuild_indexes"
# pg_depend omits built-in collations, so the query reads the indexes themselves. 100 is the OID of the default collation,
# by which jsonb compares its strings.
IN_USE = """
WITH RECURSIVE part (index, type, coll) AS (
    SELECT indexrelid, atttypid, attcollation
    FROM pg_index JOIN pg_attribute ON attrelid = indexrelid AND attnum <= indnkeyatts WHERE indexrelid >= 16384
  UNION
    SELECT index, inside.* FROM part JOIN pg_type t ON t.oid = type, LATERAL (
        SELECT greatest(typbasetype, typelem), 0::oid
        UNION ALL SELECT atttypid, attcollation FROM pg_attribute WHERE attrelid = typrelid AND attnum > 0 AND NOT attisdropped
        UNION ALL SELECT rngsubtype, rngcollation FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)) inside
), used (index, coll) AS (
    SELECT index, CASE WHEN type = 'jsonb'::regtype THEN 100 ELSE coll END FROM part
  UNION
    SELECT indexrelid, string_to_table(found[1], ' ')::oid
    FROM pg_index, regexp_matches(concat(indexprs, indpred), ':inputcollids? (?:[(]o )?([0-9]+(?: [0-9]+)*)', 'g') found
), versions (coll, name, stored, actual) AS MATERIALIZED (
    SELECT 100::oid, 'default', datcollversion, pg_database_collation_actual_version(oid)
    FROM pg_database WHERE datname = current_database() AND datcollversion IS NOT NULL
  UNION ALL
    SELECT oid, format('%s.%I', collnamespace::regnamespace, collname), collversion, pg_collation_actual_version(oid)
    FROM pg_collation
    WHERE collversion IS NOT NULL AND oid IN (SELECT coll FROM used UNION SELECT attcollation FROM pg_attribute)
)
"""


class Mismatch(msgspec.Struct):
    """A collation of one database whose stored version differs from the host's."""

    database: str
    collation: Annotated[str, about("Quoted for SQL, or default for that of the database.")]
    stored_version: str
    host_version: str | None
    index_count: int
    indexes: Annotated[list[str], about("Quoted for SQL. A response names at most 10,000.")]


class CollationReport(msgspec.Struct):
    """The collation mismatches of all databases."""

    mismatches: list[Mismatch] = []
    unchecked: Annotated[dict[str, str], about("Why a database could not be checked, by its name.")] = {}
