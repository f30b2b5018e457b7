"""Prepares and plans a statement in a user's session, without executing it. The functions block."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import psycopg
from psycopg import errors, pq, sql

from neon_services.compute.jobs.history.check.texts import bare_results

Connection = psycopg.Connection[tuple[Any, ...]]
Node = dict[str, Any]

STATEMENT = "neon_checked"
#: The values are unknown. Without pruning, the plan has the scan of every partition, and not that of none.
GENERIC = {"plan_cache_mode": "force_generic_plan", "enable_partition_pruning": "off", "statement_timeout": "10s"}
# The workers of a parallel plan divide its cost, although they read the same pages.
_OPTIONS = (
    r"-c default_transaction_isolation=read\ committed -c default_transaction_read_only=off"
    " -c jit=off -c idle_session_timeout=0 -c idle_in_transaction_session_timeout=0 -c client_connection_check_interval=1s"
    " -c standard_conforming_strings=on -c max_parallel_workers_per_gather=0"
)
_UNSET = "SELECT name FROM pg_catalog.pg_settings WHERE source IN ('default', 'configuration file')"
_TEXT, _INTEGER = 25, 23
_GUESSES_MAX = 50
_NEXTVAL = re.compile(r"nextval\('([^']+)'::regclass\)")
_LOCKS = """SELECT relation, mode FROM pg_catalog.pg_locks
WHERE pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid() AND relation OPERATOR(pg_catalog.>=) 16384"""


@dataclass(slots=True)
class Planned:
    """A statement's plan and types, or its error."""

    error: str = ""
    is_unsupported: bool = False  #: the error is one of the read-only compute, which cannot plan on an unlogged table
    overcome: list[str] = field(default_factory=list)  #: the errors that a guess of a parameter's type has removed
    parameters: list[int] = field(default_factory=list)  #: the OIDs of their types
    results: list[tuple[str, int]] = field(default_factory=list)  #: the name and the type of each column
    plan: Node = field(default_factory=dict)
    locks: list[tuple[int, str]] = field(default_factory=list)

    @property
    def cost(self) -> float:
        return float(self.plan["Total Cost"])


def nodes_of(plan: Node) -> Iterator[Node]:
    yield plan
    for child in plan.get("Plans", ()):
        yield from nodes_of(child)


def configure(session: Connection, settings: dict[str, str]) -> None:
    for name, value in settings.items():
        session.execute("SELECT pg_catalog.set_config(%s, %s, false)", [name, value])


def connect(login: str, of_endpoint: dict[str, str], **parameters: Any) -> Connection:
    """Open a session with an endpoint's settings, which the role and the database outrank. Raises psycopg.Error."""
    session = psycopg.connect(
        login, options=_OPTIONS, client_encoding="utf8", autocommit=True, prepare_threshold=None, **parameters
    )
    open_settings = {name for (name,) in session.execute(_UNSET)} if of_endpoint else set()
    configure(session, {name: value for name, value in of_endpoint.items() if name in open_settings})
    return session


def _prepare(session: Connection, query: str, guesses: dict[int, int]) -> None:
    """Prepare by the protocol, which takes only a single statement. Raises psycopg.Error."""
    types = [guesses.get(number, 0) for number in range(1, max(guesses, default=0) + 1)]
    result = session.pgconn.prepare(STATEMENT.encode(), query.encode(), types or None)
    if result.status != pq.ExecStatus.COMMAND_OK:
        raise errors.error_from_result(result)


def _guess(error: psycopg.Error, query: str) -> dict[int, int]:
    """Return types that may remove this error. A literal had a type, which its parameter lacks."""
    if isinstance(error, errors.IndeterminateDatatype):
        return {int(number): _TEXT for number in re.findall(r"\$(\d+)", error.diag.message_primary or "")}
    if isinstance(error, errors.AmbiguousFunction):  # as in generate_series($1, $2)
        following = query[int(error.diag.statement_position or 1) - 1 :]
        return {int(number): _INTEGER for number in re.findall(r"\$(\d+)", following)[:1]}
    return dict.fromkeys(bare_results(query), _INTEGER) if isinstance(error, errors.UndefinedFunction) else {}


def explain(session: Connection, options: str, values: Sequence[str | None]) -> Node:
    """Explain the statement that ``plan`` has prepared last. Raises psycopg.Error."""
    arguments = sql.SQL("({})" if values else "{}").format(sql.SQL(", ").join(map(sql.Literal, values)))
    query = f"EXPLAIN (FORMAT JSON, {options}) EXECUTE {STATEMENT} {arguments.as_string(session)}"
    return dict(session.execute(query.encode()).fetchall()[0][0][0]["Plan"])


def _denied_sequence(session: Connection, plan: Node) -> str:
    """Return the error for a default that takes its value from a sequence of others. Only execution would find it."""
    for name in {name for node in nodes_of(plan) for value in node.get("Output", ()) for name in _NEXTVAL.findall(value)}:
        if not session.execute("SELECT pg_catalog.has_sequence_privilege(%s, 'USAGE, UPDATE')", [name]).fetchall()[0][0]:
            return f"permission denied for sequence {name}"
    return ""


def plan(session: Connection, query: str, values: Sequence[str | None] | None = None) -> Planned:
    """Plan a query for these values, or for unknown ones. Raises psycopg.Error only if the session is lost."""
    planned, guesses = Planned(), dict[int, int]()
    for _ in range(_GUESSES_MAX):
        try:
            with session.transaction(force_rollback=True):
                session.execute("DEALLOCATE ALL")
                _prepare(session, query, guesses)
                shape = session.pgconn.describe_prepared(STATEMENT.encode())
                planned.parameters = [shape.param_type(at) for at in range(shape.nparams)]
                names = [(shape.fname(at) or b"").decode(errors="replace") for at in range(shape.nfields)]
                planned.results = [(name, shape.ftype(at)) for at, name in enumerate(names)]
                planned.plan = explain(session, "VERBOSE", [None] * shape.nparams if values is None else values)
                planned.locks = session.execute(_LOCKS).fetchall()  # type: ignore[assignment]
                planned.error = _denied_sequence(session, planned.plan)
            break
        except psycopg.Error as error:
            if session.broken:
                raise
            planned.error, more = error.diag.message_primary or str(error), _guess(error, query)
            planned.is_unsupported = "unlogged relations during recovery" in planned.error
            if more.keys() <= guesses.keys():
                break
            guesses |= more
            planned.overcome.append(planned.error)
    return planned
