"""Compares how Postgres prepares and plans a recorded statement before and after a migration. Pure."""

import re
import time
from dataclasses import dataclass

from neon_services.compute.jobs.history.check.catalog import Catalog, Relation
from neon_services.compute.jobs.history.check.planner import Planned, nodes_of
from neon_services.compute.jobs.history.check.wording import counted, listed, size
from neon_services.protocols.migration_check import Finding, Kind, Level, Recorded, Workload

_SCAN_BYTES = 1 << 20  # a smaller table is often scanned although it has an index
_COSTLIER = 10
_NULL = re.compile(r"\(*NULL::[^$]*")


@dataclass(frozen=True, slots=True)
class Side:
    """A database before or after the migration."""

    catalog: Catalog
    types: dict[int, str]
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

    def omitted(self, planned: Planned) -> dict[str, Relation]:
        """Return the NOT NULL columns that a statement inserts no value into. Planning accepts that, and execution does not."""
        found = {}
        for node in nodes_of(planned.plan):
            if node.get("Operation") == "Insert" and (table := self.catalog.of(node)):
                source = next(one for one in node["Plans"] if one["Parent Relationship"] == "Outer")
                for own, value in zip(table.columns, source.get("Output", ()), strict=False):
                    if own and own.is_required and _NULL.fullmatch(value):
                        found[own.name] = table
        return found


def _last_run(recorded: Recorded, workload: Workload) -> str:
    hours = int(time.time() - recorded.last_seen) // 3600
    when = (
        f"{counted(hours // 24, 'day')} ago" if hours >= 48 else f"{counted(hours, 'hour')} ago" if hours else "within the hour"
    )
    return f"{workload.branch} last ran it {when}"


def _changed_types(old: Planned, new: Planned, before: Side, after: Side) -> list[str]:
    changes = []
    for number, (one, other) in enumerate(zip(old.parameters, new.parameters, strict=True), 1):
        if before.types[one] != after.types[other]:
            changes.append(f"${number} was {before.types[one]}, and is now {after.types[other]}")
    if [name for name, _ in old.results] != [name for name, _ in new.results]:
        return [*changes, "it returns other columns, so a session that has prepared it gets an error"]
    for (name, one), (_, other) in zip(old.results, new.results, strict=True):
        if before.types[one] != after.types[other]:
            changes.append(f"the result {name} was {before.types[one]}, and is now {after.types[other]}")
    return changes[:5]


def _lost_indexes(old: Planned, new: Planned, before: Side, after: Side, sizes: dict[int, int]) -> list[str]:
    used, now, scanned = before.indexes(old), after.indexes(new), {one.label for one in before.scanned(old).values()}
    lost = [one for one in after.scanned(new).values() if one.label in used.keys() - scanned and sizes[one.oid] >= _SCAN_BYTES]
    details = [f"used {listed(used[one.label])}, and now scans {one.label} ({size(sizes[one.oid])})" for one in lost[:3]]
    gone = [name for label, names in used.items() for name in names if name not in now.get(label, ())]
    if not details and gone and new.cost > _COSTLIER * max(old.cost, 1):
        details = [f"used {listed(gone)}, and its estimated cost is now {new.cost / max(old.cost, 1):,.0f} times as high"]
    for one in lost:
        earlier = before.catalog.by_oid.get(one.oid)
        pairs = zip(earlier.columns if earlier else (), one.columns, strict=False)
        if any(own and other and own.has_statistics and not other.has_statistics for own, other in pairs):
            details.append(f"this is uncertain, because {one.label} has lost statistics: end the migration with ANALYZE")
    return details


def compare(recorded: Recorded, workload: Workload, before: Side, after: Side, sizes: dict[int, int]) -> list[Finding]:
    """Return the findings on a statement that could be planned before. ``sizes`` has the tables that it scans after."""
    old, new = before.plans[recorded.statement.id], after.plans[recorded.statement.id]
    broken: Level = "fail" if recorded.last_seen >= workload.since else "warn"
    found: list[tuple[Level, Kind, list[str]]] = []
    if error := next((one for one in new.overcome if one not in old.overcome), new.error):
        found.append((broken, "error", [f"{error}; {_last_run(recorded, workload)}"]))
    else:
        known = before.omitted(old)
        for name, table in after.omitted(new).items():
            if name not in known:
                text = f"inserts no value into {table.label}.{name}, which is NOT NULL without a default"
                text += ", unless a trigger fills it" * table.has_insert_trigger
                found.append(
                    ("warn" if table.has_insert_trigger else broken, "error", [f"{text}; {_last_run(recorded, workload)}"])
                )
        found.append(("warn", "types", _changed_types(old, new, before, after)))
        found.append(("warn", "plan", _lost_indexes(old, new, before, after, sizes)))
    return [Finding(level, kind, recorded.statement.text, details) for level, kind, details in found if details]
