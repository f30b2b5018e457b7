"""Index advice: builds each candidate on a trial branch, and compares the plans with and without it. The functions block.

Invariant: the session is on the trial branch, and every change there is rolled back.
"""

from dataclasses import dataclass

import psycopg

from neon_services.compute.jobs.history.check import planner
from neon_services.compute.jobs.history.check.candidates import CANDIDATES_MAX, candidates
from neon_services.compute.jobs.history.check.planner import Connection, Planned, nodes_of
from neon_services.compute.jobs.history.check.texts import names_in, preparable
from neon_services.compute.jobs.history.check.wording import counted, printable, short, size
from neon_services.compute.jobs.history.past import Objection, Progress
from neon_services.protocols.migration_check import Advice, Candidate, Question, Workload
from neon_services.protocols.query_history import Statement

_INDEX = "neon_candidate"
_SPECIFIC = {"plan_cache_mode": "force_custom_plan", "enable_partition_pruning": "on", "statement_timeout": "10min"}
_WORSE = 1.1
# The index of a partition belongs on its root.
_TABLE = """SELECT coalesce(pg_partition_root(c.oid), c.oid)::regclass::text, relispartition
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = %s AND relname = %s"""
_BUILT = """SELECT relname, pg_relation_size(c.oid) FROM pg_class c WHERE relkind = 'i' AND xmin = xid(pg_current_xact_id())
AND c.oid >= (SELECT max(oid) FROM pg_class WHERE relname = %s)"""


@dataclass(frozen=True, slots=True)
class _Result:
    planned: Planned
    pages: int | None


class _Trial:
    def __init__(self, session: Connection, question: Question, workload: Workload) -> None:
        self._session, self._values, self._workload = session, question.values, workload
        if (query := preparable(question.text)) is None:
            raise Objection("this statement is no query, or its recorded text is cut off: give the SQL of one query instead")
        self._query = query
        planner.configure(session, planner.GENERIC)
        generic = planner.plan(session, query)
        if not generic.error and self._values is not None and len(self._values) != len(generic.parameters):
            raise Objection(f"give {counted(len(generic.parameters), 'value')}, one for each parameter of {short(query)}")
        self._values = self._values if generic.parameters else []
        self._others = dict[str, dict[Statement, float]]()
        self.before = self._run()

    def _run(self) -> _Result:
        """Plan the statement, and run it if its values are known. Raises Objection."""
        planner.configure(self._session, planner.GENERIC if self._values is None else _SPECIFIC)
        if (planned := planner.plan(self._session, self._query, self._values)).error:
            raise Objection(f"Postgres cannot plan this statement: {planned.error}")
        if self._values is None:
            return _Result(planned, None)
        try:
            with self._session.transaction(force_rollback=True):
                measured = planner.explain(self._session, "ANALYZE, BUFFERS, TIMING off", self._values)
        except psycopg.Error as error:
            raise Objection(f"the statement fails with these values: {error.diag.message_primary or error}") from None
        return _Result(planned, measured["Shared Hit Blocks"] + measured["Shared Read Blocks"])

    def _costs(self, table: str) -> dict[Statement, float]:
        """Return the estimated cost of each recorded statement that may use this table."""
        planner.configure(self._session, planner.GENERIC)
        names, costs = names_in(table), dict[Statement, float]()
        for statement in (one.statement for one in self._workload.statements):
            if names & names_in(statement.text) and (query := preparable(statement.text)):
                costs |= {} if (planned := planner.plan(self._session, query)).error else {statement: planned.cost}
        return costs

    def proposals(self) -> list[tuple[str, bool, str]]:
        """Return each candidate's table, whether that is partitioned, and its keys."""
        found = [
            (*self._session.execute(_TABLE, one[:2]).fetchall()[0], one[2]) for one in candidates(self.before.planned.plan)
        ]
        return list(dict.fromkeys(found))[:CANDIDATES_MAX]  # type: ignore[return-value]

    def prove(self, table: str, is_partitioned: bool, keys: str) -> Candidate:
        text = f"CREATE INDEX {'CONCURRENTLY ' * (not is_partitioned)}ON {table} ({keys});"
        if table not in self._others:
            self._others[table] = self._costs(table)
        with self._session.transaction(force_rollback=True):
            try:
                self._session.execute(f"SET LOCAL statement_timeout = 0; CREATE INDEX {_INDEX} ON {table} ({keys})".encode())
            except psycopg.errors.InsufficientPrivilege as error:
                raise Objection(f"{error.diag.message_primary}: name the role that owns it") from None
            except (psycopg.ProgrammingError, psycopg.DataError, psycopg.errors.ProgramLimitExceeded) as error:
                return Candidate(text, False, f"Postgres cannot build it: {error.diag.message_primary}.")
            sizes = {row[0]: row[1] for row in self._session.execute(_BUILT, [_INDEX])}
            after, costs = self._run(), self._costs(table)
        worse = [one for one, cost in self._others[table].items() if costs.get(one, 0) > _WORSE * cost]
        old, new = self.before, after
        is_used = any(node.get("Index Name") in sizes for node in nodes_of(new.planned.plan))
        candidate = Candidate(
            text, False, "", is_used, sum(sizes.values()), old.planned.cost, new.planned.cost, old.pages, new.pages, worse
        )
        _conclude(candidate, len(self._others[table]), is_partitioned)
        return candidate


def _gain(one: Candidate) -> float:
    """Return the share of the pages, or else of the estimated cost, that the index saves."""
    before, after = (one.cost_before, one.cost_after) if one.pages_before is None else (one.pages_before, one.pages_after)
    return 1 - (after or 0) / before if one.is_used and before else 0


def _conclude(one: Candidate, compared: int, is_partitioned: bool) -> None:
    one.is_advised = _gain(one) >= 0.5
    if not one.is_used:
        one.summary = "Postgres does not use it for this statement."
        return
    if one.pages_after is None:
        one.summary = f"Planned: an estimated cost of {one.cost_after:,.0f} in place of {one.cost_before:,.0f}."
    else:
        one.summary = f"Measured: {counted(one.pages_after, 'page')} in place of {one.pages_before:,}."
    one.summary += f" The index has {size(one.size_bytes or 0)}."
    if compared:
        one.summary += (
            f" Of {counted(compared, 'recorded statement')} on this table, {len(one.worse) or 'none'} got a worse plan."
        )
    else:
        one.summary += " No statement on this table is recorded, so no other plan was compared."
    one.summary += " Building it blocks writers, because a partitioned table has no CONCURRENTLY." * is_partitioned


def advise(login: str, question: Question, workload: Workload, progress: Progress) -> Advice:
    """Try the indexes that may help a statement. Raises Objection, psycopg.Error."""
    try:
        session = planner.connect(login, workload.settings)
    except psycopg.OperationalError as error:
        raise Objection(f"the role cannot log in: {str(error).rpartition('FATAL:')[2].strip()}") from None
    with session:
        progress("planning the statement")
        trial, found = _Trial(session, question, workload), []
        for table, is_partitioned, keys in trial.proposals():
            progress(f"building an index on {table} ({keys})")
            found.append(trial.prove(table, is_partitioned, keys))
    # Of indexes that save about as much, the smallest is the best.
    found.sort(key=lambda one: (not one.is_advised, bool(one.worse), -round(_gain(one), 2), one.size_bytes or 0))
    lines = []
    for place, one in enumerate(found):
        lines += [("-- Not advised: " if not one.is_advised else "-- Or: " if place else "") + one.sql, f"-- {one.summary}"]
        lines += [f"--   worse: {short(statement.text, 100)}" for statement in one.worse[:5]]
    if not any(one.is_advised for one in found):
        lines.append(
            "-- No B-tree index that was tried halves the work." if found else "-- The plan has nothing for a new B-tree index."
        )
    return Advice(found, "\n".join(map(printable, [*lines, *(f"-- Note: {text}." for text in workload.missing)])))
