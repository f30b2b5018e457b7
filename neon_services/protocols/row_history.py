"""What a control plane tells the job that reads the history of rows, and what that reports. See docs/use/undo.md."""

from datetime import datetime
from typing import Annotated, Any, Literal

from msgspec import Struct

from neon_services.ground.validation import about
from neon_services.protocols.migration_check import Advice, Check, Question, Workload

JOB_PREFIX = "history-"
REPORT_FILE = "report.json"
REPORT_BYTES_MAX = 64 << 20
TIMEOUT_S, LIVE_TIMEOUT_S = 900.0, 6 * 3600.0
LIVE_PORT = 1  #: the port in the name of the Unix socket in the job's directory, which the agent connects to ``Live``

Row = dict[str, str | None]


class Source(Struct):
    """A timeline that the job may read."""

    spec: dict[str, Any]  #: the specification of a replica of the timeline
    first_lsn: int  #: where its own WAL begins


class Moment(Struct, frozen=True):
    timeline: str
    lsn: int


class Stretch(Struct):
    """The commits of a timeline that end after ``start``, up to ``end``."""

    timeline: str
    start: int
    end: int


class Live(Struct):
    """The primary to which the job applies an undo. It logs in as the order's role."""

    branch: str
    host: str
    port: int
    password: str
    in_batches: bool = False


class Order(Struct):
    """The history job's order, in ``spec.history``."""

    #: "take_back" is an undo with the fields from ``commits`` on.
    kind: Literal["transactions", "transaction", "undo", "take_back", "diff", "columns", "check", "advise"]
    sources: dict[str, Source]
    before: Moment  #: if the order is about one transaction, the start of its commit record
    after: Moment  #: if the order is about one transaction, the present of its branch
    stretches: list[Stretch] = []  #: all WAL between ``before`` and ``after``
    fork: Moment | None = None  #: their common ancestor, if each has commits that the other lacks
    xid: int = 0
    database: str = ""
    role: str = ""
    may_reach_host: bool = False
    tables: list[str] = []
    limit: int = 0
    skip_conflicts: bool = False
    fire_triggers: bool = False
    notes: list[str] = []
    commits: list[tuple[int, int]] = []  #: xid and LSN, instead of ``xid``. With neither, an undo has the whole stretch.
    columns: list[str] = []
    except_columns: list[str] = []
    live: Live | None = None
    confirm: bool = False  #: the user accepts the doubts about an undo
    workload: Workload | None = None  #: of "check" and "advise"
    is_database_named: bool = False  #: so the user of "check" knows that others are not checked
    question: Question | None = None  #: of "advise"

    def moment_at(self, lsn: int) -> Moment:
        """Return the LSN with the timeline that has the record which begins there.

        This is for a listed period, whose stretches continue each other.
        """
        return Moment(next((one.timeline for one in self.stretches if lsn < one.end), self.after.timeline), lsn)

    @property
    def subject(self) -> str:
        """Describe in words what an undo reverts."""
        return f"transaction {self.xid}" if self.xid else f"{len(self.commits)} transactions" if self.commits else "a period"


class Counts(Struct):
    table: str
    inserted: int = 0
    updated: int = 0
    deleted: int = 0


class WrittenTable(Counts):
    replaced: Annotated[bool, about("It was dropped, truncated or rewritten. Those rows are not counted.")] = False


class Transaction(Struct):
    id: str
    xid: int
    committed_at: datetime
    rows: Annotated[int, about("A row that it has written twice counts twice.")]
    tables: list[WrittenTable]
    ddl: bool
    partial: Annotated[bool, about("It began before the WAL that could be read, so it may have written more.")]


class RowChange(Struct):
    before: Annotated[Row | None, about("By column, as text. Null for an inserted row.")]
    after: Annotated[Row | None, about("Null for a deleted row.")]


class ChangedTable(Counts):
    key: Annotated[list[str], about("Without a key, an update is a deleted and an inserted row.")] = []
    rows: Annotated[list[RowChange], about("Up to the limit.")] = []
    pages_read: int = 0


class UndoneTable(Counts):
    """The rows that the mistake has inserted, updated and deleted, and what the undo does with them."""

    columns: Annotated[dict[str, int], about("For each column, the updated rows in which it is restored.")] = {}
    undone: int = 0
    already_undone: int = 0
    skipped: Annotated[int, about("For conflicts.")] = 0

    @property
    def total(self) -> int:
        return self.inserted + self.updated + self.deleted


class Conflict(Struct):
    table: str
    reason: str
    row: Annotated[RowChange, about("The old and the mistaken values.")]
    present: Annotated[Row | None, about("The row that has this key now.")] = None
    columns: Annotated[list[str], about("Those that have been changed since.")] = []


class Report(Struct, omit_defaults=True):
    transactions: list[Transaction] | None = None
    tables: list[ChangedTable] | None = None
    notes: Annotated[list[str] | None, about("DDL, and all else that was not compared or cannot be undone.")] = None
    undo: list[UndoneTable] | None = None
    applied_to: Annotated[str | None, about("The branch on which the undo is committed. Absent if conflicts forbade that.")] = (
        None
    )
    conflict_count: int | None = None
    conflicts: Annotated[list[Conflict] | None, about("Up to the limit.")] = None
    sql: Annotated[str | None, about("The undo, as one transaction. Absent with conflicts; empty without rows.")] = None
    check: Check | None = None
    advice: Advice | None = None
    columns: Annotated[str | None, about("Internal.")] = None


class Status(Struct, omit_defaults=True):
    id: str
    state: Literal["running", "finished", "failed"]
    progress: str = ""
    error: str = ""
    result: Report | None = None


def transaction_id(xid: int, commit: Moment) -> str:
    """Return a unique ID of a transaction. After a restore, an xid and an LSN can each occur twice in a branch's history."""
    return f"{xid}-{commit.timeline[:6]}-{commit.lsn:x}"
