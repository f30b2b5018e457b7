"""A sequence that the mistake has restarted would give the keys of the returning rows again."""

from collections.abc import Iterator, Sequence

from neon_services.compute.jobs.history.past import Past
from neon_services.compute.jobs.history.undo.text import block, literal
from neon_services.compute.sessions import column

_SEQUENCES = """
SELECT json_build_array(c.oid::bigint, relfilenode::bigint, c.oid::regclass::text,
  (SELECT refobjid::regclass::text FROM pg_depend
    WHERE (classid, objid, refclassid) = (c.tableoid, c.oid, c.tableoid) AND deptype IN ('a', 'i')))
FROM pg_class c WHERE relkind = 'S' AND relpersistence = 'p'
"""
#: The number before the next one, also if the sequence has given none since it was set.
_REACHED = """(SELECT last_value, is_called FROM {label}) s JOIN pg_sequence ON seqrelid = {name}::regclass,
  CAST(last_value::numeric - seqincrement * (NOT is_called)::int AS numeric) reached"""
_ADVANCE = """IF {may_advance} THEN
  PERFORM pg_catalog.setval(seqrelid, {last}) {is_behind};
ELSE RAISE WARNING 'this role may not advance sequence %', {name};
END IF;"""
#: The sequences that a column owns or takes its default from, also by way of the partitioned table.
OF_COLUMN = """
SELECT (pg_catalog.pg_identify_object('pg_class'::regclass, s.seqrelid, 0)).identity
FROM pg_sequence s JOIN pg_class c ON c.oid = s.seqrelid
WHERE has_sequence_privilege(s.seqrelid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE') AND seqincrement > 0
  AND s.seqrelid IN (SELECT pg_catalog.unnest(ARRAY[pg_catalog.pg_get_serial_sequence(own, attname)::regclass::oid, refobjid])
    FROM pg_catalog.unnest({tables}) own JOIN pg_attribute ON (attrelid, attname) = (own::regclass, {name})
    LEFT JOIN pg_attrdef d ON (adrelid, adnum) = (attrelid, attnum)
    LEFT JOIN pg_depend ON (classid, objid) = (d.tableoid, d.oid))
"""


def _reached(label: str) -> str:
    return _REACHED.format(label=label, name=literal(label))


def may_advance(label: str) -> str:
    """Return the SQL condition that the session's role may advance the sequence."""
    return " AND ".join(f"has_sequence_privilege({literal(label)}, '{right}')" for right in ("UPDATE", "SELECT"))


def is_behind(label: str, last: str) -> str:
    """Return the end of a query, which has a row if the sequence has yet to give the number ``last``."""
    return f"FROM {_reached(label)} WHERE {last} BETWEEN seqmin AND seqmax AND ({last} - reached) * seqincrement > 0"


class Sequences:
    def __init__(self) -> None:
        self.restarted: dict[str, int] = {}  #: by each sequence's present name, the value that it had reached

    async def add(self, before: Past, after: Past, present: Past, names: Sequence[str]) -> None:
        """Note the sequences that were restarted, which gives them a new file.

        With ``names``, only the sequences of those tables count.
        """
        files = {oid: file for oid, file, _, _ in await column(after.admin, _SEQUENCES)}
        tables = {label for one in before.tables if one.is_among(names) for label in (one.label, *one.ancestors, *one.parents)}
        for oid, file, label, owner in await column(before.admin, _SEQUENCES):
            if files.get(oid, file) != file and (owner in tables or not names):
                query = f"SELECT reached::bigint FROM {_reached(label)} WHERE reached BETWEEN seqmin AND seqmax"
                lasts = await column(before.admin, query)
                labels = await column(
                    present.admin, "SELECT seqrelid::regclass::text FROM pg_sequence WHERE seqrelid = %s::oid", str(oid)
                )
                if labels and lasts:
                    self.restarted.setdefault(labels[0], lasts[0])

    def notes(self) -> Iterator[str]:
        for label, last in self.restarted.items():
            yield f"sequence {label} was restarted or altered: the undo advances it to {last}, if it is behind that"

    def sql(self) -> str:
        """Return the SQL that advances the restarted sequences, or "" if there are none."""
        parts = [
            _ADVANCE.format(
                name=literal(label), last=last, may_advance=may_advance(label), is_behind=is_behind(label, str(last))
            )
            for label, last in self.restarted.items()
        ]
        return block("\n".join(["BEGIN", *parts, "END"])) if parts else ""
