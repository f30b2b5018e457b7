"""The reasons for which the undo of a table may be wrong although no row conflicts. The user must confirm such an undo."""

import time
from collections.abc import Iterator

import psycopg

from neon_services.compute.jobs.history.past import Past, Table, quoted
from neon_services.compute.jobs.history.undo.catalog import NAMING_TYPES, Attribute
from neon_services.compute.jobs.history.undo.target import Target
from neon_services.compute.jobs.history.undo.text import literal
from neon_services.compute.sessions import column

SCANS_S = 300  #: for all scans of an undo together, which is a third of the time of a job that writes a file
#: The value that ADD COLUMN gave to all existing rows, or null. Postgres forgets it when it rewrites the table.
_FIRST_VALUE = "(SELECT (attmissingval::text::text[])[1] FROM pg_attribute WHERE attrelid = {}::regclass AND attnum = {})"
#: Without these parts of its definition, a table accepts other rows or gives other answers, and raises no error.
_DEFINITION = """
WITH own(oid) AS (SELECT %s::oid), columns AS (SELECT * FROM own JOIN pg_attribute ON attrelid = own.oid WHERE attnum > 0)
SELECT 'constraints' FROM own WHERE EXISTS (SELECT FROM pg_constraint WHERE own.oid IN (conrelid, confrelid))
  OR EXISTS (SELECT FROM pg_index WHERE indrelid = own.oid AND indisunique) OR EXISTS (SELECT FROM columns WHERE attnotnull)
UNION SELECT 'defaults' FROM columns WHERE atthasdef OR attidentity <> ''
UNION SELECT 'collations' FROM columns JOIN pg_type t ON t.oid = atttypid WHERE attcollation <> typcollation
UNION SELECT 'triggers' FROM own JOIN pg_trigger ON tgrelid = own.oid WHERE NOT tgisinternal
UNION SELECT 'rules' FROM own JOIN pg_rewrite ON ev_class = own.oid
ORDER BY 1
"""


async def of_bare_table(table: Table, before: Past) -> list[str]:
    """Return the doubts about a dropped table, which the undo creates with only its columns."""
    found = [f"{table.label} returns outside {parent}" for parent in (*table.ancestors, *table.parents)[:1]]
    if parts := await column(before.admin, _DEFINITION, str(table.oid)):
        advice = "create it first, from the schema of that time"
        found.append(f"{table.label} returns without its {', '.join(parts)} (to avoid that, {advice})")
    return found


async def of_newer_columns(target: Target, present: Past, deadline: float) -> list[str]:
    """Return the doubts about the newer columns that a migration may have filled from the others.

    Only a scan of the whole table can clear a column. If that has not ended at the monotonic time ``deadline``, it is a doubt.
    """
    assert present.reader is not None
    label, found = target.table.label, []
    for one in target.newer if target.counts.deleted or target.updated else ():
        default = f"({one.constant})::{one.rounding}::text" if one.constant else _FIRST_VALUE.format(literal(label), one.number)
        differs = f'{quoted(one.name)}::text COLLATE "C" IS DISTINCT FROM {default}'
        rows = f"SELECT FROM ONLY {label}"
        doubt = f"a migration may have filled the newer column {one.name} of {label}, which the undo does not compute again"
        try:
            async with present.reader.transaction(force_rollback=True):
                await present.read(f"SET LOCAL statement_timeout = {max(1, int(1000 * (deadline - time.monotonic())))}")
                # An empty table cannot show what a migration would have written.
                found += [doubt] * len(
                    await present.read(f"SELECT WHERE NOT EXISTS ({rows}) OR EXISTS ({rows} WHERE {differs})")
                )
        except psycopg.errors.QueryCanceled:
            found.append(f"{doubt} (there was no time to read the whole table)")
    return found


def of_changes(target: Target, *, is_live: bool) -> Iterator[str]:
    """Yield the doubts about a table whose changes have been counted."""
    label, counts = target.table.label, target.counts
    written = list(target.fields.values()) if counts.deleted else target.updated
    if counts.total:
        yield from target.doubts
    # An updated row is undone only if the successor has it, with the mistaken value.
    if target.succession and (counts.deleted or counts.inserted):
        yield target.succession
    # The counts do not include the updates of a lost column. Those matter only if another column may have its values.
    if target.lost and (counts.deleted or (target.has_updates and target.newer)):
        yield f"{label} has no column for the values of {', '.join(target.lost)}, so those do not return"
    for name, one in target.fields.items():
        if one in written and any(other.name == name and other != one for other in target.attributes):
            yield f"another column has the name {name} in {label} now, and the old values return only to {one.name}"
    for one in (one for one in target.converted if one in (*written, *target.key_fields) and counts.total):
        yield f"{label} has been rewritten since, and its column {one.name} was altered: the old values return unconverted"
    if target.has_reused_keys and counts.updated:
        yield f"{label} has got new rows with old keys, so whatever refers to those rows will refer to the old ones"
    for one in written:
        yield from (f"column {one.name} of {label} {loss}" for loss in _losses(one, is_live=is_live))


def _losses(one: Attribute, *, is_live: bool) -> Iterator[str]:
    """Yield the reasons why a column's values may not be restored exactly."""
    is_text = not (is_live and one.has_binary_form)
    if "xml" in one.parts and one.base not in ("xml", "xml[]"):
        yield "has XML inside another type, which loses its declaration"
    if "tsquery" in one.parts and one.base != "tsquery" and is_text:
        yield "has a tsquery inside another type, which can lose brackets"
    if is_text and not one.carrier.startswith("oid") and not set(one.parts).isdisjoint(NAMING_TYPES):
        yield "has names of objects inside another type, which the search path resolves again"
    if not one.has_binary_form and one.parts and set(one.parts).isdisjoint(("aclitem", "int2vector", "oidvector")):
        yield "has a type without a binary form, so it returns as its text, which can round"
