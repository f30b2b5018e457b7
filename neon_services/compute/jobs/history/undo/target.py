"""A table that an undo writes, and the names of its parts in SQL.

For the column with the number 3, ``c3`` is its image, ``o3`` its old value, ``m3`` the mistaken one, ``p3`` the present one,
and ``w3`` the wanted one, which the row has after the undo. A change ``had`` a row before the mistake and ``has`` one after it.
Its array ``d`` says for each field whether the undo restores that.

The changes of a wide table would not fit into a row. They are *packed*: ``o`` and ``m`` are whole images, which TOAST
can store.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from neon_services.compute.jobs.history.past import Table, quoted
from neon_services.compute.jobs.history.undo.catalog import Attribute, End, Rules, Unique
from neon_services.compute.jobs.history.undo.user_types import UserType
from neon_services.protocols.row_history import UndoneTable

#: Equal values of these types have equal bytes.
_SIMPLE = {"smallint", "integer", "bigint", "boolean", "uuid", "date", "bytea"}
_SIMPLE |= {f"timestamp {zone} time zone" for zone in ("with", "without")}
_UNPACKED_FIELDS_MAX = 50  # twice as many values of 64 bytes fit into a page


def same(one: Attribute, left: str, right: str, *, is_stored: bool = False) -> str:
    """Return the SQL that compares two values by their bytes.

    Many types have no equality, and that of others ignores differences.

    A value that ``is_stored`` in the table can have other bytes than its image, such as an array's unused bitmap.
    """
    if one.carrier in _SIMPLE:
        return f"({left} IS NOT DISTINCT FROM {right})"
    if one.carrier in ("text", "character varying"):
        return f'({left} COLLATE "C" IS NOT DISTINCT FROM {right})'
    texts = f" OR ROW({left})::text = ROW({right})::text" * is_stored
    return f"(pg_catalog.record_image_eq(ROW({left}), ROW({right})){texts})"


def any_of(conditions: Iterable[str]) -> str:
    return f"({' OR '.join(conditions) or 'false'})"


def all_of(conditions: Iterable[str]) -> str:
    return f"({' AND '.join(conditions) or 'true'})"


@dataclass(slots=True)
class Target:
    number: int
    table: Table  #: the table as it is now, or as it was before it was dropped
    attributes: list[Attribute]
    fields: dict[str, Attribute]  #: the columns that the images have, by their names then
    rules: Rules
    key: Unique | None
    restored: list[Attribute]  #: the fields whose updates the undo takes back
    only_updates: bool = False
    is_dropped: bool = False
    lacks_schema: bool = False
    types: dict[int, UserType] = field(default_factory=dict)
    runs: int = 0  #: the number of runs that have row images for this table
    unpaired_updates: float = 0  #: at most this many updates appear as a deleted and an inserted row
    lost_keys: int = 0  #: if an update has changed a key, the number of rows that are gone or have another key
    has_reused_keys: bool = False  #: the mistake has deleted rows, and restarted a sequence that may give their keys
    counts: UndoneTable = field(default_factory=lambda: UndoneTable(""))
    pages: int = 0
    first_oid: int = 0  #: the table's OID before the mistake
    has_updates: bool = False  #: the mistake may have updated rows, also in columns that are not fields
    has_deletions: bool = False  #: the mistake may have deleted rows, also those whose keys it has used again
    doubts: list[str] = field(default_factory=list)  #: the doubts that apply whichever rows are changed
    succession: str = ""  #: the doubt if this is another table, which has taken that one's name since
    lost: list[str] = field(default_factory=list)  #: the columns of that time that no column stores now
    converted: list[Attribute] = field(default_factory=list)  #: the fields whose values a migration may have converted

    @property
    def changes(self) -> str:
        return f"undo_{self.number}"

    @property
    def images(self) -> str:
        return f"undo_images_{self.number}"

    @property
    def has_exchanged_keys(self) -> bool:
        """Return whether rows have exchanged keys.

        A row that has lost its key counts as deleted, unless another row has got that key.
        """
        return self.counts.deleted < self.lost_keys

    @property
    def may_pair_strangers(self) -> bool:
        """Return whether an old and a new row with the same key need not be the same row."""
        return self.has_exchanged_keys or self.has_reused_keys

    @property
    def is_packed(self) -> bool:
        return len(self.fields) > _UNPACKED_FIELDS_MAX

    def value(self, start: str, one: Attribute) -> str:
        """Return the SQL of a field. ``start`` is ``u.o`` or ``u.m`` of a change, or a prefix of plain columns like ``t.p``."""
        return f"({start}).c{one.number}" if self.is_packed and start in ("u.o", "u.m") else f"{start}{one.number}"

    @property
    def key_fields(self) -> list[Attribute]:
        return [one for number in (self.key.key if self.key else ()) for one in self.attributes if one.number == number]

    @property
    def newer(self) -> list[Attribute]:
        """Return the stored columns that the table has got since the mistake."""
        return [one for one in self.attributes if one not in self.fields.values() and not one.generated]

    @property
    def first_key(self) -> list[str]:
        """Return the names that the key's columns had at the mistake."""
        return [name for name, one in self.fields.items() if one in self.key_fields]

    @property
    def has_index(self) -> bool:
        """Return whether a single row can be found without a scan."""
        return self.key is not None and not self.key.is_gone

    @property
    def updated(self) -> list[Attribute]:
        """Return the fields that the undo restores in any updated row."""
        return [one for name, one in self.fields.items() if name in self.counts.columns]

    @property
    def present(self) -> str:
        """Return the subquery of the table's present rows.

        Operators of enums do not take domains, so the columns have their base types.
        """
        columns = "".join(f", {quoted(one.name)}::{one.base} AS p{one.number}" for one in self.attributes)
        return f"(SELECT ctid AS tid{columns} FROM ONLY {self.table.label})"

    def looked_up(self, source: str) -> str:
        """Return the join of the changes ``u`` with the present row ``t`` that has the same key, if there is one."""
        if self.key is None or self.is_dropped:
            nothing = "".join(f", NULL::{one.base} AS p{one.number}" for one in self.attributes)
            return f"{source} u CROSS JOIN (SELECT NULL::tid AS tid{nothing}) t"
        row = f"SELECT * FROM {self.present} t WHERE {self.has_key('t.p', 'u.m')} {'OFFSET 0' if self.has_index else 'LIMIT 1'}"
        return f"{source} u LEFT JOIN LATERAL ({row}) t ON true"

    def restores(self, one: Attribute) -> str:
        return f"u.d[{list(self.fields.values()).index(one) + 1}]"

    def has_key(self, left: str, right: str) -> str:
        """Return the SQL condition that two rows have the same key.

        Each argument is a prefix of column names, such as ``t.p``.
        """
        assert self.key is not None
        pairs = zip(self.key_fields, self.key.operators, strict=True)
        return all_of(f"{left}{one.number}::{one.base} {equals} {right}{one.number}::{one.base}" for one, equals in pairs)

    def text(self, start: str) -> str:
        """Return the SQL of a whole row as text, which stands for the key if there is none."""
        values = ", ".join(f"{self.value(start, one)}::{one.carrier}" for one in self.fields.values())
        return f'ROW({values})::text COLLATE "C"'

    def using(self, numbers: Iterable[int] | None) -> list[Attribute]:
        """Return the columns that the columns with these numbers depend on. None stands for all."""
        used = [one for one in self.attributes if numbers is None or one.number in numbers]
        return self.attributes if any(one.generated for one in used) else used

    def touches(self, used: list[Attribute]) -> str:
        """Return the SQL condition that the undo of an update changes any of these columns, or "" if none does."""
        own = [self.restores(one) for one in self.updated if one in used]
        return any_of(own) if own else ""

    def at(self, end: End) -> list[Attribute]:
        """Return the table's columns at one end of a foreign key, or none if the table is not at that end."""
        if self.is_dropped or end.label not in (self.table.label, *self.table.ancestors):
            return []
        return [one for name in end.names for one in self.attributes if one.name == name]
