"""What a logical follower remembers: which schema it has copied, which tables were compared, and what it holds back.

The comment of the subscription keeps it, so that it outlives the compute and goes with the subscription.
"""

import time
from collections.abc import Mapping
from dataclasses import dataclass

import msgspec

from neon_services.compute.catalog.following import HeldBack
from neon_services.compute.jobs.follow.subscriber.publication import TABLES
from neon_services.source.sessions import Session, rows

#: A table's row type changes when it is renamed, and not by TRUNCATE. Each side computes generated columns by its functions.
_TABLES = f"""
SELECT name, relpages::int8 * 8192, coalesce((SELECT concat_ws(',', r.oid, p.xmin) FROM pg_publication_rel r
        JOIN pg_publication p ON p.oid = prpubid WHERE prrelid = c.oid AND pubname = %s), ''),
    concat_ws(' ', c.oid, (SELECT xmin FROM pg_type WHERE oid = reltype), md5(string_agg(a.xmin::text, ',' ORDER BY attnum)),
        CASE WHEN bool_or(attgenerated <> '') THEN (
            SELECT sum(xmin::text::int8) FROM pg_proc WHERE oid >= 16384 AND provolatile = 'i') END),
    coalesce(array_agg(attname::text) FILTER (WHERE NOT attisdropped), '{{}}')
FROM pg_class c JOIN ({TABLES}) t ON c.oid = t.oid LEFT JOIN pg_attribute a ON attrelid = c.oid AND attnum > 0
GROUP BY c.oid, name ORDER BY c.oid
"""


@dataclass(frozen=True, slots=True)
class Table:
    size: int  #: an estimate, in bytes
    published: str  #: empty if it is not; changes when it is published again, or the publication is altered
    version: str  #: changes with DDL that could have made the two sides differ, even if it was undone since
    columns: list[str]


async def read_tables(session: Session, publication: str) -> dict[str, Table]:
    return {name: Table(*rest) for name, *rest in await rows(session, _TABLES, publication)}


class Memory(HeldBack, msgspec.Struct):
    schema: str = ""  #: a digest of the source's schema when it was copied; an earlier release kept none
    published: str = ""  #: a digest of the publication when the copy was complete
    own_schema: str = ""  #: a digest of the schema here at that time
    verified_lsn: int = 0  #: up to this LSN, the branch's rows were applied under the source's schema
    is_stepwise: bool = False  #: the source has unreplicated data, so only the ends of steps are states that it had
    outdated: str = ""  #: why only a fresh copy can go on
    roles: dict[str, str] = {}  #: names by the source's OID
    equal: dict[str, str] = {}  #: tables that have passed a comparison, with their versions then
    different: list[str] = []  #: tables that have failed their last one
    compared_at: float = 0
    attempt: int = 0

    def note_comparison(self, verdicts: Mapping[str, bool | None], versions: Mapping[str, str]) -> None:
        """Record the verdicts of a comparison. ``versions`` are those of all tables when it began."""
        self.equal = {
            name: version for name, version in versions.items() if verdicts.get(name, self.equal.get(name) == version)
        }
        failed = (name for name, verdict in verdicts.items() if verdict is False)
        self.different, self.compared_at = sorted({*self.different, *failed} - self.equal.keys()), time.time()
