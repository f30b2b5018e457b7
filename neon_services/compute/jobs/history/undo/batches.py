"""Divides an applied undo into short transactions, and sizes each by the time of the one before."""

import asyncio
import graphlib
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass

import psycopg

from neon_services.compute.jobs.history.undo.conflicts import CHANGED, families_with_moves
from neon_services.compute.jobs.history.undo.plan import Plan
from neon_services.compute.jobs.history.undo.step import switches_of
from neon_services.compute.jobs.history.undo.target import Target
from neon_services.compute.sessions import column

Sources = dict[int, str]  #: by a target's number, the SQL of some of its changes

_FIRST_BATCH_ROWS, _FEW_ROWS, _BATCH_S, _PATIENCE_S = 500, 50, 0.25, 60.0
_BATCH_LIMIT_S = 0.7  # later rows may cost far more than those by which a batch was sized
_CONTENTION = ("55P03", "40P01", "40001", "23505", "23P01", "23503")


@dataclass(frozen=True, slots=True)
class _Span:
    """The changes of a target after ``start``, up to ``end``."""

    target: Target
    start: int
    end: int


def _waiting(target: Target) -> str:
    """Return a query of the skipped rows that may only have lacked a row of another batch, or that other rows may need."""
    return f"SELECT n FROM undo_skipped WHERE t = {target.number} AND ({target.may_pair_strangers} OR reason <> '{CHANGED}')"


class Batches:
    def __init__(self, plan: Plan, apply: Callable[[Sources, str], Awaitable[None]]) -> None:
        """Prepare the batches.

        ``apply`` undoes some changes in one transaction, which begins with the statement that it is given.
        """
        self._plan, self._apply, self._session = plan, apply, plan.present.admin
        self._targets = {one.number: one for one in plan.targets}
        self._parents = {number: self._parents_of(one) for number, one in self._targets.items()}

    def _parents_of(self, child: Target) -> list[int]:
        ends = [key.parent for key in child.rules.foreign_keys if child.at(key.child)]
        return [number for number, one in self._targets.items() if any(map(one.at, ends))]

    def _ancestors(self, target: Target) -> set[int]:
        """Return the targets that this one refers to by any chain of foreign keys."""
        found, new = set[int](), {target.number}
        while new := {parent for child in new for parent in self._parents[child]} - found:
            found |= new
        return found

    async def run(self) -> Sources:
        """Return what is left for one last transaction: rows that cannot be split, or that need a row of a later batch.

        If that restores deleted rows, it also removes all inserted ones, because each may be the only copy of one of those.
        """
        targets = self._plan.targets
        moving = [one for members in families_with_moves(targets).values() for one in members]
        undivided = {one.number for one in targets if one in moving or not one.has_index}
        whole = [one for one in targets if undivided & {one.number, *self._ancestors(one)}]
        divided, keeps_copies = [one for one in targets if one not in whole], any(one.counts.deleted for one in whole)
        for span in self._spans(divided, with_inserted=not keeps_copies):
            await self._span(span)
        rest = {one.number: one.changes for one in whole}
        for one in divided:
            if (keeps_copies and one.counts.inserted) or await column(self._session, f"{_waiting(one)} LIMIT 1"):
                rest[one.number] = f"(SELECT * FROM {one.changes} WHERE n IN ({_waiting(one)}){' OR NOT had' * keeps_copies})"
        return rest

    def _spans(self, targets: list[Target], *, with_inserted: bool) -> Iterator[_Span]:
        """Yield the batches' spans in an order that restores parent rows before their children, and deletes them afterwards."""
        parents = {one.number: list(self._parents[one.number]) for one in targets}
        while True:
            try:
                ordered = [self._targets[number] for number in graphlib.TopologicalSorter(parents).static_order()]
                break
            except graphlib.CycleError as error:
                parent, child = error.args[1][:2]
                parents[child].remove(parent)
        yield from (_Span(one, 0, one.counts.total - one.counts.inserted) for one in ordered)
        if with_inserted:
            yield from (_Span(one, one.counts.total - one.counts.inserted, one.counts.total) for one in reversed(ordered))

    async def _span(self, span: _Span) -> None:
        size, start, moved_at, limit_s = _FIRST_BATCH_ROWS, span.start, time.monotonic(), _BATCH_LIMIT_S
        while start < span.end:
            began, batch = time.monotonic(), _Span(span.target, start, min(span.end, start + size))
            try:
                limit = f"SET LOCAL statement_timeout = {int(1000 * limit_s) if size > 1 else 0}"
                await self._apply(await self._sources(batch), limit)
            except psycopg.Error as error:
                is_late = isinstance(error, psycopg.errors.QueryCanceled) and time.monotonic() > began + limit_s
                if not (is_late or error.sqlstate in _CONTENTION) or time.monotonic() > moved_at + _PATIENCE_S:
                    raise
                # The wait for a table's lock does not shrink with the batch.
                if is_late or not switches_of(span.target, fire_triggers=self._plan.order.fire_triggers):
                    size = max(1, size // 4)
                await asyncio.sleep(_BATCH_S)  # the writers that have queued behind this attempt get their turn
                continue
            start, moved_at = batch.end, time.monotonic()
            if size == 1:
                limit_s = max(_BATCH_LIMIT_S, 2 * (moved_at - began))
            # Part of a batch's time does not depend on its size, so a slow one is no reason to have only a few rows.
            size = min(2 * size, max(_FEW_ROWS, int(size * _BATCH_S / (moved_at - began))))

    async def _sources(self, batch: _Span) -> Sources:
        """Return a batch's changes, with the skipped rows that they may need: their parents, or the originals of their copies.

        Those rows are decided again, so the batch needs their skipped parents too.
        """
        target, parts = batch.target, {batch.target.number: [f"SELECT generate_series({batch.start + 1}, {batch.end})"]}
        is_inserted = batch.start >= target.counts.total - target.counts.inserted
        needed = set(self._targets) if is_inserted else self._ancestors(target)
        for number in sorted(needed.intersection(await column(self._session, "SELECT DISTINCT t FROM undo_skipped"))):
            if (one := self._targets[number]).counts.deleted or one.may_pair_strangers:
                parts.setdefault(number, []).append(_waiting(one))
        return {n: f"(SELECT * FROM undo_{n} WHERE n = ANY (ARRAY({' UNION '.join(own)})))" for n, own in parts.items()}
