"""Decides which tables an undo has, and what it must tell or ask the user."""

from collections.abc import Mapping

from msgspec.structs import replace

from neon_services.compute.jobs.history.difference import Difference
from neon_services.compute.jobs.history.past import Objection, Past, Table, quoted
from neon_services.compute.jobs.history.undo import doubts
from neon_services.compute.jobs.history.undo.catalog import Attribute, Rules, Unique, attributes_of, rules_of
from neon_services.compute.jobs.history.undo.migrations import is_widened, key_of, maybe_converted, successor_of
from neon_services.compute.jobs.history.undo.reversals import Reversals
from neon_services.compute.jobs.history.undo.sequences import Sequences
from neon_services.compute.jobs.history.undo.step import switches_of
from neon_services.compute.jobs.history.undo.target import Target
from neon_services.compute.jobs.history.undo.user_types import altered, user_types
from neon_services.compute.sessions import column, exists
from neon_services.protocols.row_history import Order

_COLUMNS_MAX = 1598  # an image has two more, and a table at most 1,600
_COMPOSED_COLUMNS_MAX = 400  # the query that composes several runs has four values for each, and at most 1,664
_DOUBTS_SHOWN = 10
_CREATED, _OTHER_COLUMNS = _INTENDED = "the transaction has created it", "it has none of the named columns"
_HAS_ROW_SECURITY = """FROM pg_class c, pg_roles r WHERE c.oid = %s::oid AND rolname = %s AND relrowsecurity
AND NOT rolsuper AND NOT rolbypassrls AND (relforcerowsecurity OR NOT pg_has_role(r.oid, relowner, 'USAGE'))"""
Fields = dict[str, Attribute]


class LeftOut(Exception):
    """The text says why a table is not undone."""


def _refuse_ddl(difference: Difference, *, has_ddl: bool) -> Table:
    """Return the table as it was before the mistake. Raises LeftOut if DDL prevents its undo."""
    old, new = difference.before.table, difference.after.table
    if old is None:
        raise LeftOut(_CREATED)
    if difference.gap:
        raise LeftOut(difference.gap)
    if old.extension and has_ddl:  # TimescaleDB crashes if its catalog lists a chunk that is not as it has made it
        raise LeftOut(f"it belongs to extension {old.extension}, and may describe DDL of the transaction, which is not undone")
    if new is None and old.is_chunk:
        raise LeftOut(f"it is a dropped chunk: copy its rows into {old.parents[0]} from a branch of that time")
    if new is not None and (
        [one.type for one in old.columns] != [one.type for one in new.columns]
        or list(difference.before.columns) != list(difference.after.columns)
    ):
        raise LeftOut("the transaction has altered its columns")
    if len(old.columns) > _COLUMNS_MAX:
        raise LeftOut(f"it has more than {_COLUMNS_MAX} columns: copy its rows from a branch of that time")
    return old


def _fields(then: Table, same: Table | None, now: Table, attributes: list[Attribute]) -> Fields:
    """Map former columns to present ones: by their numbers within one table, and by their names into another."""
    renamed = {one.number: one.name for one in same.columns} if same else {}
    by_name = {one.name: one for one in attributes}
    if same is not None and same.oid == now.oid:
        return {one.name: by_name[renamed[one.number]] for one in then.columns if one.number in renamed}
    names = {one.name: renamed.get(one.number, one.name) for one in then.columns}
    return {name: by_name[own] for name, own in names.items() if own in by_name}


async def _key(difference: Difference, fields: Fields, rules: Rules) -> Unique | None:
    """Return the unique key that finds a row of the present table, or None."""
    new = difference.after.table
    wanted = sorted(fields[name].number for name in difference.result.key)
    key = next((one for one in rules.uniques if wanted and sorted(one.key) == wanted), None)
    if key is None and wanted and new is not None:
        key = await key_of(new, difference.after.past, fields, difference.result.key, rules.uniques)
        if key is not None and not key.is_gone:  # the WAL does not tell which updates have changed the key's new columns
            difference.result.key = [name for name, one in fields.items() if one.number in key.key]
            difference.most_rekeyed = difference.most_updated
    return key


class Plan:
    def __init__(self, present: Past, order: Order) -> None:
        self.present, self.order = present, order
        self.targets: list[Target] = []
        self.notes: list[str] = []
        self.lost_from = ""  #: a table whose deleted rows do not return
        self.left_out: set[int | str] = set()  #: the OIDs and labels of tables that one of the runs cannot undo
        self.gaps: list[str] = []  #: the notes on those, unless it is right that they stay as they are
        self.doubts: list[str] = []  #: the reasons for which the result may be wrong
        self.sequences, self.reversals = Sequences(), Reversals(order)
        self._unknown_columns = {*order.columns, *order.except_columns}

    async def target_of(self, difference: Difference, *, has_ddl: bool) -> tuple[Target, Fields]:
        """Return the undo's target for a difference, and its fields by their names in that difference. Raises LeftOut."""
        old, new = _refuse_ddl(difference, has_ddl=has_ddl), difference.after.table
        then = new or old
        successor = new and await successor_of(new, difference.after.past, self.present, self.order.tables)
        same = next((one for one in self.present.tables if (one.oid == new.oid if new else one.label == old.label)), None)
        now = successor or same
        if now is None and new is not None:
            raise LeftOut("it has been dropped since")
        if now is None and await exists(self.present.admin, "WHERE to_regclass(%s) IS NOT NULL", old.label):
            raise LeftOut("a partitioned table or a view has its name now: rename that first")
        if now is not None and not now.is_logged and not self.order.live:
            raise LeftOut("it is unlogged now, so only its own endpoint can read it: use --apply")
        if now is not None and await exists(self.present.admin, _HAS_ROW_SECURITY, str(now.oid), self.order.role):
            fix = f"ALTER ROLE {quoted(self.order.role)} BYPASSRLS"
            raise LeftOut(f"it has row security now: first run {fix}, or name a role that this does not apply to")
        attributes, bare = (
            (await attributes_of(self.present, now), []) if now else await self._bare(difference.before.past, old)
        )
        fields = _fields(then, same if new else None, now or old, attributes)
        types = {}
        if now is not None:
            # A cast to another length or precision would cut values silently.
            present = {one.number: one for one in now.columns}
            kept = ((one, present[fields[one.name].number]) for one in then.columns if one.name in fields)
            if any((a.type_oid, a.modifier) != (b.type_oid, b.modifier) and not is_widened(a, b) for a, b in kept):
                raise LeftOut("the type of a column has changed since")
            types = await user_types(self.present, now)
            for side in (difference.before, difference.after):
                if why := altered(await user_types(side.past, side.table), types):
                    raise LeftOut(why)
        if not set(difference.result.key) <= fields.keys():
            raise LeftOut("its key has been dropped since")
        rules = await rules_of(self.present, now, self.order.role) if now else Rules()
        key = await _key(difference, fields, rules)
        target = Target(len(self.targets) + 1, now or old, attributes, fields, rules, key, [], types=types, is_dropped=not now)
        target.first_oid, target.doubts = old.oid, bare
        self._choose_columns(target)
        plain = [one.name for one in then.columns if not one.is_generated]
        target.lost = [name for name in plain if name not in fields or fields[name].generated]
        if now is not None and then.ancestors and not now.ancestors:
            self.notes.append(f"{now.label} has been detached since, so its rows do not show in {then.ancestors[0]}")
        if new is not None and now is not None:
            target.converted = await maybe_converted(difference.after, target, self.present)
        if successor:
            fate = f"has been renamed to {same.label}" if same else "has been dropped"
            other = f" (--table {same.label} chooses the renamed one)" if same else ""
            target.succession = f"{successor.label} {fate} since, and the undo changes the table that has its name now{other}"
            self.notes.append(target.succession)
        target = await self._enter(target)
        target.runs += 1
        target.has_updates |= difference.most_updated > 0
        target.has_deletions |= difference.most_deleted > 0
        target.unpaired_updates += difference.most_rekeyed if key else difference.most_updated
        return target, fields

    async def _bare(self, past: Past, table: Table) -> tuple[list[Attribute], list[str]]:
        """Return the columns with which a dropped table returns, and the doubts. Their types may have been dropped with it."""
        found, reasons, admin = [], await doubts.of_bare_table(table, past), self.present.admin
        for one, own in zip(await attributes_of(past, table), table.columns, strict=True):
            alone = replace(table, columns=(own,))
            why = altered(await user_types(past, alone), await user_types(self.present, alone))
            if not await exists(admin, "WHERE to_regtype(%s)::oid = %s::oid", one.type, str(own.type_oid)):
                why = f"type {one.type} is gone, or is another one now"
            if why:
                reasons.append(f"column {one.name} of {table.label} returns as text, because {why}")
                one = replace(one, type="text", base="text", modifier=-1, parts=(), has_binary_form=False)
            found.append(replace(one, generated=None, is_identity=False, collation=""))
        return found, reasons

    def _choose_columns(self, target: Target) -> None:
        """Choose the columns that the undo restores in this table. Raises LeftOut."""

        def is_named(one: Attribute, names: list[str]) -> bool:
            tables = {name: name.removesuffix(f".{one.name}") for name in names if name.endswith(f".{one.name}")}
            own = {one.name}.intersection(names) | {name for name, table in tables.items() if target.table.is_among([table])}
            self._unknown_columns -= own
            return bool(own)

        order = self.order
        named = [one for one in target.fields.values() if is_named(one, order.columns) or not order.columns]
        excepted = [one for one in target.fields.values() if is_named(one, order.except_columns) and target.key]
        target.restored = [one for one in named if one not in excepted and not one.generated]
        target.only_updates = bool(order.columns)
        if order.columns and not target.restored:
            raise LeftOut(_OTHER_COLUMNS)
        if order.columns and target.key is None:
            raise LeftOut("it has no key, so it can be undone only by whole rows")

    async def _enter(self, target: Target) -> Target:
        """Return the target that earlier transactions have made for this table, or this one. Raises LeftOut, Objection."""
        label = target.table.label
        if earlier := next((one for one in self.targets if one.table.label == label), None):
            if (list(earlier.fields.values()), earlier.key) != (list(target.fields.values()), target.key):
                raise LeftOut("its columns or its key have changed between the transactions: undo the later ones first")
            if target.key and len(target.fields) > _COMPOSED_COLUMNS_MAX:
                raise Objection(
                    f"{label} has more than {_COMPOSED_COLUMNS_MAX} columns, and other transactions have written its rows"
                    " between these: undo the later ones first, or undo a period"
                )
            return earlier
        self.targets.append(target)
        if target.is_dropped:
            admin = self.present.admin
            self.notes.append(f"{label} returns with its rows only: no keys, defaults, collations, indexes, policies or grants")
            target.lacks_schema = not await exists(admin, "FROM pg_namespace WHERE nspname = %s", target.table.schema)
        else:
            (target.pages,) = await column(self.present.admin, "SELECT pg_relation_size(%s::oid) / 8192", str(target.table.oid))
        return target

    def leave_out(self, table: Table, why: str) -> None:
        self.notes.append(f"{table.label} is not undone, because {why}")
        self.left_out |= {table.oid, table.label}
        if why not in _INTENDED:
            self.gaps.append(self.notes[-1])

    def take_whole_rows(self, target: Target, lost_keys: int) -> None:
        """Restore whole rows of this table.

        A row may have got the key of another one, so a column that stayed would stay in the wrong row.
        """
        target.lost_keys += lost_keys
        target.restored = [one for one in target.fields.values() if not one.generated]
        if self.order.columns:
            self.leave_out(target.table, "keys of its rows have changed, so it can be undone only by whole rows")

    def check_columns(self) -> None:
        """Raise Objection if a requested column is in no table. Call this after all differences were added."""
        if self._unknown_columns:
            raise Objection(f"no table that can be undone has a column {min(self._unknown_columns)}: check the name")

    def review(self) -> None:
        """Drop the tables with nothing to undo, and collect doubts and notes, once the changes are counted.

        Raises Objection.
        """
        halves = [one for one in self.targets if self.left_out & {one.table.oid, one.table.label}]
        self.lost_from = next((one.table.label for one in halves if one.counts.deleted), self.lost_from)
        for target in (one for one in self.targets if one not in halves):
            may_reuse = target.has_deletions and any(one.has_default for one in target.key_fields)
            target.has_reused_keys = may_reuse and bool(self.sequences.restarted)
            self.doubts += doubts.of_changes(target, is_live=bool(self.order.live))
        self.targets = [one for one in self.targets if one.counts.total and one not in halves]
        self.doubts += self.gaps if self.targets else ()
        if self.order.except_columns and any(one.counts.deleted or one.lost_keys for one in self.targets):
            self.notes.append("the excepted columns stay only in updated rows: a deleted or moved row returns as it was")
        if self.order.columns:
            self.notes.append("only updates of the named columns are undone, so inserted and deleted rows stay as they are")
        for target in self.targets:
            label = target.table.label
            if target.table.is_chunk and switches_of(target, fire_triggers=self.order.fire_triggers):
                raise Objection(f"TimescaleDB cannot disable the triggers of {target.table.parents[0]}: use --fire-triggers")
            if target.counts.deleted and target.newer:
                self.notes.append(f"{label} has newer columns, in which a row that returns gets the default")

    def reversing(self, sources: Mapping[int, str]) -> list[str]:
        """Return the ``Step.reversals`` for a step with these changes."""
        return list(self.reversals.sql(self.targets, sources, has_all_tables=not (self.order.tables or self.left_out)))

    def require_confirmation(self) -> None:
        """Raise Objection if the undo has doubts that the user has not confirmed."""
        reasons = list(dict.fromkeys(self.doubts))
        if reasons and not self.order.confirm:
            more = [f"and {len(reasons) - _DOUBTS_SHOWN} more, which --try --confirm lists"] * (len(reasons) > _DOUBTS_SHOWN)
            raise Objection(
                f"nothing was undone, because the result may be wrong: {'; '.join(reasons[:_DOUBTS_SHOWN] + more)}."
                " To accept that, add --confirm (confirm in the API)"
            )
        self.notes += reasons
