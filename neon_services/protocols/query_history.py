"""The history of queries, waits and locks: what a compute records, what its agent keeps, and what the API answers.

Times between the services are seconds since 1970. See docs/use/why-slow.md.
"""

from datetime import datetime
from typing import Annotated, Literal

from msgspec import Meta, Struct

from neon_services.ground.validation import about

SLICE_S = 10  #: samples are summed over slices of this length
READING_S = 300  #: the longest time between two readings of pg_stat_statements
KEPT_S, TEXTS_KEPT_S = 7 * 86400, 35 * 86400
TEXT_CHARACTERS = 32 << 10
RECORDS_BYTES_MAX = 16 << 20
STATEMENTS_MAX = 20_000  #: in one answer of an agent
FULL = "pg_stat_statements has been full or reset, so some calls and rare statements may be missing"
OTHERS = "0" * 12  #: the ID under which the less busy statements of a slice are summed

_Amount = Annotated[int, Meta(ge=0, lt=1 << 48)]
_Name = Annotated[str, Meta(max_length=128)]
_Id = Annotated[str, Meta(pattern="^[0-9a-f]{12}$")]
Span = tuple[int, int]  #: without its end
Order = Literal["total", "mean", "calls", "slower"]


class Statement(Struct, frozen=True):
    """A statement of one role in one database, without its literals and comments."""

    id: _Id
    database: _Name
    role: _Name
    text: Annotated[str, Meta(max_length=TEXT_CHARACTERS, description="Empty for a superuser's statement.")]


class Block(Struct, array_like=True):
    """A transaction that has blocked the sessions which ran one statement."""

    start: _Amount
    end: _Amount
    pid: _Amount  #: 0: a prepared transaction
    began: _Amount  #: when the transaction began, which tells the transactions of one process apart
    application: _Name
    state: _Name
    statement: _Id
    is_waiting: bool  #: the blocker waits for a lock itself
    waiter_pid: _Amount  #: 0 unless the waiter blocks others
    waiter_application: _Name
    waiter_statement: _Id
    mode: _Name
    count: _Amount = 0  #: the most waiters at one time


class Counters(Struct, array_like=True):
    """What a statement has added to pg_stat_statements."""

    statement: _Id
    calls: _Amount
    microseconds: _Amount
    rows: _Amount
    pages: _Amount


class Reading(Struct, array_like=True):
    start: _Amount
    end: _Amount
    counters: list[Counters]
    is_full: bool = False  #: pg_stat_statements may have evicted statements before they were read, or was reset


class Records(Struct, omit_defaults=True):
    """What a compute has recorded since its agent last asked. A superuser can forge it."""

    sampled: list[tuple[_Amount, _Amount]] = []
    waits: list[tuple[_Amount, _Name, _Id, _Amount]] = []  #: the slice, the wait, the statement, and the number of samples
    blocks: list[Block] = []
    readings: list[Reading] = []
    seen: list[Statement] = []  #: from pg_stat_activity, which cuts a long text
    counted: list[Statement] = []  #: from pg_stat_statements


class Run(Struct, array_like=True):
    """The time for which an endpoint has run on a host."""

    start: int
    end: int | None  #: None: it still runs
    moves: int  #: how often the endpoint had changed its host by then


class Question(Struct):
    """What a control plane asks an agent about a period."""

    #: "recorded" has the calls of the period, and all statements of the database that have run in the last 35 days.
    kind: Literal["activity", "counters", "recorded", "texts"]
    start: int = 0
    end: int = 0
    step_s: Annotated[int, Meta(ge=1)] = SLICE_S
    database: str = ""
    ids: list[_Id] = []
    prefix: str = ""  #: "recorded" also has the statements whose IDs begin so, even if only samples have seen them


class Excerpt(Struct):
    """An agent's part of a period. Each kind of question fills only the fields that it needs."""

    runs: list[Run] = []
    recording_since: int = 0  #: from then on, the host has recorded every run
    covered: list[Span] = []  #: by samples, or by readings
    series: list[tuple[int, str, int]] = []  #: the step, the wait, and the number of samples
    waits: list[tuple[str, str, int]] = []  #: the wait, the statement, and the number of samples
    blocks: list[Block] = []
    counters: list[Counters] = []
    last_seen: dict[str, int] = {}
    statements: list[Statement] = []
    was_full: bool = False  #: in some reading
    is_cut: bool = False  #: a list has reached its limit


# -- the public API


class TimeRange(Struct):
    since: datetime
    until: datetime


class WaitPoint(Struct):
    time: Annotated[datetime, about("The beginning of the step.")]
    waits: Annotated[dict[str, float], about("The mean number of busy backends by wait, over the seconds that are no gap.")]


class Busy(Struct):
    backends: Annotated[float, about("The mean number, over the seconds of the period that are no gap.")]
    seconds: Annotated[int, about("Summed over those backends.")]
    wait: Annotated[str, about("CPU, or Postgres's TYPE:EVENT.")]
    statement: Statement


class LockingSession(Struct):
    depth: Annotated[int, about("0 for the first blocker. Any other session waits for the last one before it of less depth.")]
    count: Annotated[int, about("The most sessions that ran this statement and waited at one time.")]
    pid: Annotated[int | None, about("Null for a prepared transaction, and for sessions that block no other.")]
    application: str
    state: Annotated[str, about("As in pg_stat_activity, or `prepared transaction`, or `waiting for` a row or a lock mode.")]
    statement: Annotated[Statement, about("For an idle transaction, its last statement.")]


class PileUp(TimeRange):
    sessions: list[LockingSession]


class History(TimeRange):
    endpoint_id: str
    gaps: Annotated[list[TimeRange], about("Nothing is known of these times.")]
    notes: Annotated[list[str], about("What was left out, and why.")]


class Activity(History):
    suspended: list[TimeRange]
    step_seconds: int
    points: Annotated[list[WaitPoint], about("Oldest first. A step without a busy backend has none.")]
    busiest: list[Busy]
    pile_ups: Annotated[list[PileUp], about("Those in which sessions waited longest come first.")]


class Figures(Struct):
    calls: int
    total_ms: Annotated[float, about("Of execution. A wait for a table's lock usually precedes that: see the activity.")]
    mean_ms: float
    rows: int
    pages: Annotated[int, about("Accesses to shared buffers, whether hits or misses.")]


class Query(Figures):
    statement: Statement
    previous: Annotated[Figures | None, about("In the period of the same length before. Null without a call.")]


class Queries(History):
    queries: list[Query]
