"""The enums and composite types within a table's columns. ALTER TYPE changes what their text means, and leaves rows alone."""

import msgspec

from neon_services.compute.jobs.history.difference import array
from neon_services.compute.jobs.history.past import FIRST_USER_OID, Past, Table
from neon_services.compute.sessions import column

#: The labels or attribute names of a type. It has no OIDs, because an undo may run on the source of a logical follower.
NAMES = """array(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = {0} ORDER BY enumsortorder)
      || array(SELECT attname::text FROM pg_attribute JOIN pg_type own ON attrelid = own.typrelid
        WHERE own.oid = {0} AND attnum > 0 AND NOT attisdropped ORDER BY attnum)"""
_USED = f"""
WITH RECURSIVE used(oid) AS (
  SELECT unnest(%s::oid[]) UNION SELECT part FROM used JOIN pg_type t USING (oid), LATERAL (
    VALUES (typelem), (typbasetype) UNION SELECT atttypid FROM pg_attribute WHERE attrelid = typrelid
    UNION SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid)) parts(part))
SELECT json_build_array(t.oid::bigint, format_type(t.oid, NULL), {NAMES.format("t.oid")},
  array(SELECT json_build_array(oid::bigint, enumlabel) FROM pg_enum WHERE enumtypid = t.oid),
  array(SELECT attnum FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0 AND NOT attisdropped))
FROM used JOIN pg_type t USING (oid) WHERE typtype IN ('e', 'c')
"""


class UserType(msgspec.Struct, array_like=True):
    oid: int
    label: str
    names: list[str]
    enum_labels: set[tuple[int, str]]  #: each label with its OID, which is what rows store
    attributes: set[int]


async def user_types(past: Past, table: Table | None) -> dict[int, UserType]:
    """Return the table's user types by OID, including those inside arrays, domains, ranges and composite types."""
    oids = [one.type_oid for one in table.columns if one.type_oid >= FIRST_USER_OID] if table else []
    found = await column(past.admin, _USED, array([*oids])) if oids else []
    return {one.oid: one for one in msgspec.convert(found, list[UserType])}


def altered(then: dict[int, UserType], now: dict[int, UserType]) -> str:
    """Return why a value's earlier text may mean something else now, or ""."""
    for oid in sorted(then.keys() & now.keys()):
        if renamed := then[oid].enum_labels - now[oid].enum_labels:
            return f"label {min(renamed)[1]!r} of type {now[oid].label} has been renamed: rename it back first"
        if then[oid].attributes != now[oid].attributes:
            return f"attributes of type {now[oid].label} have been added or dropped"
    return ""
