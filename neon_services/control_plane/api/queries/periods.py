"""Divides a period into the times that were recorded, those of suspension, and the gaps. Pure.

Invariant: a time counts as suspended only between two runs on one host that no move separates, or after the last run on the
endpoint's present host. Any other time without a record is a gap.
"""

from collections.abc import Iterable
from datetime import UTC, datetime

from neon_services.protocols.query_history import Run, Span, TimeRange


def moment(seconds: float) -> datetime:
    return datetime.fromtimestamp(seconds, UTC)


def periods(spans: Iterable[Span]) -> list[TimeRange]:
    return [TimeRange(moment(start), moment(end)) for start, end in spans]


def outside(spans: Iterable[Span], whole: Span) -> list[Span]:
    """Return the parts of the whole that none of the spans has, in order."""
    parts, (position, end) = [], whole
    for start, stop in [*sorted(span for span in spans if span[0] < span[1]), (end, end)]:
        if min(start, end) > position:
            parts.append((position, min(start, end)))
        position = max(position, stop)
    return parts


def length(spans: Iterable[Span], within: Span) -> int:
    return sum(max(0, min(end, within[1]) - max(start, within[0])) for start, end in spans)


def divide(whole: Span, covered: list[Span], runs: list[Run], moves: int, created_at: int) -> tuple[list[Span], list[Span]]:
    """Return the gaps and the times of suspension. ``moves`` is how often the endpoint has changed its host by now."""
    runs = sorted(runs, key=lambda run: run.start)
    following = [*runs[1:], Run(whole[1], None, moves)]
    resting = [
        (run.end, later.start)
        for run, later in zip(runs, following, strict=False)
        if run.end is not None and run.moves == later.moves
    ]
    gaps = outside([(0, created_at), *covered, *resting], whole)
    return gaps, outside([(0, created_at), *covered, *gaps], whole)
