"""The expected results: the WAL of every timeline, and the value of every key at every LSN, in plain dictionaries.

The safekeepers keep WAL until a pageserver says that it is in the bucket (``removed_lsn``); what was removed is gone for good.
"""

import random
from bisect import bisect_right
from dataclasses import dataclass, field

from neon_services.ground.ids import TimelineId
from neon_services.ground.lsn import XLOG_BLCKSZ, Lsn, page_header_size, skip_page_header
from neon_services.pageserver import keys
from neon_services.pageserver.layers.values import (
    IMAGE,
    NATIVE,
    NOT_INHERITED_FIELD1,
    TOMBSTONE,
    WAL,
    WAL_INIT,
    ValueBatch,
    split_key,
)

INITDB_LSN = Lsn(0x1000)

_RELATION = keys.RelTag(1663, 5, 16384, 0)
_BLOCKS = 3


def _key(halves: tuple[int, int]) -> int:
    return halves[0] << 64 | halves[1]


#: The size of a relation, which never changes.
SIZE_KEY = _key(keys.relation_size(_RELATION))
#: What exists from the beginning and changes: the relation's blocks, and pages that have no relation.
_PAGES = (*(_key(keys.relation_block(_RELATION, block)) for block in range(_BLOCKS)), *(1 << 120 | n for n in range(6)))
#: Also sparse metadata, and a file that a branch does not inherit.
_CHANGING = (*_PAGES, 0x60 << 120 | 1, 0x60 << 120 | 2, 0x62 << 120 | 3)
KEYS = (*_CHANGING, SIZE_KEY)

Row = tuple[int, int, Lsn, int, bytes]


@dataclass(frozen=True, slots=True)
class Record:
    """One WAL record, which begins at ``start`` and ends at ``lsn``."""

    start: Lsn
    lsn: Lsn
    rows: tuple[Row, ...]


@dataclass(slots=True)
class _Versions:
    lsns: list[Lsn] = field(default_factory=list)
    values: list[bytes | None] = field(default_factory=list)


class History:
    """The model of one timeline: its own WAL, and its values including the inherited ones."""

    def __init__(
        self, number: int, timeline_id: TimelineId, parent: "History | None" = None, start_lsn: Lsn = INITDB_LSN
    ) -> None:
        self.number = number
        self.timeline_id = timeline_id
        self.parent = parent
        self.start_lsn = start_lsn  #: the branch point
        self.end_lsn = start_lsn
        self.records: list[Record] = []
        self._lsns: list[Lsn] = []
        self.removed_lsn = start_lsn  #: WAL below is gone
        self.deleted = False  #: somebody has asked for its deletion
        self.detaching = False  #: somebody has asked to detach it from its parent
        self.detached = False  #: that is done
        self._versions: dict[int, _Versions] = {}

    def __str__(self) -> str:
        return f"t{self.number}"

    def value(self, key: int, lsn: Lsn) -> bytes | None:
        """The value of a key at an LSN; None: there is none."""
        versions = self._versions.get(key)
        if versions is not None and (at := bisect_right(versions.lsns, lsn)):
            return versions.values[at - 1]
        if self.parent is None or key >> 120 in NOT_INHERITED_FIELD1:
            return None
        return self.parent.value(key, min(lsn, self.start_lsn))

    def initialise(self) -> ValueBatch:
        """The rows that initdb leaves, all at one LSN."""
        rows = [self._row(key, INITDB_LSN, IMAGE, b"init;") for key in _PAGES]
        rows.append(self._row(SIZE_KEY, INITDB_LSN, IMAGE, _BLOCKS.to_bytes(4, "little")))
        return ValueBatch.build(rows)

    def _row(self, key: int, lsn: Lsn, kind: int, data: bytes) -> Row:
        versions = self._versions.setdefault(key, _Versions())
        before = self.value(key, lsn)
        value = None if kind == TOMBSTONE else data if kind == IMAGE else (before or b"") + data
        if not versions.lsns or versions.lsns[-1] < lsn:
            versions.lsns.append(lsn)
            versions.values.append(value)
        else:
            versions.values[-1] = value
        return (*split_key(key), lsn, kind, data)

    def write(self, rng: random.Random) -> None:
        """Postgres writes one more record."""
        start = self.end_lsn
        lsn = Lsn(skip_page_header(start) + 8 * rng.randint(1, 12))
        if lsn % XLOG_BLCKSZ <= page_header_size(lsn - lsn % XLOG_BLCKSZ):  # no record ends in a page's header
            lsn = Lsn(lsn + 64)
        rows = []
        for key in rng.sample(_CHANGING, rng.choice((0, 1, 1, 2, 3))):
            for _ in range(rng.choice((1, 1, 1, 2))):  # a record may change a page twice
                data = b"%d.%x;" % (self.number, lsn)
                if self.value(key, lsn) is None:
                    kind = rng.choice((IMAGE, WAL_INIT))
                else:
                    kind = rng.choices((IMAGE, WAL, NATIVE, TOMBSTONE), (2, 8, 2, 1))[0]
                rows.append(self._row(key, lsn, kind, data))
        self.records.append(Record(start, lsn, tuple(rows)))
        self._lsns.append(lsn)
        self.end_lsn = lsn

    def after(self, lsn: Lsn, count: int) -> list[Record]:
        """Return at most ``count`` records that end above an LSN."""
        at = bisect_right(self._lsns, lsn)
        return self.records[at : at + count]

    def remove_below(self, lsn: Lsn) -> bool:
        """The safekeepers forget WAL; whether there was any."""
        if lsn <= self.removed_lsn:
            return False
        self.removed_lsn = lsn
        return True
