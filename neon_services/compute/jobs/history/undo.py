"""Decides which tables and rows an undo has."""

from msgspec.structs import replace

from neon_services.compute.jobs.history.comparison import DDL_NOTE
from neon_services.compute.jobs.history.conflicts import Conflicts
from neon_services.compute.jobs.history.difference import Difference
from neon_services.compute.jobs.history.past import Objection, Past
from neon_services.compute.jobs.history.undo_sql import Target, script
from neon_services.compute.jobs.history.user_types import altered, user_types
from neon_services.compute.sessions import exists
from neon_services.protocols.row_history import Conflict, Order, Report

ROWS_MAX, BYTES_MAX = 250_000, 24 << 20
_SWITCHES = """
SELECT 'TRIGGER', tgname, tgenabled::text FROM pg_trigger
WHERE tgrelid = %(oid)s AND NOT tgisinternal AND tgenabled IN ('O', 'A')
UNION ALL SELECT 'RULE', rulename, ev_enabled::text FROM pg_rewrite WHERE ev_class = %(oid)s AND ev_enabled IN ('O', 'A')
"""


def _target(difference: Difference, present: Past, *, has_ddl: bool) -> Target | str:
    """Or why there is none."""
    old, new = difference.before.table, difference.after.table
    if old is None:
        return "the transaction has created it"
    if difference.gap:
        return difference.gap
    if old.extension and has_ddl:  # TimescaleDB crashes if its catalog lists a chunk that is not as it has made it
        return f"it belongs to extension {old.extension}, and may describe DDL of the transaction, which is not undone"
    if new is None and old.is_chunk:
        return f"it is a dropped chunk: copy its rows into {old.parents[0]} from a branch of that time"
    if new is not None and [one.type for one in old.columns] != [one.type for one in new.columns]:
        return "the transaction has altered its columns"
    if list(difference.before.columns) != list(difference.after.columns or difference.before.columns):
        return "the transaction has altered its columns"
    key, then = difference.result.key, new or old
    if new is None:
        now = next((table for table in present.tables if table.label == old.label), None)
        if now is None:
            return Target(old, {one.name: replace(one, is_generated=False) for one in old.columns}, key, [], is_dropped=True)
        columns = {one.name: one for one in now.columns if one.name in difference.before.columns}
    elif (now := next((table for table in present.tables if table.oid == new.oid), None)) is None:
        return "it has been dropped since"
    else:
        names = {one.number: one.name for one in new.columns}
        columns = {names[one.number]: one for one in now.columns if one.number in names}
    # A cast to another length or precision would cut values silently.
    if any(
        (columns[one.name].type_oid, columns[one.name].modifier) != (one.type_oid, one.modifier)
        for one in then.columns
        if one.name in columns
    ):
        return "the type of a column has changed since"
    return Target(now, columns, key, []) if set(key) <= columns.keys() else "its key has been dropped since"


async def _with_types(target: Target | str, difference: Difference, present: Past) -> Target | str:
    if isinstance(target, str):
        return target
    target.types = await user_types(present, target.table)
    for side in (difference.before, difference.after):
        if why := altered(await user_types(side.past, side.table), target.types):
            return why
    return target


async def _prepare_bare_table(target: Target, present: Past) -> list[str]:
    """Its schema and types may have been dropped with it. Returns notes."""
    label = target.table.label
    notes = [f"{label} returns with its rows only: no keys, defaults, indexes, policies or grants"]
    notes += (f"{label} was a partition: attach it to {parent}" for parent in target.table.ancestors[:1])
    target.lacks_schema = not await exists(present.admin, "FROM pg_namespace WHERE nspname = %s", target.table.schema)
    for name, one in target.columns.items():
        if await exists(present.admin, "WHERE to_regtype(%s) IS NULL", one.type):
            target.columns[name] = replace(one, type="text")
            notes.append(f"column {name} of {label} returns as text, because type {one.type} is gone")
    return notes


async def add_undo(report: Report, differences: list[Difference], present: Past, order: Order) -> None:
    """Raises Objection."""
    targets, notes, rows, size = [], report.notes or [], 0, 0
    lost_from, has_ddl = "", any(note.startswith(DDL_NOTE) for note in notes)
    for difference in differences:
        if isinstance(target := await _with_types(_target(difference, present, has_ddl=has_ddl), difference, present), str):
            notes.append(f"{difference.table.label} is not undone, because {target}")
            if difference.result.deleted or (difference.gap and difference.most_deleted):
                lost_from = difference.table.label
            continue
        target.has_unpaired_updates = difference.most_updated > difference.result.updated
        rows += difference.count
        target.rows, own = await difference.rows(difference.count if rows <= ROWS_MAX else 0, BYTES_MAX - size)
        size += own
        if len(target.rows) < difference.count:
            raise Objection(
                f"an undo has at most {ROWS_MAX:,} rows and {BYTES_MAX >> 20} MB: name fewer tables, or restore the branch"
            )
        if target.is_dropped:
            notes += await _prepare_bare_table(target, present)
        else:
            target.switches = await (await present.admin.execute(_SWITCHES, {"oid": target.table.oid})).fetchall()
        if target.table.is_chunk and target.switches and not order.fire_triggers:
            raise Objection(f"TimescaleDB cannot disable the triggers of {target.table.parents[0]}: use --fire-triggers")
        if not target.key and difference.result.deleted and not target.is_dropped:
            notes.append(f"{target.table.label} has no key, so a second run would insert its rows again")
        if len(target.table.columns) > len(target.columns):
            notes.append(f"{target.table.label} has newer columns, in which a row that returns gets the default")
        if difference.after.table is not None and difference.after.table.file != target.table.file:
            warning = "the undo does not repeat a conversion by ALTER COLUMN ... USING"
            notes.append(f"{target.table.label} has been rewritten or truncated since: {warning}")
        targets.append(target)
    conflicts = Conflicts(present, targets)
    await conflicts.find(lost_from)
    notes += conflicts.notes
    listed = sorted(conflicts.reasons.items())[: order.limit]
    report.conflicts = [Conflict(targets[at].table.label, why, targets[at].rows[n]) for (at, n), why in listed]
    report.conflict_count, report.notes = len(conflicts.reasons), notes
    if conflicts.reasons and not order.skip_conflicts:
        return
    for at, target in enumerate(targets):
        left = sorted(((at, n) in conflicts.late, n) for n in range(len(target.rows)) if (at, n) not in conflicts.reasons)
        target.rows, target.late = [target.rows[n] for _, n in left], sum(is_late for is_late, _ in left)
    skipped = [f"Rows that are left out for conflicts: {len(conflicts.reasons)}."] * bool(conflicts.reasons)
    title = f"Undoes the rows of transaction {order.xid} in database {order.database}, and no DDL."
    report.sql = script(
        title, notes + skipped, [target for target in targets if target.rows], fire_triggers=order.fire_triggers
    )
