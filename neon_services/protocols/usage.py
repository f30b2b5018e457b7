"""What compute agents and pageservers report to control planes about usage and health."""

import operator
from collections.abc import Callable
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import astuple

from neon_services.ground.validation import about

AMOUNT_MAX = 2.0**63
METERS_PER_PAGE = 10_000
METER_LIFE_S = 7 * 86400  #: an agent drops a meter that has not advanced for this long
HISTORY_HOURS = 7 * 24  #: how long metrics are kept
LOG_LINES_MAX = 1000
LOG_CURSOR = r"\A[0-9a-f]{8}-[0-9]{1,15}\Z"

Amount = Annotated[float, Meta(ge=0, le=AMOUNT_MAX)]
Count = Annotated[int, Meta(ge=0)]
Time = Annotated[float, Meta(ge=0, lt=1 << 33)]
_Id = Annotated[str, Meta(max_length=64)]


class Counters(Struct, frozen=True, omit_defaults=True):
    """Quantities that only grow."""

    active_s: Amount = 0
    unit_s: Amount = 0  #: active time, multiplied by compute units
    cpu_s: Amount = 0
    sent_bytes: Amount = 0
    written_bytes: Amount = 0

    def _combine(self, other: "Counters", how: Callable[[float, float], float]) -> "Counters":
        return Counters(*(min(max(value, 0), AMOUNT_MAX) for value in map(how, astuple(self), astuple(other))))

    def plus(self, other: "Counters") -> "Counters":
        """Return the sum of each counter."""
        return self._combine(other, operator.add)

    def beyond(self, other: "Counters") -> "Counters":
        """Return the difference of each counter, or 0 where ``other`` is ahead."""
        return self._combine(other, operator.sub)

    def at_least(self, other: "Counters") -> "Counters":
        """Return the maximum of each counter."""
        return self._combine(other, max)


class Meter(Struct, frozen=True):
    """The totals that one source has counted for a branch. A source that starts again from 0 uses a new meter ID."""

    project: _Id
    branch: _Id
    counters: Counters
    changed_at: Time


class Disk(Struct):
    """The file system of a node's data."""

    free_bytes: Count
    total_bytes: Count


class HostUsage(Struct):
    """``GET /v1/usage`` of a compute agent."""

    meters: dict[Annotated[str, Meta(pattern=r"\A[0-9a-f]{16}\Z")], Meter]  #: by an ID that no timeline can have
    disk: Disk


class Sample(Struct):
    """An endpoint in the interval that ends at ``time``; None where unknown."""

    time: Time
    cpu_cores: Annotated[Amount | None, about("The average in the interval.")]
    memory_bytes: Count | None
    connections: Count | None
    cache_hit_ratio: Annotated[
        Annotated[float, Meta(ge=0, le=1)] | None, about("The share of block accesses that shared buffers served.")
    ]
    lag_bytes: Annotated[Count | None, about("WAL that the pageserver has not received, or a replica not replayed.")]
    cpu_limit_cores: Annotated[Amount | None, about("Its maximum compute units at that time.")] = None
    memory_limit_bytes: Annotated[Count | None, about("The memory of those units.")] = None
    connections_limit: Annotated[Count | None, about("Postgres's max_connections.")] = None
    local_cache_hit_ratio: Annotated[
        Annotated[float, Meta(ge=0, le=1)] | None, about("Of the other accesses, the share that needed no pageserver.")
    ] = None
    working_set_bytes: Annotated[Count | None, about("Distinct pages read past shared buffers in 5 to 10 minutes.")] = None
    cache_limit_bytes: Annotated[Count | None, about("How much the local cache can keep.")] = None
    rows_per_second: Annotated[Amount | None, about("Inserted, updated and deleted.")] = None
    deadlocks: Annotated[Count | None, about("In the interval.")] = None
    size_bytes: Annotated[Count | None, about("The branch's logical size. Only a primary knows it.")] = None
    held_back: Annotated[bool, about("It waited for its CPU limit while its host had an idle core.")] = False


class Samples(Struct):
    """A series of samples, oldest first."""

    interval_seconds: Count
    samples: list[Sample]


class LogPage(Struct):
    """Lines of an endpoint's log, oldest first. The cursor leads to older ones."""

    lines: list[str]
    cursor: Annotated[str, Meta(pattern=LOG_CURSOR)] | None = None


class TimelineUsage(Struct, frozen=True):
    """The usage of one timeline on its pageserver."""

    start_lsn: int  #: where its own WAL begins
    cutoff_lsn: int  #: where its retained WAL begins
    uploaded_lsn: int
    last_lsn: int
    stored_bytes: int
    logical_bytes: int | None = None
    logical_lsn: int = 0  #: the LSN at which ``logical_bytes`` was measured
    lost_objects: int = 0  #: missing from the bucket or corrupt there, and not repaired


class DrillResult(Struct):
    """The outcome of a recovery drill."""

    finished_at: Time
    passed: bool
    summary: str


class PageserverUsage(Struct):
    """``POST /v1/usage`` of a pageserver."""

    tenants: dict[str, dict[str, TimelineUsage]]
    disk: Disk
    drill: DrillResult | None
    cursor: str = ""  #: see differences.py
    is_partial: bool = False
