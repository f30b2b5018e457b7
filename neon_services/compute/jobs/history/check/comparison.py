"""Compares how Postgres prepares and plans a recorded statement before and after a migration. Pure."""

import re
import time
from dataclasses import dataclass

from neon_services.compute.jobs.history.check.catalog import Catalog, Relation, Type
from neon_services.compute.jobs.history.check.planner import Planned, nodes_of
from neon_services.compute.jobs.history.check.texts import names_in
from neon_services.compute.jobs.history.check.wording import counted, listed, size
from neon_services.protocols.migration_check import Finding, Kind, Level, Recorded, Workload

_SCAN_BYTES = 1 << 20  # a smaller table is often scanned although it has an index
_COSTLIER = 10
_NULL = re.compile(r"\(*NULL::[^$]*")


@dataclass(frozen=True, slots=True)
class Side:
    """A database before or after the migration."""

    catalog: Catalog
    types: dict[int, Type]
    plans: dict[str, Planned]  #: by the statement's ID

    def scanned(self, planned: Planned) -> dict[int, Relation]:
        tables = (self.catalog.of(node) for node in nodes_of(planned.plan) if node["Node Type"] == "Seq Scan")
        return {one.oid: one for one in tables if one}

    def indexes(self, planned: Planned) -> dict[str, list[str]]:
        """Return the indexes of a plan, by the names of their tables, which a migration may replace."""
        found = dict[str, list[str]]()
        for node in nodes_of(planned.plan):
            if (table := self.catalog.of(node)) and node["Node Type"] != "ModifyTable":
                own = nodes_of(node) if node["Node Type"] == "Bitmap Heap Scan" else [node]
                found.setdefault(table.label, []).extend(one["Index Name"] for one in own if "Index Name" in one)
        return {label: names for label, names in found.items() if names}

    def omitted(self, planned: Planned, text: str) -> dict[str, Relation]:
        """Return the NOT NULL columns that a statement inserts no value into. Planning accepts that, and execution does not."""
        found = {}
        for node in nodes_of(planned.plan):
            if node.get("Operation") == "Insert" and (table := self.catalog.of(node)):
                source = next(one for one in node["Plans"] if one["Parent Relationship"] == "Outer")
                for own, value in zip(table.columns, source.get("Output", ()), strict=False):
                    if own and own.is_required and _NULL.fullmatch(value):
                        found[own.name] = table
            elif (
                node.get("Operation") == "Merge" and (table := self.catalog.of(node)) and "insert" in (names := names_in(text))
            ):
                lacking = (own for own in table.columns if own and own.is_required and not own.has_default)
                found |= {own.name: table for own in lacking if own.name not in names}  # its plan does not show the values
        return found


def _last_run(recorded: Recorded, workload: Workload) -> str:
    hours = int(time.time() - recorded.last_seen) // 3600
    when = (
        f"{counted(hours // 24, 'day')} ago" if hours >= 48 else f"{counted(hours, 'hour')} ago" if hours else "within the hour"
    )
    return f"{workload.branch} last ran it {when}"


def _changed_types(old: Planned, new: Planned, before: Side, after: Side) -> tuple[list[str], list[str]]:
    """Return the changes of parameters whose values may not convert, and all other changes."""
    unfit, changes = list[str](), list[str]()
    for number, (one, other) in enumerate(zip(old.parameters, new.parameters, strict=True), 1):
        if (was := before.types[one]).name != (now := after.types[other]).name:
            text = f"${number} was {was.name}, and is now {now.name}"
            (changes if was.category == now.category else unfit).append(text)
    unfit = [f"{text}, which the client's values may not fit" for text in unfit]
    if [name for name, _ in old.results] != [name for name, _ in new.results]:
        return unfit[:5], [*changes[:4], "it returns other columns, so a session that has prepared it gets an error"]
    for (name, one), (_, other) in zip(old.results, new.results, strict=True):
        if before.types[one].name != after.types[other].name:
            changes.append(f"the result {name} was {before.types[one].name}, and is now {after.types[other].name}")
    return unfit[:5], changes[:5]


def _execution_error(old: Planned, new: Planned, before: Side, after: Side) -> str:
    """Return why a statement that Postgres can plan would fail, or find nothing."""
    tables = [(before.catalog.by_oid.get(oid), one) for oid, _ in new.locks if (one := after.catalog.by_oid.get(oid))]
    if empty := next((one for _, one in tables if not one.is_populated), None):
        return f"the materialized view {empty.label} is not populated"
    finds_nothing = [any(node.get("One-Time Filter") == "false" for node in nodes_of(one.plan)) for one in (old, new)]
    for was, one in tables if finds_nothing == [False, True] else ():
        if "row security" in one.rules and (was is None or was.rules != one.rules):
            return f"row security hides all rows of {one.label} from its role"
    return ""


def _lost_indexes(old: Planned, new: Planned, before: Side, after: Side, sizes: dict[int, int], text: str) -> list[str]:
    used, now, scanned = before.indexes(old), after.indexes(new), {one.label for one in before.scanned(old).values()}
    lost = [one for one in after.scanned(new).values() if one.label in used.keys() - scanned and sizes[one.oid] >= _SCAN_BYTES]
    details = [f"used {listed(used[one.label])}, and now scans {one.label} ({size(sizes[one.oid])})" for one in lost[:3]]
    gone = [name for label, names in used.items() for name in names if name not in now.get(label, ())]
    if not details and gone and new.cost > _COSTLIER * max(old.cost, 1):
        details = [f"used {listed(gone)}, and its estimated cost is now {new.cost / max(old.cost, 1):,.0f} times as high"]
    for one in lost:
        earlier = before.catalog.by_oid.get(one.oid)
        pairs = zip(earlier.columns if earlier else (), one.columns, strict=False)
        unknown = {other.name for own, other in pairs if own and other and own.has_statistics and not other.has_statistics}
        if unknown & names_in(text) or all((one.schema, name) in after.catalog.by_name for name in used[one.label]):
            details.append(f"this may pass with new statistics: end the migration with VACUUM ANALYZE {one.label}")
    return details


def compare(recorded: Recorded, workload: Workload, before: Side, after: Side, sizes: dict[int, int]) -> list[Finding]:
    """Return the findings on a statement that could be planned before. ``sizes`` has the tables that it scans after."""
    text, (old, new) = recorded.statement.text, (side.plans[recorded.statement.id] for side in (before, after))
    is_in_use, last_run = recorded.last_seen >= workload.since, _last_run(recorded, workload)
    broken: Level = "fail" if is_in_use else "warn"
    if new.is_unsupported:
        return [Finding("warn", "unchecked", text, [f"is not checked after the migration: {new.error}"])]
    if error := new.error or _execution_error(old, new, before, after):
        return [Finding(broken, "error", text, [f"{error}; {last_run}"])]
    found: list[tuple[Level, Kind, list[str]]] = []
    known = before.omitted(old, text)
    for name, table in after.omitted(new, text).items():
        problem = f"inserts no value into {table.label}.{name}, which is NOT NULL without a default"
        problem += ", unless a trigger fills it" * (may_fill := after.catalog.may_fill(table, name))
        found.append(("warn" if may_fill else broken, "error", [f"{problem}; {last_run}"] * (name not in known)))
    ambiguous = [f"{one}, unless the client sends typed values" for one in new.overcome if one not in old.overcome]
    unfit, changes = _changed_types(old, new, before, after)
    found += [("incomplete" if is_in_use else "warn", "types", unfit), ("warn", "types", ambiguous + changes)]
    found.append(("warn", "plan", _lost_indexes(old, new, before, after, sizes, text)))
    return [Finding(level, kind, text, details) for level, kind, details in found if details]
