"""The status and commit timestamp of every xid that the script used, subtransactions included.

The sides number transactions differently. When a step takes equally many xids on both, the two ranges correspond one to one.
Other steps stay unmapped, such as one that runs up to a multiple of 1024.

Xids are held as ordinals, which count on across epochs and leave out the three special xids of each.
"""

import re
from dataclasses import dataclass, replace

from tests.oracles.differential.difference import Both, Difference
from tests.oracles.differential.server import Server
from tests.oracles.differential.sessions import Sessions

_SPECIAL = 3
_PER_EPOCH = 2**32 - _SPECIAL
#: The next full xid. age() counts from it, and takes no xid itself; the snapshot supplies the epoch.
NEXT_XID = """(select xmax + age((xmax % 4294967296)::text::xid)
               from (select pg_snapshot_xmax(pg_current_snapshot())::text::bigint) snapshot(xmax))"""
_COMMITTED, _RUNNING, _FROZEN = "c", "r", "-"
#: A letter for each xid; C is a commit with a timestamp. Postgres may forget what lies before every datfrozenxid.
_STATUS = f"""
with bounds as materialized (
    select pg_current_snapshot() as snapshot, next, next - (select max(age(datfrozenxid)) from pg_database) as oldest,
           coalesce(%s, current_setting('track_commit_timestamp')::bool) as tracked
    from {NEXT_XID.replace("%", "%%")} counter(next))
select string_agg(case when stamp is null then letter else 'C' end, '' order by full_xid),
       coalesce(sum(extract(epoch from stamp)), 0)::text,
       count(*) filter (where pg_visible_in_snapshot(full_xid::text::xid8, snapshot))
from bounds, unnest(%s::bigint[], %s::int[]) with ordinality ranges(first, count, number),
     generate_series(first, first + count - 1) ordinal,
     lateral (select ordinal + (ordinal / {_PER_EPOCH} + 1) * {_SPECIAL} offset 0) x(full_xid),
     lateral (select case when full_xid >= next then 'f' when full_xid < oldest then '-' else
              translate(left(pg_xact_status(full_xid::text::xid8), 1), 'i', 'r') end offset 0) s(letter),
     lateral (select case when tracked and letter = 'c' then pg_xact_commit_timestamp(full_xid::text::xid8::xid) end
              offset 0) t(stamp)
group by number order by number
"""


def ordinal(full_xid: int) -> int:
    """The ordinal of a 64-bit xid. A special xid counts as the first normal one that follows it."""
    epoch, xid = divmod(full_xid, 2**32)
    return epoch * _PER_EPOCH + max(xid - _SPECIAL, 0)


@dataclass(frozen=True, slots=True)
class Status:
    """Of a range on one side: a letter for each xid, the sum of the commit timestamps, and how many a snapshot covers."""

    letters: str
    times: str
    visible: int


def read_status(sessions: Sessions, ranges: list[tuple[int, int]], tracked: bool | None = None) -> list[Status]:
    """The status of ranges, each given by its first ordinal and its length. On a standby, ``tracked`` is its primary's."""
    rows = sessions.query(_STATUS, [tracked, [first for first, _ in ranges], [count for _, count in ranges]])
    return [Status(*row) for row in rows]


@dataclass(frozen=True, slots=True)
class _Range:
    step: int
    first: Both[int]
    count: int
    seen: Status | None = None  # on the endpoint, at the last comparison

    @property
    def settled(self) -> bool:
        return self.seen is not None and _RUNNING not in self.seen.letters


@dataclass(frozen=True, slots=True)
class XidMap:
    """The corresponding ranges of one history. Immutable, so that a mark can hold it."""

    ranges: tuple[_Range, ...] = ()

    def __len__(self) -> int:
        return sum(span.count for span in self.ranges)

    def extended(self, step: int, before: Both[int], after: Both[int]) -> "XidMap":
        """With the xids of a step, given the next ordinals before and after it."""
        count = after.stock - before.stock
        if count == 0 or count != after.endpoint - before.endpoint:
            return self
        return XidMap((*self.ranges, _Range(step, before, count)))

    def recovered(self, next_xid: Both[int], *, exact: bool) -> "XidMap":
        """After a recovery: without the xids that left no trace in the WAL, which a server may hand out again.

        ``exact``: both sides have replayed the same records, so the endpoint must know the newest xid that stock knows.
        """
        kept = []
        for span in self.ranges:
            known = Both(*(max(limit - first, 0) for limit, first in zip(next_xid, span.first, strict=True)))
            if exact and known.endpoint < known.stock <= span.count:
                raise Difference("next xid", f"{known.stock - known.endpoint} xids of step {span.step} will be used again")
            count = min(*known, span.count)
            assert span.seen is not None
            if _COMMITTED in span.seen.letters[count:].lower():
                raise Difference("next xid", f"committed xids of step {span.step} will be used again")
            if count:
                kept.append(span if count == span.count else replace(span, count=count, seen=None))
        return XidMap(tuple(kept))

    def compared(self, servers: Both[Server], *, everything: bool) -> "XidMap":
        """Compare the ranges that are new or had running transactions, or all. Raises Difference."""
        due = [span for span in self.ranges if everything or not span.settled]
        seen = {}
        for span, status in zip(due, _read(Both(*(side.sessions for side in servers)), due), strict=True):
            _compare(span, status)
            seen[span] = replace(span, seen=status.endpoint)
        return XidMap(tuple(seen.get(span, span) for span in self.ranges))

    def compare_standbys(self, standbys: Both[Sessions], check: str, *, tracked: bool) -> None:
        """Compare all ranges on two standbys that have replayed what ``compared`` last saw. Raises Difference."""
        for span, status in zip(self.ranges, _read(standbys, list(self.ranges), tracked), strict=True):
            assert span.seen is not None
            what, primary = f"the xids of step {span.step}", span.seen.letters
            frozen = max(side.letters.count(_FROZEN) for side in (*status, span.seen))
            # When a standby learns that an xid without WAL has begun, or that a crash has ended one, depends on timers.
            letters = Both(*(list(side.letters.replace("f", _RUNNING)) for side in status))
            crashed = [at for at, letter in enumerate(letters.stock) if letter == _RUNNING and primary[at] == "a"]
            for at in crashed:
                letters.endpoint[at] = letters.endpoint[at].replace("a", _RUNNING)
            Both(*(_runs("".join(side[frozen:])) for side in letters)).same(f"xid status on the {check}", what)
            if status.endpoint.letters == primary and status.endpoint.times != span.seen.times:
                raise Difference(f"commit timestamps on the {check}", f"those of step {span.step} are not the primary's")
            if not crashed:
                Both(*(side.visible for side in status)).same(f"snapshot on the {check}", f"it covers so many of {what}")


def _read(sessions: Both[Sessions], spans: list[_Range], tracked: bool | None = None) -> list[Both[Status]]:
    if not spans:
        return []
    ranges = Both(*([(span.first[side], span.count) for span in spans] for side in range(2)))
    return [Both(*pair) for pair in zip(*sessions.map("xid status", read_status, ranges, Both(tracked, tracked)), strict=True)]


def _compare(span: _Range, status: Both[Status]) -> None:
    frozen = max(side.letters.count(_FROZEN) for side in status)
    letters = Both(*(side.letters[frozen:] for side in status))
    if letters.stock != letters.endpoint:
        check = "commit timestamps" if letters.stock.lower() == letters.endpoint.lower() else "xid status"
        legend = "a aborted, c committed, C committed with timestamp, r running, f not yet assigned, - frozen"
        Both(*(_runs(side.letters) for side in status)).same(check, f"the xids of step {span.step} ({legend})")
    if span.seen is not None and span.seen.letters == status.endpoint.letters and span.seen.times != status.endpoint.times:
        raise Difference("commit timestamps", f"those of step {span.step} have changed on the endpoint")


def _runs(letters: str) -> str:
    return " ".join(f"{len(run[0])}{run[1]}" for run in re.finditer(r"(.)\1*", letters))
