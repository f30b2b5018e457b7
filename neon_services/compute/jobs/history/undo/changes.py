"""The query that turns a table's images into its changes: one for each row, with the columns n, had, has, d, o1 and m1."""

from neon_services.compute.jobs.history.undo.catalog import Attribute
from neon_services.compute.jobs.history.undo.target import Target, all_of, any_of, same


def image_columns(target: Target) -> str:
    columns = "".join(f", c{one.number} {one.carrier}{one.collation}" for one in target.fields.values())
    return f"run int, side text{columns}"


def changes_of(target: Target, *, is_stored: bool = False) -> str:
    """Return the query of a table's changes. ``m`` has the key even for a deleted row.

    Deleted rows come first and inserted ones last, each by key: ``record.py`` relies on that.

    If the result ``is_stored``, the images are a table too, whose name is a type.
    """
    if target.key is None:
        return _without_key(target)
    rows = _paired(target) if target.runs == 1 else _composed(target, is_stored=is_stored)
    key = ", ".join(f"m{target.fields[name].number}" for name in target.first_key)
    wanted = "had AND has" if target.only_updates else "(had OR has)"
    if (target.unpaired_updates or target.table.ancestors) and not target.only_updates:
        # A row may have had this key only between two mistakes. What others wrote to it then must be a conflict.
        wanted = "(had OR has OR is_broken)"
    return (
        f"SELECT row_number() OVER (ORDER BY had DESC, has, {key}) AS n, * FROM ({rows} OFFSET 0) u\n"
        f"  WHERE {wanted} AND (had <> has OR is_broken OR true = ANY (d))"
    )


def _flags(target: Target, had: str, has: str, old: str, mistaken: str) -> str:
    def flag(one: Attribute) -> str:
        differs = f"{had} <> {has} OR NOT {same(one, f'{old}{one.number}', f'{mistaken}{one.number}')}"
        return differs if one in target.restored else "false"

    return f"ARRAY[{', '.join(map(flag, target.fields.values()))}]"


def _paired(target: Target) -> str:
    had, has = "(o.run IS NOT NULL)", "(m.run IS NOT NULL)"
    values = [f"coalesce(m.c{one.number}, o.c{one.number}) AS m{one.number}" for one in target.key_fields]
    if target.is_packed and target.runs == 1:
        values.append("o.o, m.m")
    else:
        values += (f"o.c{one.number} AS o{one.number}" for one in target.fields.values())
        values += (f"m.c{one.number} AS m{one.number}" for one in target.fields.values() if one not in target.key_fields)
    return (
        f"SELECT coalesce(o.run, m.run) AS run, {had} AS had, {has} AS has, false AS is_broken,\n"
        f"    {_flags(target, had, has, 'o.c', 'm.c')} AS d,\n    {', '.join(values)}\n"
        f"  FROM (SELECT *, o FROM {target.images} o WHERE side = 'before') o"
        f" FULL JOIN (SELECT *, m FROM {target.images} m WHERE side = 'after') m\n"
        f"    ON o.run = m.run AND {target.has_key('o.c', 'm.c')}"
    )


def _composed(target: Target, *, is_stored: bool) -> str:
    """Return the query that merges a row's changes, so that each value has its first old and its last mistaken state.

    A row ``is_broken`` if other transactions wrote one of its values in between.
    """
    fields = list(enumerate(target.fields.values(), 1))
    row = f"PARTITION BY {', '.join(f'm{one.number}' for one in target.key_fields)}"
    whole = f"whole AS ({row} ORDER BY run ROWS BETWEEN UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)"
    earlier = f"earlier AS ({row} ORDER BY run ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)"

    def steps(aggregate: str, window: str) -> str:
        return f"ARRAY[{', '.join(f'{aggregate}(i) FILTER (WHERE d[{at}] OR had <> has) OVER {window}' for at, _ in fields)}]"

    numbered = (
        f"SELECT *, (row_number() OVER ({row} ORDER BY run))::int AS i FROM ({_paired(target)}) u"
        " WHERE had <> has OR true = ANY (d)"
    )
    marked = (
        f"SELECT *, {steps('min', 'whole')} AS firsts,\n    {steps('max', 'whole')} AS lasts,\n"
        f"    {steps('max', 'earlier')} AS previous\n  FROM ({numbered}) u WINDOW {whole}, {earlier}"
    )
    breaks = any_of(
        f"d[{at}] AND previous[{at}] IS NOT NULL"
        f" AND NOT {same(one, f'o{one.number}', f'pg_catalog.nth_value(m{one.number}, previous[{at}]) OVER whole')}"
        for at, one in fields
        if one in target.restored
    )
    ends = ", ".join(
        f"pg_catalog.nth_value(o{one.number}, coalesce(firsts[{at}], 1)) OVER whole AS o{one.number},"
        f" pg_catalog.nth_value(m{one.number}, coalesce(lasts[{at}], 1)) OVER whole AS m{one.number}"
        for at, one in fields
    )
    joined = (
        "SELECT i, pg_catalog.first_value(had) OVER whole AS had, pg_catalog.last_value(has) OVER whole AS has,\n"
        f"    i > 1 AND (pg_catalog.lag(has) OVER whole <> had OR had AND {breaks}) AS breaks,\n    {ends}\n"
        f"  FROM ({marked}) u WINDOW {whole}"
    )
    values, packing = "".join(f", o{one.number}, m{one.number}" for _, one in fields), ""
    if target.is_packed:
        values = "".join(f", m{one.number}" for one in target.key_fields)
        for side in "om":
            values += f", {side}::{target.images} AS {side}" if is_stored else f", {side}"
            columns = "".join(f", {side}{one.number} AS c{one.number}" for _, one in fields)
            packing += f",\n    LATERAL (SELECT 0 AS run, ''::text AS side{columns}) {side}"
    return (
        f"SELECT had, has, is_broken, {_flags(target, 'had', 'has', 'o', 'm')} AS d{values}\n"
        f"  FROM (SELECT *, bool_or(breaks) OVER ({row}) AS is_broken FROM ({joined}) u) u{packing} WHERE i = 1"
    )


def _without_key(target: Target) -> str:
    """Return the query of a keyless table's changes, as the difference of two multisets.

    An update is a deleted and an inserted row, and ``o`` and ``m`` are the same.
    """
    numbers = [one.number for one in target.fields.values()]
    values = ", whole AS o, whole AS m" if target.is_packed else "".join(f", c{n} AS o{n}, c{n} AS m{n}" for n in numbers)
    return (
        "SELECT row_number() OVER (ORDER BY side DESC, image) AS n, side = 'before' AS had, side = 'after' AS has,\n"
        f"    false AS is_broken, pg_catalog.array_fill(true, ARRAY[{len(numbers)}]) AS d{values}\n"
        "  FROM (SELECT *, row_number() OVER own > count(*) OVER (PARTITION BY image) - count(*) OVER own AS is_left\n"
        f"    FROM (SELECT *, whole, {target.text('c')} AS image FROM {target.images} whole) u\n"
        "    WINDOW own AS (PARTITION BY image, side)) u\n"
        "  WHERE is_left"
    )


def counting(target: Target) -> str:
    """Return a query of the inserted, updated and deleted rows, and of the updates of each field."""
    kinds = [
        "NOT had",
        "had AND has",
        "had AND NOT has",
        *(all_of(["had AND has", target.restores(one)]) for one in target.fields.values()),
    ]
    return f"SELECT {', '.join(f'count(*) FILTER (WHERE {kind})' for kind in kinds)} FROM {target.changes} u"
