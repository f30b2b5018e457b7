"""Reads what pg_stat_statements has added, through postgres_ext/neon/statements.c.

Its counters survive a clean stop, and the client that wakes an endpoint runs its statement at once. So the first reading is
compared with the file from which Postgres has loaded them, and a start waits for nothing.
"""

import asyncio
import json
import logging
import mmap
import struct
import time
from pathlib import Path
from typing import Any, BinaryIO

from neon_services.compute.queries.statements import describe, statement_id
from neon_services.compute.sessions import Session, column
from neon_services.ground.postgres_majors import postgres_major
from neon_services.protocols.query_history import RECORDS_BYTES_MAX, Counters, Reading, Statement

log = logging.getLogger(__name__)

_Key = tuple[int, int, int]  # the OIDs of the database and the role, and the query ID
_Totals = dict[_Key, tuple[int, ...]]  # as in ``Counters``
_HEADER, _TRAILER_BYTES = struct.Struct("=4xIi"), 16
#: The key, and then the calls, milliseconds, rows, hits and reads of execution.
_ENTRY = struct.Struct("=IIq?15xq8xd64xqqq")
_TEXTS_AT_ONCE = 500
_AFTER_EVICTION = 0.9  # it evicts a twentieth of its entries, and at least ten
_RESEND_S = 3600.0  # an answer to the agent can be lost
_NAMES = """
SELECT oid, datname, false, true FROM pg_database
UNION ALL SELECT oid, rolname, true, NOT rolsuper FROM pg_authid WHERE oid = ANY (%s::oid[])
"""


def _saved_totals(file: BinaryIO, major: int) -> _Totals:
    """Parse the file that pg_stat_statements writes at a clean stop. Raises ValueError, struct.error."""
    (position, size, length_at), totals = postgres_major(major).statement_file, _Totals()
    with file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        version, count = _HEADER.unpack_from(content)
        if version != 100 * major:  # Postgres discards it
            return {}
        for _ in range(count):
            role, database, query_id, is_top, calls, milliseconds, rows, hits, reads = _ENTRY.unpack_from(content, position)
            if is_top:
                totals[database, role, query_id] = calls, int(milliseconds * 1000), rows, hits + reads
            position += size + struct.unpack_from("=I", content, position + length_at)[0] + 1
        if position + _TRAILER_BYTES != len(content):
            raise ValueError("its entries do not fill it")
    return totals


def _added(before: _Totals, after: _Totals) -> _Totals:
    added = {}
    for key, new in after.items():
        if (old := before.get(key)) is None or new[0] < old[0]:  # a counter that has fallen has begun again at zero
            added[key] = new
        elif new[0] > old[0]:
            added[key] = tuple(max(0, one - other) for one, other in zip(new, old, strict=True))
    return added


async def _entries(session: Session, with_texts: list[_Key]) -> list[Any]:
    wanted = "".join(f" {query_id} " for _, _, query_id in with_texts)
    (answer,) = await column(session, "SELECT set_config('neon.statements', %s, true)", wanted)
    return list(await asyncio.to_thread(json.loads, answer))


class Readings:
    """The readings of one run of Postgres."""

    def __init__(self, pgdata: Path, major: int, started_at: int) -> None:
        """Open the saved counters. Call this before Postgres starts, because it deletes their file."""
        path, self._major = pgdata / "pg_stat" / "pg_stat_statements.stat", major
        self._saved = path.open("rb") if path.exists() else None
        self._totals: _Totals | None = {}  # None: unknown
        self.read_at = started_at
        self._sent: set[_Key] = set()
        self._resend_at = time.monotonic() + _RESEND_S

    async def take(self, session: Session) -> tuple[list[Reading], list[Statement]]:
        """Return the reading since the last one, with its new statements. Raises psycopg.Error."""
        if (saved := self._saved) is not None:
            self._saved = self._totals = None
            try:
                self._totals = await asyncio.to_thread(_saved_totals, saved, self._major)
            except (ValueError, struct.error) as error:
                log.warning("the query history gets a gap, because pg_stat_statements.stat cannot be read: %s", error)
        end = max(self.read_at, int(time.time()) + 1)
        totals = {(entry[0], entry[1], entry[2]): tuple(entry[3:]) for entry in await _entries(session, [])}
        added = {} if self._totals is None else _added(self._totals, totals)
        statements = await self._statements(session, sorted(added, key=lambda key: -added[key][0]))
        counters = [Counters(statement_id(*key), *figures) for key, figures in added.items()]
        (most,) = await column(session, "SELECT current_setting('pg_stat_statements.max')::int")
        is_full = len(totals) >= _AFTER_EVICTION * most and not totals.keys() <= (self._totals or {}).keys()
        is_full |= any(totals.get(key, (0,))[0] < old[0] for key, old in (self._totals or {}).items())  # or it was reset
        readings = [] if self._totals is None else [Reading(self.read_at, end, counters, is_full)]
        self._totals, self.read_at = totals, end
        return readings, statements

    async def _statements(self, session: Session, keys: list[_Key]) -> list[Statement]:
        if time.monotonic() > self._resend_at:
            self._sent, self._resend_at = set(), time.monotonic() + _RESEND_S
        if not (new := [key for key in keys if key not in self._sent]):
            return []
        rows = await (await session.execute(_NAMES, [list({role for _, role, _ in new})])).fetchall()
        names, open_roles = {(oid, is_role): name for oid, name, is_role, _ in rows}, {r[0] for r in rows if r[2] and r[3]}
        wanted, texts, size = [key for key in new if key[1] in open_roles], dict[_Key, str](), 0
        while wanted and size < RECORDS_BYTES_MAX // 4:
            batch, wanted = wanted[:_TEXTS_AT_ONCE], wanted[_TEXTS_AT_ONCE:]
            found = {tuple(entry[:3]): entry[-1] for entry in await _entries(session, batch)}
            for key in batch:
                if key in found and (size := size + len(found[key])) < RECORDS_BYTES_MAX // 4:
                    texts[key] = found[key]
        self._sent.update(key for key in new if key in texts or key[1] not in open_roles)
        parts = [(statement_id(*key), names.get((key[0], False)), names.get((key[1], True)), texts.get(key)) for key in new]
        return await asyncio.to_thread(lambda: [describe(*one) for one in parts])
