"""Finds the changes of a migration whose effect no plan shows, by comparing the catalogs. Pure.

A finding is "incomplete" if a statement in use may well break, and a warning if that depends on values that are seldom wrong.
"""

from collections.abc import Iterator

from neon_services.compute.jobs.history.check.catalog import Catalog
from neon_services.compute.jobs.history.check.comparison import Side
from neon_services.compute.jobs.history.check.texts import names_in
from neon_services.compute.jobs.history.check.wording import counted, listed
from neon_services.protocols.migration_check import Finding, Level, Recorded, Workload

_SEQUENCE_FUNCTIONS = frozenset({"nextval", "currval", "setval"})
_Name = tuple[str, ...]  # of a table or a routine, or of a table and its column


def _vanished(before: Catalog, after: Catalog) -> list[_Name]:
    """Return the names that SQL cannot use any more."""
    names: list[_Name] = [(name,) for name in {one.name for one in before.routines} - {one.name for one in after.routines}]
    for key, one in before.by_name.items():
        if one.table == one.oid and (other := after.by_name.get(key)) is None:
            names.append((one.name,))
        elif one.table == one.oid and other is not None:
            left = {own.name for own in other.columns if own}
            names += [(one.name, own.name) for own in one.columns if own and own.name not in left]
    return sorted(names)


def _may_use(names: set[str], vanished: list[_Name]) -> str:
    gone = [".".join(name) for name in vanished if names.issuperset(name)]
    return f"may use {listed(gone)}, which the migration removes" if gone else ""


def _of_statements(recorded: list[Recorded], workload: Workload, before: Side, after: Side) -> Iterator[Finding]:
    vanished = _vanished(before.catalog, after.catalog)
    sequences = [
        one.name for key, one in before.catalog.by_name.items() if one.kind == "S" and key not in after.catalog.by_name
    ]
    sets_path = any("search_path" in names_in(one.statement.text[:100]) for one in workload.statements)
    for one in recorded:
        old, new = (side.plans.get(one.statement.id) for side in (before, after))
        names, problems = names_in(one.statement.text), list[str]()
        level: Level = "incomplete" if one.last_seen >= workload.since else "warn"
        if old is None or old.error:
            reason = old.error if old else "it is no query, or too long" if one.statement.text else "it has no text"
            if not (doubt := _may_use(names, vanished)):
                is_foreign = not workload.is_parent and level == "incomplete" and "does not exist" in reason
                text = (
                    f"is not checked: {reason}"
                    + f", so the branch began with another schema than {workload.branch}'s" * is_foreign
                )
                yield Finding(
                    "warn" if is_foreign else "note", "unchecked", one.statement.text, [f"{text}; {counted(one.calls, 'call')}"]
                )
            problems += [f"is not checked ({reason}), and {doubt}"] * bool(doubt)
        elif new is not None and not new.error:
            if sets_path and (doubt := _may_use(names, vanished)):
                problems.append(f"may run with a search_path that its client sets, and then {doubt}")
            if sequences and names & _SEQUENCE_FUNCTIONS:
                problems.append(f"may name the sequence {listed(sequences)}, which the migration removes")
            for oid in set(old.parameters) & before.catalog.labels.keys():
                if lost := sorted(before.catalog.labels[oid] - after.catalog.labels.get(oid, before.catalog.labels[oid])):
                    problems.append(
                        f"may pass the label {listed(lost)} of {before.types[oid].name}, which the migration removes"
                    )
        yield from (Finding(level, "unchecked", one.statement.text, [text]) for text in problems)


def _of_schema(recorded: list[Recorded], before: Side, after: Side) -> Iterator[tuple[Level, str]]:
    old, new = before.catalog, after.catalog
    vanished = _vanished(old, new)
    for routine in sorted(set(old.routines) & set(new.routines), key=lambda one: one.name):
        if doubt := _may_use(names_in(routine.body) | set(routine.trigger_tables), vanished):
            yield "incomplete", f"the unchanged function {routine.name} {doubt}"
    plans = filter(None, (before.plans.get(one.statement.id) for one in recorded))
    written = {oid for plan in plans for oid, mode in plan.locks if mode == "RowExclusiveLock"}
    for table in (one for oid, one in old.by_oid.items() if oid in written and oid in new.by_oid):
        now = new.by_oid[table.oid]
        if rules := sorted(set(now.rules) - set(table.rules)):
            yield "warn", f"{table.label} gets {listed(rules)}, and the check does not know the values that are written"
        if (lost := table.partitions - now.partitions) > 0:
            yield (
                "warn" if now.partitions else "fail",
                f"{table.label} loses {counted(lost, 'partition')}, and is being written",
            )
    if dropped := sorted(old.databases - new.databases):
        yield "incomplete", f"the migration drops or renames the database {listed(dropped)}, whose statements are not checked"
    if changed := sorted(old.settings ^ new.settings):
        names = sorted({text.partition("=")[0] for text in changed})
        yield "warn", f"the migration changes the setting {listed(names)} of a role or database"


def hazards(recorded: list[Recorded], workload: Workload, before: Side, after: Side) -> list[Finding]:
    """Report the statements that could not be checked, and what may break the others without changing their plans."""
    of_schema = (Finding(level, "unchecked", "", [text]) for level, text in _of_schema(recorded, before, after))
    return [*of_schema, *_of_statements(recorded, workload, before, after)]
