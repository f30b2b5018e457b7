"""The record of the changes that an undo has applied. It commits with them, so that none is ever applied twice.

A record is the comment of an empty large object. Every role may create one, also on a stock Postgres, and unlike a table it is
in no schema and in no publication. It has these words:

    neon undo TIMELINE TABLE COMMITS DELETED OPTIONS DONE

TABLE is the OID that the table had at the mistake. COMMITS and DONE are multiranges: of the LSNs that the undo takes back, and
of the numbers of the changes that are done. The deleted rows have the first numbers, and keep them whichever columns are
restored. So those count for every undo of the same commits, and the other changes only for one with the same OPTIONS.
No change has the number 0, which marks an undo that was itself undone in part (``reversals.py``).
"""

import hashlib
import json

from neon_services.compute.jobs.history.undo.target import Target
from neon_services.compute.jobs.history.undo.text import literal
from neon_services.protocols.row_history import Order

IN_PART = "'{[0,1)}'::int8multirange"
_RANGES = r"[{](?:\[[0-9]{1,18},[0-9]{1,18}\),?)*[}]"
_PATTERN = f"^neon undo [0-9a-f]+ [0-9]+ ({_RANGES}) ([0-9]{{1,18}}/[0-9a-f]+) ([0-9a-f]+) ({_RANGES})$"
_RECORDS = """(SELECT objoid AS oid, description, words[1]::int8multirange AS commits, words[2] AS deleted, words[3] AS options,
      words[4]::int8multirange AS done, pg_catalog.split_part(words[2], '/', 1)::bigint AS count
    FROM pg_catalog.pg_description, pg_catalog.regexp_match(description, {pattern}) words
    WHERE classoid = 'pg_catalog.pg_largeobject'::regclass AND pg_catalog.starts_with(description, {prefix})
      AND words[1] IS NOT NULL OFFSET 0) records"""
_WRITING = """DECLARE own oid; earlier int8multirange; BEGIN
      SELECT oid, done INTO own, earlier FROM {records} JOIN pg_largeobject_metadata USING (oid)
        WHERE {is_same} AND (deleted, options) = ({deleted}, {options}) AND pg_has_role(lomowner, 'USAGE') LIMIT 1;
      IF own IS NULL THEN
        own := pg_catalog.lo_create(0);
        -- Otherwise pg_dump would fail for other roles.
        EXECUTE pg_catalog.format('GRANT SELECT ON LARGE OBJECT %s TO PUBLIC', own);
      END IF;
      EXECUTE (SELECT pg_catalog.format('COMMENT ON LARGE OBJECT %s IS %L', own,
          {words}::text || (coalesce(earlier, '{{}}') OPERATOR(pg_catalog.+) ranges)::text)
        FROM (SELECT coalesce(pg_catalog.range_agg(int8range(first, last + 1)), '{{}}') AS ranges
          FROM (SELECT min(n) AS first, max(n) AS last FROM (SELECT n, n - row_number() OVER (ORDER BY n) AS run
            FROM undo_plan WHERE t = {number} AND action <> 'skip') u GROUP BY run) u) u);
    END;"""


def records(prefix: str) -> str:
    """Return the SQL of the table ``records``, which has those whose comment begins with the prefix."""
    return _RECORDS.format(pattern=literal(_PATTERN), prefix=literal(prefix))


def locking(prefix: str) -> str:
    """Return the PL/pgSQL that waits for other sessions that may write the records of one table."""
    return f"PERFORM pg_catalog.pg_advisory_xact_lock(pg_catalog.hashtextextended({literal(prefix)}, 0));"


def commits_of(order: Order) -> str:
    """Return the word COMMITS of an undo's records."""
    period = order.stretches[0]
    commits = order.commits or [(order.xid, period.start)] * bool(order.xid)
    ranges = [(lsn, lsn + 1) for _, lsn in sorted(commits, key=lambda one: one[1])] or [(period.start, period.end)]
    return "{" + ",".join(f"[{start},{end})" for start, end in ranges) + "}"


class Record:
    """The SQL for the records of one table, once its changes are counted."""

    def __init__(self, target: Target, order: Order) -> None:
        self._target, self._commits = target, commits_of(order)
        self._prefix = f"neon undo {order.before.timeline} {target.first_oid} "
        key = sorted(target.first_key)  # it decides the order of the changes
        self._deleted = f"{target.counts.deleted}/{_digest(key)}"
        self._options = _digest([key, target.counts.total, sorted(order.columns), sorted(order.except_columns) if key else []])
        self._records = records(self._prefix)
        self._is_same = f"commits OPERATOR(pg_catalog.=) '{self._commits}'::int8multirange"

    @property
    def done(self) -> str:
        """Return the SQL for the multirange of the changes that earlier runs have applied, which is null if there are none."""
        deleted = f"int8multirange(int8range(1, least(count, {self._target.counts.deleted}) + 1))"
        own = f"CASE WHEN options = '{self._options}' THEN done ELSE done OPERATOR(pg_catalog.*) {deleted} END"
        return f"(SELECT pg_catalog.range_agg({own}) FROM {self._records} WHERE {self._is_same})"

    @property
    def objection(self) -> str:
        """Return a query of the reason for refusing, if an earlier undo has taken back some of these rows in another way."""
        label, has_deleted = self._target.table.label, self._target.counts.deleted > 0
        text = literal(f"an earlier undo of {label} has taken back some of these transactions: name only the others, or repeat")
        advice = " that undo as it was. To apply them a second time, first run SELECT lo_unlink("
        is_clash = f"{has_deleted} AND count > 0 AND deleted <> '{self._deleted}'"
        if self._target.is_dropped:  # a second run would create the table again, and leave it empty
            text = literal(f"an earlier undo has restored {label}, and it has been renamed or dropped since.")
            advice, is_clash = " Name only other tables, or to restore it again, first run SELECT lo_unlink(", "true"
        in_part = literal(
            f"an earlier undo of {label} has itself been undone in part, or in batches. To restore those rows, undo the"
            " transactions that did that. To apply the whole undo a second time, first run SELECT lo_unlink("
        )
        is_in_part = f"done OPERATOR(pg_catalog.&&) {IN_PART}"
        return (
            f"SELECT CASE WHEN {is_in_part} THEN {in_part}::text ELSE {text}::text || '{advice}'::text END"
            f" || oid::text || ')'::text FROM {self._records}"
            f" WHERE done::text <> '{{}}' AND CASE WHEN {self._is_same}"
            f" THEN {is_clash} OR {is_in_part}"
            f" ELSE commits OPERATOR(pg_catalog.&&) '{self._commits}'::int8multirange END LIMIT 1"
        )

    @property
    def check(self) -> str:
        """Return the PL/pgSQL that refuses a clash with an earlier undo.

        It waits for another session that is applying an undo of this table.
        """
        return (
            f"{locking(self._prefix)}\n"
            f"DECLARE why text := ({self.objection});\n"
            "BEGIN IF why IS NOT NULL THEN RAISE 'nothing was undone: %', why; END IF; END;"
        )

    @property
    def writing(self) -> str:
        """Return the PL/pgSQL that records the changes of ``undo_plan`` that were not skipped."""
        return _WRITING.format(
            records=self._records,
            is_same=self._is_same,
            deleted=literal(self._deleted),
            options=literal(self._options),
            words=literal(f"{self._prefix}{self._commits} {self._deleted} {self._options} "),
            number=self._target.number,
        )


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16]
