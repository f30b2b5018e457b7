"""Samples the busy backends, and the blockers of those that wait for a lock."""

from collections import Counter
from typing import Any, NamedTuple

import msgspec

from neon_services.compute.queries.statements import describe, statement_id
from neon_services.compute.sessions import Session
from neon_services.protocols.query_history import OTHERS, SLICE_S, Block, Records, Statement

_WAITS_OF_SLICE, _BLOCKS_MAX = 20, 200
# The view pg_stat_activity would read all roles. The text of a failed statement can be anything, such as a pasted password.
_BACKENDS = """
SELECT pid, coalesce(datid, 0), coalesce(usesysid, 0), query_id, (SELECT datname FROM pg_database WHERE oid = datid),
  (SELECT rolname FROM pg_authid WHERE oid = usesysid),
  CASE WHEN state NOT LIKE '%%aborted%%' AND NOT EXISTS (SELECT FROM pg_authid WHERE oid = usesysid AND rolsuper)
    THEN query END,
  coalesce(nullif(application_name, ''), nullif(backend_type, 'client backend'), ''), coalesce(state, ''),
  coalesce(replace(wait_event_type || ':' || wait_event, 'Extension:Extension', 'Extension'), 'CPU'),
  coalesce(extract(epoch FROM coalesce(xact_start, backend_start))::bigint, 0),
  wait_event_type = 'Lock' AND (state_change > clock_timestamp() - interval '200 ms') IS NOT TRUE
FROM pg_stat_get_activity(NULL)
WHERE pid = ANY (%s::int[]) OR wait_event_type = 'Lock'
  OR (state = 'active' AND backend_type <> 'walsender' AND wait_event_type IS DISTINCT FROM 'Activity')
  OR (state = 'disabled' AND backend_type = 'client backend' AND wait_event IS DISTINCT FROM 'ClientRead'
    AND (client_port, application_name) IS DISTINCT FROM (-1, 'compute_ctl'))
"""
# pg_blocking_pids() locks the whole lock table. The blockers of a queue's first waiter block the later ones of its mode too.
_QUEUES = """
SELECT CASE WHEN locktype IN ('tuple', 'transactionid') THEN 'a row' WHEN locktype = 'advisory' THEN 'an advisory lock'
  WHEN locktype = 'virtualxid' THEN 'the end of a transaction' ELSE mode END, pids, pg_blocking_pids(pids[1]) FROM (
  SELECT mode, locktype, array_agg(pid ORDER BY waitstart) AS pids FROM pg_locks WHERE NOT granted
  GROUP BY mode, locktype, database, relation, page, tuple, virtualxid, transactionid::text, classid, objid, objsubid
  HAVING min(waitstart) < clock_timestamp() - interval '200 ms'
  ORDER BY mode = 'AccessExclusiveLock' DESC, count(*) DESC, min(waitstart) LIMIT 20) queues
"""


class _Backend(NamedTuple):
    pid: int
    database_oid: int = 0
    role_oid: int = 0
    query_id: int | None = None
    database: str | None = None
    role: str | None = None
    text: str | None = None
    application: str = ""
    state: str = ""
    wait: str = ""
    began: int = 0
    has_waited: bool | None = None  #: long enough for its blockers to matter


_Queue = tuple[str, list[int], list[int]]  # what is waited for, the waiters, and their blockers
_PREPARED = _Backend(0, state="prepared transaction")


async def _backends(session: Session, also: list[int]) -> dict[int, _Backend]:
    return {row[0]: _Backend(*row) for row in await (await session.execute(_BACKENDS, [also])).fetchall()}


def nearest_blockers(queues: list[_Queue]) -> list[_Queue]:
    """Leave out each blocker for which another blocker waits already, so that a queue becomes a chain."""
    waits_for = {pid: set(blockers) for _, waiters, blockers in queues for pid in waiters}

    def nearest(blockers: set[int]) -> list[int]:
        further, step = set[int](), blockers
        while step := set().union(*(waits_for.get(pid, ()) for pid in step)) - further:
            further |= step
        return sorted(blockers - further or blockers)  # in a deadlock, each waits for all

    return [(mode, waiters, nearest(set(blockers))) for mode, waiters, blockers in queues]


class Samples:
    """The samples that the agent has not fetched yet."""

    def __init__(self) -> None:
        self._sampled: list[tuple[int, int]] = []
        self._waits = Counter[tuple[int, str, str]]()
        self._blocks: dict[tuple[object, ...], Block] = {}
        self._statements: dict[str, Statement] = {}

    def __len__(self) -> int:
        return len(self._waits) + len(self._blocks)

    def cover(self, start: int, end: int) -> None:
        """Count these seconds as sampled."""
        if self._sampled and self._sampled[-1][1] >= start:
            start = self._sampled.pop()[0]
        self._sampled.append((start, end))

    async def take(self, session: Session, second: int) -> None:
        """Take the sample of this second. Raises psycopg.Error."""
        backends = await _backends(session, [])
        self._waits.update((second - second % SLICE_S, one.wait, self._name(one)) for one in backends.values())
        self.cover(second, second + 1)
        if any(one.has_waited for one in backends.values()):
            queues = nearest_blockers(await (await session.execute(_QUEUES)).fetchall())
            blockers = [pid for _, _, pids in queues for pid in pids]
            self._add_blocks(second, queues, await _backends(session, blockers) | {0: _PREPARED})

    def _name(self, backend: _Backend) -> str:
        """Return the ID of a backend's statement. One that waits for a lock while it is parsed has no query ID yet."""
        own_id = statement_id(backend.database_oid, backend.role_oid, backend.query_id or 0)
        if not backend.query_id or own_id not in self._statements:
            statement = describe(own_id, backend.database, backend.role, backend.text)
            own_id = statement_id(backend.database_oid, backend.role_oid, backend.query_id or statement.text)
            self._statements[own_id] = msgspec.structs.replace(statement, id=own_id)
        return own_id

    def _add_blocks(self, second: int, queues: list[_Queue], backends: dict[int, _Backend]) -> None:
        blockers = {pid for _, _, pids in queues for pid in pids}
        waiters = {pid: self._name(backends[pid]) for _, pids, _ in queues for pid in pids if pid in backends}
        counts = Counter[tuple[Any, ...]]()
        for mode, waiting, blocking in queues:
            for one in (backends[pid] for pid in backends.keys() & blocking):
                blocker = one.pid, one.began, one.application, one.state, self._name(one), one.pid in waiters
                for pid in (waiters.keys() & waiting) - {one.pid}:
                    counts[*blocker, pid * (pid in blockers), backends[pid].application, waiters[pid], mode] += 1
        for key, count in counts.items():
            block = self._blocks.setdefault(key, Block(second, second, *key))
            block.end, block.count = second + 1, max(block.count, count)

    def drain(self) -> Records:
        """Remove the samples. In each slice, all but the busiest statements are summed, which limits the history's size."""
        waits, named = Counter[tuple[int, str, str]](), Counter[int]()
        for (start, wait, statement), count in self._waits.most_common():
            named[start] += 1
            waits[start, wait, statement if named[start] <= _WAITS_OF_SLICE else OTHERS] += count
        blocks = sorted(self._blocks.values(), key=lambda one: (one.start - one.end) * one.count)[:_BLOCKS_MAX]
        used = {key[2] for key in waits} | {name for one in blocks for name in (one.statement, one.waiter_statement)}
        seen = [self._statements[name] for name in used - {OTHERS}]
        records = Records(self._sampled, [(*key, count) for key, count in waits.items()], blocks, seen=seen)
        self._sampled, self._waits, self._blocks, self._statements = [], Counter(), {}, {}
        return records
