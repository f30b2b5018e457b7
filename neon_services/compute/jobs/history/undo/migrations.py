"""Maps the table, key and columns at the time of the mistake to the present ones, which later DDL may have changed."""

from msgspec.structs import replace

from neon_services.compute.jobs.history.difference import Side
from neon_services.compute.jobs.history.past import Column, Objection, Past, Table
from neon_services.compute.jobs.history.undo.catalog import Attribute, Unique, attributes_of, uniques_of
from neon_services.compute.jobs.history.undo.target import Target
from neon_services.compute.sessions import column

#: What has a name now, unless that is a parent of the table or a view of it, through which the table is still in use.
_HOLDER = """
SELECT c.oid::bigint FROM pg_class c, (SELECT %s::oid AS own) t
WHERE c.oid = to_regclass(%s) AND relkind IN ('r', 'p', 'v', 'f') AND c.oid <> own
  AND c.oid NOT IN (SELECT pg_partition_ancestors(own) UNION SELECT inhparent FROM pg_inherits WHERE inhrelid = own)
  AND NOT EXISTS (SELECT FROM pg_rewrite r JOIN pg_depend ON (classid, objid) = (r.tableoid, r.oid)
    WHERE relkind = 'v' AND ev_class = c.oid AND (refclassid, refobjid) = (c.tableoid, own))
"""
_ROOT = "SELECT pg_partition_root(%s::oid)::oid::bigint"
_VERSIONS = "SELECT json_build_array(attnum, xmin::text) FROM pg_attribute WHERE attrelid = %s::oid AND attnum > 0"
_INTEGERS = ("smallint", "integer", "bigint")
_TEXT, _VARCHAR = 25, 1043


async def successor_of(then: Table, after: Past, present: Past, names: list[str]) -> Table | None:
    """Return the table that has replaced this one under its name, as an online migration leaves it. Raises Objection.

    ``names`` are those that the user has given. The new name of the replaced table chooses that one.
    """
    same = next((one for one in present.tables if one.oid == then.oid), None)
    if same is not None and any(same.is_among([name]) and not then.is_among([name]) for name in names):
        return None
    label, holders = then.label, await column(present.admin, _HOLDER, str(then.oid), then.label)
    if not holders and then.ancestors and same is not None:
        (root,) = await column(after.admin, _ROOT, str(then.oid))
        label, holders = then.ancestors[-1], await column(present.admin, _HOLDER, str(root), then.ancestors[-1])
    successor = next((one for one in present.tables if one.oid in holders and one.label == then.label), None)
    if holders and successor is None and same is not None:
        raise Objection(
            f"{label} has been renamed since, and a relation of another structure has its name: copy the rows from a branch"
            f" of that time, or repair the former table with --table {(same.label, *same.ancestors)[-1]}"
        )
    return successor


def is_widened(then: Column, now: Column) -> bool:
    """Return whether the present type has every value of the former one, and with the same text."""
    if then.type in _INTEGERS and now.type in _INTEGERS:
        return _INTEGERS.index(then.type) <= _INTEGERS.index(now.type)
    is_longer = now.modifier < 0 or 0 <= then.modifier <= now.modifier
    return {then.type_oid, now.type_oid} <= {_TEXT, _VARCHAR} and is_longer


async def maybe_converted(after: Side, target: Target, present: Past) -> list[Attribute]:
    """Return the fields that ALTER COLUMN ... USING may have converted: it rewrites the table and the column's definition.

    Other DDL does that too, but no comparison of rows can clear a column. A conversion may affect only some values, and the
    values that the undo restores were not in the table when it ran.
    """
    then, now = after.table, target.table
    if then is None or then.oid != now.oid or then.file == now.file:
        return []
    old, new = [dict(await column(past.admin, _VERSIONS, str(now.oid))) for past in (after.past, present)]
    return [one for one in target.fields.values() if not one.generated and old[one.number] != new[one.number]]


async def key_of(
    then: Table, after: Past, fields: dict[str, Attribute], names: list[str], uniques: list[Unique]
) -> Unique | None:
    """Return the key that finds a row now, for a table that had the key ``names`` and has lost the index on just those."""
    former = await attributes_of(after, then)
    wanted = {fields[name].number for name in names}
    required = {fields[one.name].number for one in former if one.is_required and one.name in fields}
    if wider := [one for one in uniques if wanted <= set(one.key) <= required]:
        return wider[0]
    by_number = {one.number: one.name for one in former}
    for own in await uniques_of(after, then):
        if sorted(own.key) == sorted(then.key):
            return replace(own, key=[fields[by_number[number]].number for number in own.key], is_gone=True)
    return None
