"""Judges the transactions of a migration by what they did while they blocked writers. Pure.

Invariant: no verdict depends on a clock, so a slow machine cannot change it.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

from neon_services.compute.jobs.history.check.catalog import Relation
from neon_services.compute.jobs.history.check.trace import Step, Traced
from neon_services.compute.jobs.history.check.wording import counted, duration, listed, short, size
from neon_services.protocols.migration_check import CheckedTransaction, Finding, Level, Recorded, TouchedTable, Workload

LARGE_BYTES, BACKFILL_ROWS = 100 << 20, 100_000
_POSTGRES_EPOCH = datetime(2000, 1, 1, tzinfo=UTC)
_SHARE, _EXCLUSIVE, _ACCESS_EXCLUSIVE = 5, 7, 8
_MODES = {_SHARE: "SHARE", 6: "SHARE ROW EXCLUSIVE", _EXCLUSIVE: "EXCLUSIVE", _ACCESS_EXCLUSIVE: "ACCESS EXCLUSIVE"}
#: For each lock that a query takes, the weakest of those modes that it waits for.
_WAITS_FOR = {"AccessShareLock": _ACCESS_EXCLUSIVE, "RowShareLock": _EXCLUSIVE, "RowExclusiveLock": _SHARE}
_SHOWN_VICTIMS, _FILLING_ROWS = 3, 10_000


@dataclass(frozen=True, slots=True)
class Production:
    """The database before the migration, and the statements that run in it."""

    relations: dict[int, Relation]
    sizes: dict[int, int]
    created: dict[int, int]  #: the final sizes of the tables that the migration has made
    files: dict[int, int]  #: the relation of each file, before or after
    workload: Workload
    users: dict[int, list[tuple[Recorded, str]]]  #: by relation, the statements that lock it, with their modes

    def victims(self, locks: dict[int, int]) -> list[Recorded]:
        waiting = (
            one
            for oid, mode in locks.items()
            for one, wanted in self.users.get(oid, ())
            if mode >= _WAITS_FOR.get(wanted, _SHARE) and one.last_seen >= self.workload.since
        )
        return sorted({one.statement.id: one for one in waiting}.values(), key=lambda one: -one.calls)

    def largest_first(self, oids: Iterable[int]) -> list[int]:
        return sorted(oids, key=lambda oid: -self.sizes[oid])

    def named(self, oid: int) -> str:
        one = self.relations[oid]
        return f"the index {one.label}" if one.table != oid else f"{one.label} ({size(self.sizes[oid])})"


def _blocking(step: Step, production: Production) -> dict[int, int]:
    """Return the locks that others can notice: a table that the migration has made has no users, and a view no writers."""
    known = ((production.relations.get(oid), mode) for oid, mode in step.locks.items())
    return {one.oid: mode for one, mode in known if one and (one.kind != "m" or mode == _ACCESS_EXCLUSIVE)}


def _work(step: Step, production: Production) -> dict[int, str]:
    """Return what a statement did to each table. A scan that stopped early does not count."""
    work = {}
    for oid, rows in step.scanned.items():
        if (one := production.relations.get(oid)) and (rows < 0 or rows >= one.rows / 10):
            work[oid] = "scanned"
    tables = (oid for oid in step.rewritten if oid in production.relations and production.relations[oid].table == oid)
    return work | dict.fromkeys(tables, "rewrote")


def _strongest(locks: dict[int, int], production: Production) -> str:
    """Describe the strongest locks. Those on sequences, and on the indexes of a table that has the same lock, add little."""
    strongest, relations = max(locks.values()), production.relations
    oids = [oid for oid, mode in locks.items() if mode == strongest]
    oids = [oid for oid in oids if relations[oid].table == oid or relations[oid].table not in oids]
    oids = [oid for oid in oids if relations[oid].kind != "S"] or oids
    return f"{_MODES[strongest]} on {listed([production.named(oid) for oid in production.largest_first(oids)])}"


def _blocked(victims: list[Recorded], workload: Workload) -> list[str]:
    if not victims:
        return [f"blocks no statement that {workload.branch} has run"] * bool(workload.branch)
    rate = sum(one.calls for one in victims) / workload.seconds
    often = f"{rate:,.0f} times a second" if rate >= 2 else f"{3600 * rate:,.0f} times an hour" if rate >= 0.001 else "rarely"
    lines = [f"  {short(one.statement.text, 100)}" for one in victims[:_SHOWN_VICTIMS]]
    return [f"blocks {counted(len(victims), 'statement')}, which {workload.branch} runs {often}:", *lines]


@dataclass(slots=True)
class _Held:
    """What a transaction did from its first lock that blocks writers."""

    locks: dict[int, int] = field(default_factory=dict)
    work: dict[int, str] = field(default_factory=dict)
    seconds: float = 0
    has_timeout: bool = True
    statement: str = ""  #: that which worked on the largest table, or else took the strongest lock


def _held(traced: Traced, production: Production) -> _Held:
    held, ranked = _Held(), list[tuple[tuple[int, int, int], str]]()
    ends_us = [*(step.started_us for step in traced.steps[1:]), traced.ended_us]
    for step, end_us in zip(traced.steps, ends_us, strict=False):
        if new := _blocking(step, production):
            held.seconds = held.seconds if held.locks else round((traced.ended_us - step.started_us) / 1e6, 3)
            held.locks, held.has_timeout = held.locks | new, held.has_timeout and step.has_lock_timeout
        if held.locks and ((work := _work(step, production)) or new):
            held.work |= {oid: verb for oid, verb in work.items() if held.work.get(oid) != "rewrote"}
            largest = max(map(production.sizes.__getitem__, work), default=-1)
            ranked.append(((largest, 0 if work else max(new.values()), end_us - step.started_us), step.text))
    held.statement = max(ranked)[1] if ranked else ""
    return held


def _details(held: _Held, production: Production) -> list[str]:
    details = [f"held {_strongest(held.locks, production)} for {duration(held.seconds)}"]
    details[0] += ", without a lock_timeout" * (not held.has_timeout)
    for verb in ("rewrote", "scanned"):
        if oids := production.largest_first(oid for oid in held.work if held.work[oid] == verb):
            details.append(f"{verb} {listed(list(map(production.named, oids)))} meanwhile")
    return details


def judge(traced: Traced, production: Production) -> tuple[CheckedTransaction, Finding] | None:
    """Return the report on a transaction, or None if it does not matter."""
    held, written = _held(traced, production), Counter[int]()
    for file, rows in traced.written.items():
        if (oid := production.files.get(file, 0)) in production.relations and held.work.get(oid) != "rewrote":
            written[oid] += rows
    # Writing a tenth of a table's rows by an index takes as long as a scan.
    swept = {oid for oid, rows in written.items() if 100 < production.relations[oid].rows <= 10 * rows}
    is_large = sum(production.sizes[oid] for oid in swept) > LARGE_BYTES
    large = {oid: rows for oid, rows in written.items() if rows >= BACKFILL_ROWS or (is_large and oid in swept)}
    backfills = [f"wrote {large[oid]:,} rows of {production.named(oid)}" for oid in production.largest_first(large)[:3]]
    filled = {production.files.get(file, 0) for file, rows in traced.written.items() if rows >= _FILLING_ROWS}
    if (filled_bytes := sum(production.created.get(oid, 0) for oid in filled)) > LARGE_BYTES and held.locks:
        backfills.append(f"filled new tables ({size(filled_bytes)})")
    if not held.locks and not backfills:
        return None
    seconds = None if traced.started_us is None else round((traced.ended_us - traced.started_us) / 1e6, 3)
    victims = production.victims(held.locks)
    may_queue = not held.has_timeout and (victims or not production.workload.branch)
    level: Level = "warn" if backfills or may_queue else "note"
    if held.locks and filled_bytes + sum(production.sizes[oid] for oid in held.work.keys() | swept) > LARGE_BYTES:
        level = "fail"
    if held.locks:
        details = [*_details(held, production), *backfills, *_blocked(victims, production.workload)]
    else:
        details = [*backfills, f"held the locks of those rows for {duration(seconds) if seconds else 'less than 1 s'}"]
    tables = [
        TouchedTable(
            production.relations[oid].label,
            production.sizes[oid],
            _MODES.get(held.locks.get(oid, 0)),
            rewritten=held.work.get(oid) == "rewrote",
            scanned=oid in held.work,
            rows_written=written[oid],
        )
        for oid in production.largest_first({*held.locks, *held.work, *written})
    ]
    ended, blocked = _POSTGRES_EPOCH + timedelta(microseconds=traced.ended_us), [one.statement.id for one in victims]
    transaction = CheckedTransaction(level, traced.xid, ended, seconds, held.seconds, tables, blocked)
    return transaction, Finding(level, "lock" if held.locks else "backfill", held.statement, details)
