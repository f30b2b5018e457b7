"""Reads the table of contents of pg_dump's custom format.

pg_restore runs all entries with the same rights, and a script cannot be split safely. Here each entry is a value of its own.
"""

import io
from dataclasses import dataclass

from neon_services.ground.errors import NeonError

_PG15, _PG16, _PG17 = (1, 14), (1, 15), (1, 16)  # 18 writes the format of 17
_POST_DATA = 4
ROUTINES = ("AGGREGATE", "FUNCTION", "PROCEDURE")
#: Creating one of these runs none of the user's code.
PLAIN_OWNED = {
    "COLLATION", "CONVERSION", "FOREIGN DATA WRAPPER", "OPERATOR", "OPERATOR CLASS", "OPERATOR FAMILY", "PROCEDURAL LANGUAGE",
    "PUBLICATION", "SCHEMA", "SERVER", "TEXT SEARCH CONFIGURATION", "TEXT SEARCH DICTIONARY", "TYPE",
}  # fmt: skip
_OWNED = PLAIN_OWNED | {
    *ROUTINES, "DATABASE", "DOMAIN", "EVENT TRIGGER", "FOREIGN TABLE", "MATERIALIZED VIEW", "SEQUENCE",
    "STATISTICS", "TABLE", "VIEW",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Entry:
    """An archive's entry for one object, or for an object's comment or privileges."""

    id: int
    oid: int
    name: str
    kind: str
    follows_data: bool
    create: str
    drop: str
    access_method: str
    owner: str
    needs: frozenset[int]  #: the ids of other entries
    schema: str = ""

    @property
    def has_own_owner(self) -> bool:
        """Return whether the object has an owner of its own.

        The sequence of an identity column has no statement that drops it, and follows its table.
        """
        return self.kind in _OWNED and bool(self.drop)


class _Reader(io.BytesIO):
    errors = "strict"

    def number(self) -> int:
        negative, *digits = self.read(5)
        return int.from_bytes(digits, "little") * (-1 if negative else 1)

    def text(self) -> str:
        return self.read(max(0, self.number())).decode(errors=self.errors)

    def entry(self, version: tuple[int, ...]) -> Entry:
        dump_id, _has_data = self.number(), self.number()
        _catalog, oid, name, kind = (self.text() for _ in range(4))
        section = self.number()
        create, drop, _copy, schema, _tablespace, access_method = (self.text() for _ in range(6))
        if version >= _PG17:
            self.number()  # relkind
        owner, _with_oids = self.text(), self.text()
        needs = frozenset(map(int, iter(self.text, "")))
        self.read(9)  # the offset of its data
        return Entry(dump_id, int(oid), name, kind, section == _POST_DATA, create, drop, access_method, owner, needs, schema)


def read_entries(archive: bytes, errors: str = "strict") -> list[Entry]:
    """Return an archive's entries in an order in which they can be restored.

    ``errors`` is for the decoder of UTF-8. Raises NeonError.
    """
    reader = _Reader(archive)
    reader.errors = errors
    magic, version, sizes = reader.read(5), tuple(reader.read(3)[:2]), reader.read(3)
    if (magic, sizes) != (b"PGDMP", b"\4\10\1") or version not in (_PG15, _PG16, _PG17):
        raise NeonError(f"pg_dump has written the unknown archive format {version}: upgrade neon-services")
    reader.read((1 if version >= _PG16 else 5) + 7 * 5)  # the compression, and the time
    for _ in ("database", "server version", "pg_dump version"):
        reader.text()
    return [reader.entry(version) for _ in range(reader.number())]
