"""The query that decides what the undo does with each change, judged by the present.

A change conflicts by itself, or because it *needs* another change that conflicts: a child needs its parent to return.
A row that has moved shows as deleted and inserted. Undoing one half would lose or double it, so each half needs the other.
"""

import itertools
from collections import defaultdict
from collections.abc import Iterator, Mapping

from neon_services.compute.jobs.history.past import quoted
from neon_services.compute.jobs.history.undo.catalog import Attribute, End, ForeignKey, Unique
from neon_services.compute.jobs.history.undo.record import Record
from neon_services.compute.jobs.history.undo.target import Target, all_of, any_of, same
from neon_services.compute.jobs.history.undo.text import literal
from neon_services.protocols.row_history import Order

CHANGED = "it has been changed or deleted since"
REFERRED = "a row of {} refers to it now"
_ORPHANED = "the row of {} that it referred to does not return"
_KEY_TAKEN = "another row has its key now"
_BETWEEN = "another transaction has written the same value between two of these"
_ROWS_FOR_A_SCAN = 0.25  # for each page of a table; fewer rows are looked up
_PAIRS_MAX = 2000  # rows, of which each is tested against each for an exclusion constraint
_DUE = "u.state IS NULL"
_NOBODY = "NULL::int, NULL::bigint"


def families_with_moves(targets: list[Target]) -> dict[str, list[Target]]:
    """Return the tables, with their partitions, in which nothing tells which old and new row belong together."""
    families, found = defaultdict(list), {}
    for target in targets:
        families[(target.table.label, *target.table.ancestors)[-1]].append(target)
    for label, members in families.items():
        left, entered = [one for one in members if one.counts.deleted], [one for one in members if one.counts.inserted]
        may_have_moved = left and entered and (len({one.number for one in left + entered}) > 1 or left[0].unpaired_updates)
        if may_have_moved or any(one.has_exchanged_keys for one in members):
            found[label] = members
    return found


class Decision:
    """The SQL that decides on an undo's changes.

    ``sources`` has the changes by a target's number, and a target without an entry is left out.
    """

    def __init__(self, targets: list[Target], sources: Mapping[int, str], lost_from: str, order: Order) -> None:
        """Prepare the decision. ``lost_from`` is a table whose deleted rows the undo does not bring back."""
        self.targets, self.sources = [one for one in targets if one.number in sources], sources
        self.records = {one.number: Record(one, order) for one in self.targets}
        self.is_referred: set[int] = set()  #: targets in which rows lose a value that a foreign key refers to
        self.neighbours: set[End] = set()  #: the tables in which Postgres locks rows, to check the undo's foreign keys
        self._moving = families_with_moves(targets)
        #: By target, the columns whose wanted values are used, and those whose present ones are.
        self._wanted_used, self._present_used = defaultdict[int, set[Attribute]](set), defaultdict[int, set[Attribute]](set)
        self._groups = itertools.count(-1, -1)  # a group of changes is needed like a change of a target with this number
        keys = list(dict.fromkeys(key for one in self.targets for key in one.rules.foreign_keys))
        #: Then the action of a foreign key cannot meet the rows that return. Otherwise children must leave their parents first.
        self.deletes_first = not any(
            any(one.counts.inserted and one.at(key.parent) for one in self.targets)
            and any(one.touches(self._columns(one, key.child)) for one in self.targets)
            for key in keys
        )
        self._needs = [need for one in self.targets for need in self._of_table(one)]
        self._needs += (need for key in keys for need in self._of_foreign_key(key))
        self._needs += (*self._of_moves(), *self._of_copies(lost_from))

    def tables(self) -> str:
        """Return the common table expressions. The last is ``decided (t, n, tid, action, reason, clashes)``."""
        found = [f"found_{one.number} AS MATERIALIZED (\n  {self._found(one)})" for one in self.targets]
        rows = " UNION ALL ".join(
            f"SELECT {one.number} AS t, n, tid, had, has, state, clashes FROM found_{one.number}" for one in self.targets
        )
        first = f"SELECT 0, 0::bigint, {_NOBODY}, '', false WHERE false"
        needs = "\n  UNION ALL ".join([first, *self._needs])
        return (
            ",\n".join(found)
            + f""",
changes AS NOT MATERIALIZED ({rows}),
needs(t, n, needed_t, needed_n, reason, is_late) AS MATERIALIZED (
  {needs}),
late AS (SELECT DISTINCT t, n FROM needs WHERE is_late),
direct AS (SELECT t, n, state AS reason FROM changes WHERE state <> ''
  UNION ALL SELECT t, n, reason FROM needs WHERE needed_t IS NULL
  UNION ALL SELECT t, n, 'another of these rows has its old value: make that constraint DEFERRABLE first' FROM needs
    WHERE is_late AND (needed_t, needed_n) IN (TABLE late)),
spread AS (SELECT t, n, reason FROM needs WHERE (needed_t, needed_n) IN (SELECT t, n FROM direct)
  UNION SELECT needs.t, needs.n, needs.reason FROM spread JOIN needs ON (needed_t, needed_n) = (spread.t, spread.n)),
skipped AS (SELECT DISTINCT ON (t, n) * FROM (SELECT *, 1 AS rank FROM direct UNION ALL SELECT *, 2 FROM spread) u
  ORDER BY t, n, rank, reason COLLATE "C"),
decided AS (SELECT t, n, tid, CASE WHEN state = '' THEN 'none' WHEN reason IS NOT NULL THEN 'skip' WHEN NOT had THEN 'delete'
    WHEN NOT has THEN 'insert' WHEN late.n IS NULL THEN 'update' ELSE 'late update' END AS action,
    coalesce(nullif(state, ''), reason) AS reason, clashes
  FROM changes LEFT JOIN skipped USING (t, n) LEFT JOIN late USING (t, n))"""
        )

    def _found(self, target: Target) -> str:
        """Return the query that joins each change with its present row.

        ``state`` is null if the change is due, empty if it is undone, or else a conflict.
        """
        has_moves = any(target in members for members in self._moving.values())
        is_whole = has_moves or target.may_pair_strangers
        compared = target.restored if is_whole or target.counts.inserted or target.counts.deleted else target.updated

        may_have_moved = has_moves or target.key is None or bool(target.table.ancestors)

        def is_still(one: Attribute, image: str) -> str:
            return same(one, f"t.p{one.number}::{one.carrier}", target.value(f"u.{image}", one), is_stored=True)

        def counts(one: Attribute) -> str:  # rows that may be paired wrongly must be unchanged as a whole
            return "true" if is_whole else target.restores(one)

        is_changed = {
            one.name: f"{counts(one)} AND NOT ({is_still(one, 'm')} OR u.had AND {is_still(one, 'o')})" for one in compared
        }
        clashes = ", ".join(f"CASE WHEN {test} THEN {literal(name)} END" for name, test in is_changed.items())
        is_back = all_of(f"(NOT {target.restores(one)} OR {is_still(one, 'o')})" for one in compared)
        newer = target.newer
        has_newer = any_of(f"pg_catalog.num_nonnulls(t.p{one.number}) > 0" for one in newer)
        in_newer = f"it has a value in a column that was added since ({', '.join(one.name for one in newer)})"
        is_identity = target.touches([one for one in target.attributes if one.is_identity]) or "false"
        wanted, present = self._wanted_used[target.number], self._present_used[target.number]
        values = "".join(f", {self._wanted(target, one)} AS w{one.number}" for one in target.attributes if one in wanted)
        values += "".join(f", t.p{one.number}" for one in target.attributes if one in present)
        has_twins = "t.twins > 1" if target.key and target.key.is_gone else "false"
        return f"""SELECT *, CASE WHEN n OPERATOR(pg_catalog.<@) {self.records[target.number].done} THEN ''
      WHEN is_broken THEN {literal(_BETWEEN)}
      WHEN has_twins THEN 'several rows have its former key now'
      WHEN NOT has THEN CASE WHEN tid IS NULL THEN NULL WHEN is_back THEN '' ELSE '{_KEY_TAKEN}' END
      WHEN tid IS NULL THEN CASE WHEN had OR {may_have_moved} THEN '{CHANGED}' ELSE '' END
      WHEN had AND is_back THEN '' WHEN clashes IS NOT NULL THEN '{CHANGED}'
      WHEN NOT had AND has_newer THEN {literal(in_newer)}
      WHEN had AND is_identity THEN 'no UPDATE can set a GENERATED ALWAYS identity: make it BY DEFAULT first' END AS state
    FROM (SELECT u.n, t.tid, u.had, u.has, u.is_broken, u.d, {is_back} AS is_back,
      CASE WHEN u.has AND t.tid IS NOT NULL AND {any_of(is_changed.values())}
        THEN pg_catalog.array_remove(ARRAY[{clashes}]::text[], NULL) END AS clashes,
      {has_twins} AS has_twins, {has_newer} AS has_newer, {is_identity} AS is_identity{values}
      FROM {self._beside_present(target)} OFFSET 0) u"""

    def _beside_present(self, target: Target) -> str:
        source, present = self.sources[target.number], target.present
        if target.key is None and target.counts.inserted and not target.is_dropped:
            rank = "row_number() OVER (PARTITION BY image) AS rank"
            images = f"SELECT *, CASE WHEN has THEN {target.text('u.m')} END AS image FROM {source} u"
            return (
                f"(SELECT *, {rank} FROM ({images}) u) u LEFT JOIN (SELECT *, {rank}\n"
                f"        FROM (SELECT *, {target.text('p')} AS image FROM {present} t) t"
                f" WHERE image IN (SELECT image FROM ({images}) u)) t USING (image, rank)"
            )
        if target.key and target.key.is_gone:
            key = ", ".join(f"p{one.number}" for one in target.key_fields)
            wanted = f"FROM {present} t WHERE EXISTS (SELECT FROM {source} u WHERE {target.has_key('t.p', 'u.m')})"
            rows = f"SELECT DISTINCT ON ({key}) *, count(*) OVER (PARTITION BY {key}) AS twins {wanted}"
            return f"{source} u LEFT JOIN ({rows}) t ON {target.has_key('t.p', 'u.m')}"
        if target.key and source == target.changes and target.counts.total > target.pages * _ROWS_FOR_A_SCAN:
            return f"{source} u LEFT JOIN {present} t ON {target.has_key('t.p', 'u.m')}"
        return target.looked_up(source)

    @staticmethod
    def _wanted(target: Target, one: Attribute) -> str:
        """Return the SQL for a column's value after the undo. A generated column is computed later, from the others."""
        if one not in target.fields.values():
            return f"CASE WHEN u.has THEN t.p{one.number} ELSE ({one.constant or 'NULL'})::{one.base} END"
        old = f"{target.value('u.o', one)}::{one.base}"
        return f"CASE WHEN {target.restores(one)} OR NOT u.has THEN {old} ELSE t.p{one.number} END"

    def _named(self, target: Target, used: list[Attribute], start: str) -> str:
        """Return the SQL of a row in which the table's own expressions can be evaluated. ``start`` is ``u.w`` or ``t.p``."""
        self._wanted_used[target.number].update(used)
        table, system = quoted(target.table.name), f"{literal(target.table.label)}::regclass::oid AS tableoid"
        values = (f"{start}{one.number}{one.collation} AS {quoted(one.name)}" for one in used)
        row = f"(SELECT {', '.join([system, *values])}) {table}"
        if start == "t.p" or not any(one.generated for one in used):
            return row
        computed = (f"({one.generated})::{one.rounding} AS " * bool(one.generated) + quoted(one.name) for one in used)
        return f"(SELECT tableoid, {', '.join(computed)} FROM {row}) {table}"

    def _writing(self, target: Target, used: list[Attribute], parts: list[str], condition: str = "true") -> str:
        """Return the SQL of the changes that give a row new values in these columns, or "". The ``parts`` are k.k0, k.k1."""
        touches = target.touches(used)
        if not touches and not target.counts.deleted:
            return ""
        keys = ", ".join(f"{part} AS k{at}" for at, part in enumerate(parts))
        return (
            f"FROM found_{target.number} u, LATERAL (SELECT {keys} FROM {self._named(target, used, 'u.w')} WHERE {condition}) k"
            f" WHERE u.had AND (NOT u.has OR {touches or 'false'})"
        )

    @staticmethod
    def _leaving(target: Target, used: list[Attribute], *, all_leave: bool = False) -> str:
        """Return the SQL of the due changes that take away a row's present values of these columns, or "" if there are none."""
        if not (touches := "true" if all_leave else target.touches(used)) and not target.counts.inserted:
            return ""
        return f"FROM found_{target.number} u WHERE {_DUE} AND u.has AND (NOT u.had OR {touches or 'false'})"

    def _of_table(self, target: Target) -> Iterator[str]:
        if target.is_dropped:
            return
        # Only Postgres knows what a returning row gets in a newer column with a computed default.
        fields = set(target.fields.values())
        known = [one for one in target.attributes if one in fields or one.generated or one.constant or not one.has_default]
        checks = [(one.numbers, {f"constraint {one.name}": one.expression}) for one in target.rules.checks]
        for one in known:
            value = f"(SELECT {quoted(one.name)} AS value) v"
            checks += (([one.number], {f"constraint {name}": f"(SELECT {sql} FROM {value})"}) for name, sql in one.checks)
        written = set(known if target.counts.deleted else target.updated)
        if required := [one for one in known if one.is_required and (one in written or one.generated)]:
            tests = {f"the NOT NULL of column {one.name}": f"pg_catalog.num_nulls({quoted(one.name)}) = 0" for one in required}
            checks.append(([one.number for one in required], tests))
        for numbers, tests in checks:
            cases = (f"WHEN NOT ({sql}) THEN {literal(f'its old values would violate {what}')}" for what, sql in tests.items())
            if rows := self._writing(target, target.using(numbers), [f"CASE {' '.join(cases)} END"]):
                yield f"SELECT {target.number}, u.n, {_NOBODY}, k.k0, false {rows} AND {_DUE} AND k.k0 IS NOT NULL"
        for publication in target.rules.publications:
            why = literal(f"publication {publication.name} needs a REPLICA IDENTITY of the table: set one first")
            is_refused = f"u.has AND CASE WHEN u.had THEN {publication.on_update} ELSE {publication.on_delete} END"
            rows = f"FROM found_{target.number} u WHERE {_DUE} AND {is_refused}"
            yield f"SELECT {target.number}, n, {_NOBODY}, {why}, false {rows}"
        for unique in target.rules.uniques:
            if unique is not target.key:
                yield from self._of_unique(target, unique)

    def _of_unique(self, target: Target, unique: Unique) -> Iterator[str]:
        """Yield the SQL that finds conflicts with a unique index.

        Postgres checks row by row, so the row that has an old value now must give it up in an earlier step.
        """
        used, number = target.using(unique.numbers or None), target.number
        if not (rows := self._writing(target, used, unique.parts, unique.condition)):
            return
        wanted, keys = f"(SELECT u.n, u.tid, u.has, k.* {rows} AND {_DUE})", [f"k{at}" for at in range(len(unique.parts))]
        clash = all_of(
            f"(p.{key} {operator} w.{key}" + f" OR p.{key} IS NULL AND w.{key} IS NULL" * unique.nulls_clash + ")"
            for key, operator in zip(keys, unique.operators, strict=True)
        )
        parts = ", ".join(f"{part} AS {key}" for part, key in zip(unique.parts, keys, strict=True))
        present = (
            f"SELECT t.tid FROM {target.present} t, LATERAL (SELECT {parts} FROM {self._named(target, used, 't.p')}"
            f" WHERE {unique.condition}) p WHERE {clash} AND t.tid IS DISTINCT FROM w.tid OFFSET 0"
        )
        leaving = self._leaving(target, used) or f"FROM found_{number} u WHERE false"
        what = f"{'a clashing' if unique.is_exclusion else 'its'} value of {unique.label}"
        yield (
            f"SELECT {number}, w.n, holder.t, holder.n, {literal(f'another row has {what} now')},"
            f" {unique.is_immediate} AND w.has AND holder.had\n    FROM {wanted} w CROSS JOIN LATERAL ({present}) p\n"
            f"    LEFT JOIN (SELECT {number} AS t, u.n, u.tid, u.had {leaving}) holder ON holder.tid = p.tid"
        )
        twice = f"SELECT {number}, w.n, {_NOBODY}, {literal(f'another of these rows would get {what} too')}, false"
        if unique.is_exclusion:
            few = f"(SELECT count(*) FROM {wanted} w) <= {_PAIRS_MAX}"
            yield f"{twice} FROM {wanted} w JOIN {wanted} p ON {clash} AND p.n <> w.n WHERE {few}"
        else:
            has_values = "true" if unique.nulls_clash else f"pg_catalog.num_nulls({', '.join(keys)}) = 0"
            counted = f"SELECT n, count(*) OVER (PARTITION BY {', '.join(keys)}) FROM {wanted} w WHERE {has_values}"
            yield f"{twice} FROM ({counted}) w WHERE count > 1"

    @staticmethod
    def _columns(target: Target, end: End) -> list[Attribute]:
        return target.using([one.number for one in target.at(end)])

    def _leaving_at(self, end: End, *, with_handed_over: bool = False) -> str:
        """Return the SQL of the keys that leave one end of a foreign key.

        A key is handed over if it stays in the table, but may then belong to another row.
        """
        found = []
        for target in (one for one in self.targets if one.at(end)):
            changes_hands = (
                with_handed_over and target.has_exchanged_keys and not set(target.at(end)).isdisjoint(target.key_fields)
            )
            if rows := self._leaving(target, self._columns(target, end), all_leave=changes_hands):
                self._present_used[target.number].update(target.at(end))
                keys = "".join(f", u.p{one.number} AS k{at}" for at, one in enumerate(target.at(end)))
                oid = f"{literal(target.table.label)}::regclass::oid"
                found.append(f"SELECT {target.number} AS t, u.n, u.had, {oid} AS oid, u.tid{keys} {rows}")
        return " UNION ALL ".join(found)

    def _writing_at(self, end: End, state: str) -> str:
        names = [quoted(name) for name in end.names]
        rows = ((one, self._writing(one, self._columns(one, end), names)) for one in self.targets if one.at(end))
        return " UNION ALL ".join(f"SELECT {one.number} AS t, u.n, k.* {own} AND {state}" for one, own in rows if own)

    def _of_foreign_key(self, key: ForeignKey) -> Iterator[str]:
        keys = [f"k{at}" for at in range(len(key.operators))]

        def joined(parents: list[str], children: list[str], operators: tuple[str, ...] = key.operators) -> str:
            return all_of(" ".join(parts) for parts in zip(parents, key.collations, operators, children, strict=True))

        def of(alias: str, names: list[str] = keys) -> list[str]:
            return [f"{alias}.{name}" for name in names]

        def lookup(end: End, condition: str) -> str:
            return f"LATERAL (SELECT t.tableoid AS oid, t.ctid AS tid FROM {end.relation} t WHERE {condition} OFFSET 0)"

        parents, children = (of("t", [quoted(name) for name in end.names]) for end in (key.parent, key.child))
        going = self._leaving_at(key.parent)
        losing, following = (self._leaving_at(end, with_handed_over=True) for end in (key.parent, key.child))
        # A child must not join another row that has taken the key of its parent.
        coming, wanting = (
            self._writing_at(key.parent, f"({_DUE} OR NOT u.has AND u.state <> '')"),
            self._writing_at(key.child, _DUE),
        )
        if losing:
            self.neighbours.add(key.child)
            self.is_referred.update(one.number for one in self.targets if one.at(key.parent))
            # A key such as 1.0 or a citext can change and stay equal.
            stays = f"(s.t, s.n) = (p.t, p.n) AND {joined(of('p'), of('s'), key.parent_operators)}"
            leaves = f"(SELECT * FROM ({losing}) p WHERE NOT EXISTS (SELECT FROM ({coming}) s WHERE {stays}))"
            rows = leaves if coming and not key.acts_on_update else f"({losing})"
            yield (
                f"SELECT p.t, p.n, {'f.t, f.n' if following else _NOBODY}, {literal(REFERRED.format(key.child.label))}, false\n"
                f"    FROM {rows} p CROSS JOIN {lookup(key.child, joined(of('p'), children))} c"
                + f"\n    LEFT JOIN ({following}) f ON (f.oid, f.tid) = (c.oid, c.tid)"
                * bool(following)
            )
        if going and coming and wanting:
            why = literal(
                f"one of these rows gets a key that equals its own, and the foreign key of {key.child.label} would act on that"
            )
            yield (
                f"SELECT p.t, p.n, {_NOBODY}, {why}, false FROM ({going}) p\n"
                f"    JOIN ({coming}) s ON {joined(of('p'), of('s'), key.parent_operators)}\n"
                f"    WHERE CASE WHEN p.had THEN {key.acts_on_update} ELSE {key.acts_on_delete and not self.deletes_first} END"
            )
        if wanting and key.is_full:
            why = literal(f"its old values would violate the MATCH FULL of its foreign key to {key.parent.label}")
            nulls = f"pg_catalog.num_nulls({', '.join(keys)})"
            yield f"SELECT t, n, {_NOBODY}, {why}, false FROM ({wanting}) c WHERE {nulls} NOT IN (0, {len(keys)})"
        if wanting:
            self.neighbours.add(key.parent)
            why = literal(_ORPHANED.format(key.parent.label))
            doubts = ["p.tid IS NULL", *["s.n IS NOT NULL"] * bool(coming), *["g.n IS NOT NULL"] * bool(going)]
            yield (
                f"SELECT c.t, c.n, {'s.t, s.n' if coming else _NOBODY}, {why}, false FROM ({wanting}) c\n"
                f"    LEFT JOIN {lookup(key.parent, joined(parents, of('c')))} p ON true"
                + f"\n    LEFT JOIN ({coming}) s ON {joined(of('s'), of('c'))}" * bool(coming)
                + f"\n    LEFT JOIN ({going}) g ON (g.oid, g.tid) = (p.oid, p.tid)" * bool(going)
                + f"\n    WHERE pg_catalog.num_nulls({', '.join(of('c'))}) = 0 AND {any_of(doubts)}"
            )
            for parent in (one for one in self.targets if one.may_pair_strangers and one.at(key.parent)):
                self._wanted_used[parent.number].update(parent.at(key.parent))
                wanted = [f"u.w{one.number}" for one in parent.at(key.parent)]
                yield (
                    f"SELECT c.t, c.n, {parent.number}, u.n, {why}, false FROM ({wanting}) c\n"
                    f"    JOIN found_{parent.number} u ON u.had AND u.has AND {joined(wanted, of('c'))}"
                )

    def _of_moves(self) -> Iterator[str]:
        for (label, members), group in zip(self._moving.items(), self._groups, strict=False):
            why = literal(f"no stable key pairs the old and new rows of {label}, and another of them has a conflict")
            for number in (one.number for one in members if one.number in self.sources):
                yield f"SELECT {group}, 0, {number}, n, '', false FROM found_{number}"
                yield f"SELECT {number}, n, {group}, 0, {why}, false FROM found_{number}"

    def _of_copies(self, lost_from: str) -> Iterator[str]:
        """Yield the SQL that protects inserted copies of deleted rows.

        An inserted row may be the only copy of a deleted one, as in an archive, which may have a key of its own.
        """
        groups: dict[tuple[str, ...], int] = {}
        origins = [one for one in self.targets if one.counts.deleted]

        def digest(target: Target, image: str, names: tuple[str, ...]) -> str:
            values = ", ".join(target.value(f"u.{image}", target.fields[name]) for name in names)
            return f"pg_catalog.hashtextextended(ROW({values})::text, 0)"

        for target in (one for one in self.targets if one.counts.inserted):
            inserted = f"FROM {self.sources[target.number]} u WHERE NOT had"
            if lost_from:
                why = f"it may be the only copy of a row of {lost_from}: to delete it anyway, name only the other tables"
                yield f"SELECT {target.number}, n, {_NOBODY}, {literal(why)}, false {inserted}"
            key = tuple(name for name, one in target.fields.items() if one in target.key_fields)
            shared = {}
            for origin in origins:
                names = tuple(name for name in target.fields if name in origin.fields and name not in key) or key
                if names and set(names) <= origin.fields.keys():
                    shared[names] = (origin.table.label, *origin.table.ancestors)[-1]
            for names, label in shared.items():
                group, why = (
                    groups.setdefault(names, next(self._groups)),
                    f"it is a copy of a row of {label} that does not return",
                )
                yield f"SELECT {target.number}, n, {group}, {digest(target, 'm', names)}, {literal(why)}, false {inserted}"
        for (names, group), origin in itertools.product(groups.items(), origins):
            if set(names) <= origin.fields.keys():
                deleted = f"FROM {self.sources[origin.number]} u WHERE NOT has"
                yield f"SELECT {group}, {digest(origin, 'o', names)}, {origin.number}, n, '', false {deleted}"
