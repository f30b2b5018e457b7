"""The orders and reports of the migration check and of index advice, which are jobs of ``row_history.py``."""

from datetime import datetime
from typing import Annotated, Literal

from msgspec import Struct

from neon_services.ground.validation import about
from neon_services.protocols.query_history import Statement

#: Worst first. A note does not change the verdict, and neither does a warning.
Level = Literal["fail", "incomplete", "warn", "note"]
Kind = Literal["lock", "backfill", "error", "types", "plan", "unchecked"]


class Recorded(Struct):
    """A statement from the query history."""

    statement: Statement
    calls: int
    last_seen: int


class Workload(Struct):
    """The statements that a branch has run in one database."""

    branch: str = ""  #: its name; empty if only locks are checked
    statements: list[Recorded] = []
    since: int = 0  #: a statement that has last run before this time causes a warning at most
    seconds: int = 1  #: for which the calls were counted
    missing: list[str] = []  #: why statements may be missing
    is_parent: bool = True  #: the checked history begins with this branch's data
    was_full: bool = False  #: pg_stat_statements may have evicted rare statements before they were recorded
    settings: dict[str, str] = {}  #: of the branch's planner


class Question(Struct):
    """The statement for which an index is wanted."""

    text: str
    values: list[str | None] | None = None


class Finding(Struct):
    level: Level
    kind: Kind
    statement: Annotated[str, about("Without its literals. Empty if the finding is about no single statement.")]
    details: list[str]


class TouchedTable(Struct):
    table: Annotated[str, about("Its name before the migration. For a lock on an index, the index's name.")]
    size_bytes: Annotated[int, about("Before the migration, with TOAST and without indexes.")]
    lock: Annotated[str | None, about("The strongest, such as ACCESS EXCLUSIVE. Null for those that block no writer.")] = None
    rewritten: bool = False
    scanned: Annotated[bool, about("While the transaction held such a lock on this or another table.")] = False
    rows_written: int = 0


class CheckedTransaction(Struct):
    level: Level
    xid: Annotated[int, about("0 if it wrote nothing.")]
    committed_at: datetime
    seconds: Annotated[float | None, about("Its duration. Null for one that took under a second and no strong lock.")]
    locked_seconds: Annotated[float, about("From its first lock that blocks writers to its end.")]
    tables: list[TouchedTable]
    blocked: Annotated[list[str], about("The IDs of the recorded statements that would wait for it, most calls first.")]


class Check(Struct):
    verdict: Literal["pass", "fail", "incomplete"]
    findings: Annotated[list[Finding], about("Worst first.")]
    transactions: Annotated[list[CheckedTransaction], about("Those with strong locks or large writes, worst first.")]
    statements: Annotated[int, about("Recorded ones, without those that name no table by their kind, such as COMMIT.")]
    checked_statements: int
    checked_calls: Annotated[float | None, about("Their share of the calls, from 0 to 1. Null without a recorded call.")]
    text: Annotated[str, about("The findings up to the limit, for a terminal.")] = ""
    markdown: Annotated[str, about("The same, for a pull request.")] = ""


class Candidate(Struct):
    sql: str
    is_advised: bool
    summary: Annotated[str, about("The result in a few sentences.")]
    is_used: Annotated[bool, about("The statement's plan uses the index.")] = False
    size_bytes: int | None = None
    cost_before: float | None = None
    cost_after: float | None = None
    pages_before: Annotated[int | None, about("Null without values, because the statement is then only planned.")] = None
    pages_after: int | None = None
    worse: Annotated[list[Statement], about("Recorded statements whose plans became worse.")] = []


class Advice(Struct):
    candidates: Annotated[list[Candidate], about("Best first.")]
    text: Annotated[str, about("The same, for a terminal.")]
