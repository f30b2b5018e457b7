"""Answers a control plane's questions from the tables of ``store.py``. The functions block, and raise sqlite3.Error."""

import json
import sqlite3
from collections.abc import Iterable
from typing import Any

import msgspec

from neon_services.protocols.query_history import STATEMENTS_MAX, Block, Counters, Excerpt, Question, Run, Statement

_TEXTS_BYTES = 16 << 20
# The runs before and after the period tell whether the endpoint was suspended in between.
_RUNS = """SELECT * FROM runs WHERE start BETWEEN (SELECT coalesce(max(start), 0) FROM runs WHERE start <= :start)
AND (SELECT coalesce(min(start), :end) FROM runs WHERE start >= :end)"""
_IN_SLICES = "FROM waits WHERE start >= :start AND start < :end"
_SERIES = (
    f"SELECT start - (start - :start) % :step_s, wait, cast(total(samples) AS int) {_IN_SLICES} GROUP BY 1, 2 LIMIT :limit"
)
_WAITS = f"""SELECT wait, printf('%012x', statement), cast(total(samples) AS int) {_IN_SLICES}
GROUP BY wait, statement ORDER BY 3 DESC LIMIT :limit"""
_BLOCKS = "SELECT block FROM blocks WHERE end > :start AND start < :end ORDER BY weight DESC LIMIT :limit"
_READINGS = "SELECT start, end FROM readings WHERE end > :start AND start < :end"
_SUMS = ", ".join(f"cast(min(total({name}), (1 << 48) - 1) AS int)" for name in ("calls", "microseconds", "rows", "pages"))
_COUNTERS = f"""SELECT printf('%012x', statement), {_SUMS} FROM counters WHERE end IN (SELECT end FROM ({_READINGS}))
AND (:database = '' OR (SELECT database FROM statements WHERE id = statement) = :database)
GROUP BY statement ORDER BY 3 DESC LIMIT :limit"""
_RECORDED = """SELECT printf('%012x', id), database, role, text, called FROM statements
WHERE database = :database AND (called OR (:prefix <> '' AND instr(printf('%012x', id), :prefix) = 1))
ORDER BY called DESC LIMIT :limit"""
_TEXTS = "SELECT printf('%012x', id), database, role, text, called FROM statements WHERE id IN (SELECT value FROM json_each(?))"


def _add_statements(excerpt: Excerpt, rows: Iterable[tuple[Any, ...]]) -> None:
    size = 0
    for *fields, called in rows:
        if (size := size + len(fields[-1].encode())) > _TEXTS_BYTES:
            excerpt.is_cut = True
            return
        excerpt.statements.append(Statement(*fields))
        excerpt.last_seen[fields[0]] = called


def answer(store: sqlite3.Connection, question: Question) -> Excerpt:
    def rows(query: str) -> list[Any]:
        found = store.execute(query, msgspec.structs.asdict(question) | {"limit": STATEMENTS_MAX}).fetchall()
        excerpt.is_cut |= len(found) == STATEMENTS_MAX
        return found

    excerpt = Excerpt()
    if question.kind == "texts":
        _add_statements(excerpt, store.execute(_TEXTS, [json.dumps([int(name, 16) for name in question.ids])]))
        return excerpt
    excerpt.runs = [Run(*row) for row in rows(_RUNS)]
    if question.kind == "activity":
        excerpt.covered = rows("SELECT start, end FROM sampled WHERE end > :start AND start < :end LIMIT :limit")
        excerpt.series, excerpt.waits = rows(_SERIES), rows(_WAITS)
        excerpt.blocks = [msgspec.json.decode(block, type=Block) for (block,) in rows(_BLOCKS)]
        return excerpt
    excerpt.covered, excerpt.counters = rows(f"{_READINGS} LIMIT :limit"), [Counters(*row) for row in rows(_COUNTERS)]
    excerpt.was_full = bool(rows(f"{_READINGS} AND is_full LIMIT 1"))
    if question.kind == "recorded":
        _add_statements(excerpt, rows(_RECORDED))
    return excerpt
