"""The counters and SLRU segments of one server, checked against its own past.

The values differ between the sides, so these are rules instead of comparisons. They are applied to the stock server too: a rule
that stock Postgres breaks is a fault of the test.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from neon_services.wal.control_data import CheckPoint
from tests.oracles.differential.difference import Difference
from tests.oracles.differential.server import Server
from tests.oracles.differential.xids import NEXT_XID, ordinal

_WRAP = 2**32
_FIRST_USER_OID = 16384
_NOW = f"""
select {NEXT_XID}, (1 + mxid_age('1')::bigint + {_WRAP}) % {_WRAP}, pg_current_snapshot()::text,
       current_setting('track_commit_timestamp')::bool,
       array(select slru || '/' || segment
             from unnest(array['pg_xact', 'pg_multixact/offsets', 'pg_multixact/members', 'pg_commit_ts']) slru,
                  pg_ls_dir(slru) segment)
"""
_STARTED = (
    "select next_xid, next_multixact_id::text::bigint, next_multi_offset::text::bigint, next_oid from pg_control_checkpoint()"
)
#: Postgres may forget the multixacts before every datminmxid.
_MEMBERS = """
select id, (select string_agg(xid || ' ' || mode, ', ') from pg_get_multixact_members(id::text::xid))
from unnest(%s::bigint[]) id
where mxid_age(id::text::xid) between 1 and (select max(mxid_age(datminmxid)) from pg_database)
"""


def distance(earlier: int, later: int) -> int:
    """How far a 32-bit counter has advanced; negative when it went back."""
    return (later - earlier + _WRAP // 2) % _WRAP - _WRAP // 2


@dataclass(frozen=True, slots=True)
class Next:
    """The counters in a checkpoint."""

    full_xid: int
    multixact: int
    offset: int
    oid: int

    @classmethod
    def of(cls, checkpoint: CheckPoint) -> "Next":
        return cls(checkpoint.next_full_xid, checkpoint.next_multi, checkpoint.next_multi_offset, checkpoint.next_oid)

    @classmethod
    def at_start(cls, server: Server) -> "Next":
        """What a server has started with, whatever it has done since; valid until its first checkpoint."""
        ((xid, multixact, offset, oid),) = server.sessions.query(_STARTED)
        epoch, _, low = xid.partition(":")
        return cls(int(epoch) * _WRAP + int(low), multixact, offset, oid)


@dataclass(frozen=True, slots=True)
class Counters:
    """What was last seen of one server. Immutable, so that a mark can hold it."""

    xid: int  # the next one, as an ordinal
    multixact: int
    snapshot: str  # changes when a transaction with an xid ends
    commit_timestamps: bool
    segments: frozenset[str]
    truncated: frozenset[str] = frozenset()
    members: Mapping[int, str] = field(default_factory=dict)

    @classmethod
    def read(cls, server: Server) -> "Counters":
        ((xid, multixact, snapshot, tracked, segments),) = server.sessions.query(_NOW)
        return cls(ordinal(xid), multixact or 1, snapshot, tracked, frozenset(segments))  # multixact 0 is skipped

    def advanced(self, server: Server) -> "Counters":
        """After a step without a restart: notes new multixacts and truncated segments."""
        now = Counters.read(server)
        new = [(self.multixact + n) % _WRAP for n in range(distance(self.multixact, now.multixact))]
        members = {**self.members, **_read_members(server, [number for number in new if number])} if new else self.members
        return replace(now, truncated=(self.truncated | self.segments) - now.segments, members=members)

    def restarted(self, server: Server, *, exact: bool) -> "Counters":
        """After a start. Unless ``exact``, the server may be at a point before the last truncation. Raises Difference."""
        now = Counters.read(server)
        if exact and (returned := self.truncated & now.segments):
            raise Difference("SLRU segments", f"truncated segments have come back: {', '.join(sorted(returned))}")
        return replace(now, truncated=self.truncated - now.segments, members=self.verified_members(server))

    def verified_members(self, server: Server) -> Mapping[int, str]:
        """The multixacts that still exist. Raises Difference when one has other members than at first."""
        members = _read_members(server, list(self.members))
        for number, found in members.items():
            if found != self.members[number]:
                raise Difference("multixact members", f"multixact {number} had ({self.members[number]}), and has ({found})")
        return members


def _read_members(server: Server, numbers: list[int]) -> dict[int, str]:
    return dict(server.sessions.query(_MEMBERS, [numbers]))


def check_after_shutdown(started: Next, stopped: Next) -> None:
    """A clean shutdown keeps all four counters exactly. Raises Difference."""
    if started != stopped:
        raise Difference("counters after suspend", f"it stopped with {stopped}, and started with {started}")


def check_after_recovery(started: Next, earliest: Counters, latest: Counters) -> None:
    """The recovered point lies between two moments, which may be the same. Raises Difference."""
    if ordinal(started.full_xid) > latest.xid:
        raise Difference("next xid", f"{ordinal(started.full_xid) - latest.xid} xids were skipped")
    multixact = started.multixact or 1
    if distance(earliest.multixact, multixact) < 0 or distance(multixact, latest.multixact) < 0:
        raise Difference("next multixact", f"it is {multixact}, and was {earliest.multixact} to {latest.multixact}")


def check_next_oid(started: Next, used: list[int]) -> None:
    """No OID of a user's object lies ahead of the counter. Raises Difference."""
    if ahead := [oid for oid in used if oid >= _FIRST_USER_OID and distance(oid, started.oid) <= 0]:
        raise Difference("next oid", f"it is {started.oid}, and {max(ahead)} is in use")
