"""Keeps the records of earlier undos true when an undo takes back the transactions that wrote them.

A record returns to its former state only if one step takes back all rows of its table. Otherwise nothing tells which of its
numbers those rows had, so the record gets the mark ``IN_PART``, which forbids repeating its undo.
"""

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from neon_services.compute.jobs.history.comparison import Pages
from neon_services.compute.jobs.history.past import Past
from neon_services.compute.jobs.history.undo.record import IN_PART, commits_of, locking, records
from neon_services.compute.jobs.history.undo.target import Target
from neon_services.compute.jobs.history.undo.text import literal
from neon_services.compute.sessions import column
from neon_services.protocols.row_history import Order

#: If an undo takes back both a mistake and its undo, the mistake stays undone, so that record must not change.
_OF_OTHER_COMMITS = f"""SELECT json_build_array(oid::bigint, description, commits::text, done::text)
FROM {records("neon undo ")} WHERE NOT commits && %s::int8multirange"""
_REVERSAL = """IF EXISTS (SELECT FROM undo_plan WHERE t IN ({numbers}) AND action NOT IN ('skip', 'none')) THEN
    DECLARE present int8multirange; holder oid; before int8multirange := '{before}'; after int8multirange := '{after}';
      added int8multirange := after {minus} before {minus} {in_part}; removed int8multirange := before {minus} after; BEGIN
      {locking}
      IF removed::text <> '{{}}' AND EXISTS (SELECT FROM {records}
          WHERE commits OPERATOR(pg_catalog.&&) '{commits}'::int8multirange AND (records.done {minus} {in_part}
            {minus} coalesce({known}::jsonb ->> oid::text, '{{}}')::int8multirange)::text <> '{{}}') THEN
        RAISE 'nothing was undone: these transactions have taken back an undo that has been applied again since';
      END IF;
      SELECT records.done, lomowner INTO present, holder FROM {records} JOIN pg_largeobject_metadata USING (oid)
        WHERE oid = {oid}::oid AND pg_catalog.starts_with(description, {words});
      IF NOT pg_has_role(holder, 'USAGE') THEN
        RAISE 'nothing was undone: these transactions belong to an undo by role %: run this one as that role', holder::regrole;
      ELSIF holder IS NOT NULL THEN
        EXECUTE pg_catalog.format('COMMENT ON LARGE OBJECT {oid} IS %L', {words}::text || (CASE WHEN {is_whole}
          THEN present {minus} added {plus} removed ELSE present {plus} {in_part} END)::text);
      END IF;
    END; END IF;"""


@dataclass(frozen=True, slots=True)
class _Change:
    """What a run of the transactions has done to the record with this OID."""

    oid: int
    words: str  #: its comment up to DONE
    commits: str
    before: str
    after: str
    known: dict[int, str]  #: DONE of all records after the run, by their OIDs

    @property
    def prefix(self) -> str:
        return self.words.partition("{")[0]

    @property
    def table(self) -> int:
        return int(self.prefix.split()[-1])


class Reversals:
    def __init__(self, order: Order) -> None:
        self._order, self._changes = order, list[_Change]()

    async def add(self, before: Past, after: Past, pages: Pages, names: list[str]) -> None:
        """Note the records that a run has changed, except those of the tables that ``names`` leaves out."""
        old, new = [await column(past.admin, _OF_OTHER_COMMITS, commits_of(self._order)) for past in (before, after)]
        former, known = ({oid: done for oid, _, _, done in rows} for rows in (old, new))
        omitted = {one.oid for one in after.tables if not one.is_among(names) and len(pages.of(one))}
        for oid, description, commits, done in new:
            change = _Change(oid, description.rpartition(" ")[0] + " ", commits, former.get(oid, "{}"), done, known)
            if change.before != change.after and change.table not in omitted:
                self._changes.append(change)

    def sql(self, targets: list[Target], sources: Mapping[int, str], *, has_all_tables: bool) -> Iterator[str]:
        """Yield the PL/pgSQL for a step that has applied the changes ``sources``, and has its decisions in ``undo_plan``."""
        order = self._order
        for change in reversed(self._changes):
            # A record names the table of the mistake, and its undo may have written another table that had taken that name.
            own = [one for one in targets if one.first_oid == change.table]
            tables = own or targets
            numbers = ", ".join(str(one.number) for one in tables)
            is_complete = (own or has_all_tables) and all(sources.get(one.number) == one.changes for one in tables)
            has_all_rows = f"NOT EXISTS (SELECT FROM undo_plan WHERE t IN ({numbers}) AND action IN ('skip', 'none'))"
            yield _REVERSAL.format(
                numbers=numbers,
                oid=change.oid,
                words=literal(change.words),
                commits=change.commits,
                before=change.before,
                after=change.after,
                known=literal(json.dumps(change.known)),
                records=records(change.prefix),
                locking=locking(change.prefix),
                is_whole=has_all_rows if is_complete and not (order.columns or order.except_columns) else "false",
                in_part=IN_PART,
                minus="OPERATOR(pg_catalog.-)",
                plus="OPERATOR(pg_catalog.+)",
            )
