"""One endpoint's query history on this host, in an SQLite file. The functions block, and raise sqlite3.Error.

Invariant: samples are deleted together with the record that their time was sampled, so what is missing shows as a gap.
"""

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator
from pathlib import Path

import msgspec
from msgspec.structs import astuple

from neon_services.protocols.query_history import KEPT_S, TEXTS_KEPT_S, Records, Run

# A statement is the number that its ID spells. `called` is when it last ran, and 0 if only samples have seen it.
_SCHEMA = """
PRAGMA auto_vacuum = FULL;
BEGIN;
CREATE TABLE runs (start INTEGER PRIMARY KEY, end INTEGER, moves INTEGER);
CREATE TABLE sampled (start INTEGER PRIMARY KEY, end INTEGER);
CREATE TABLE waits (start, wait, statement, samples, PRIMARY KEY (start, wait, statement)) WITHOUT ROWID;
CREATE TABLE blocks (end INTEGER, start INTEGER, weight INTEGER, block BLOB);
CREATE INDEX blocks_end ON blocks (end);
CREATE TABLE readings (end INTEGER PRIMARY KEY, start INTEGER, is_full INTEGER);
CREATE TABLE counters (end, statement, calls, microseconds, rows, pages, PRIMARY KEY (end, statement)) WITHOUT ROWID;
CREATE TABLE statements (id INTEGER PRIMARY KEY, used INTEGER, called INTEGER, database TEXT, role TEXT, text TEXT);
PRAGMA user_version = 1;
COMMIT
"""
_ADD_WAIT = "INSERT INTO waits VALUES (?, ?, ?, ?) ON CONFLICT DO UPDATE SET samples = samples + excluded.samples"
_ADD_READING = "INSERT INTO readings VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET is_full = is_full OR excluded.is_full"
_ADD_COUNTERS = """INSERT INTO counters VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET calls = calls + excluded.calls,
microseconds = microseconds + excluded.microseconds, rows = rows + excluded.rows, pages = pages + excluded.pages"""
# The text from pg_stat_statements replaces that of a sample, which may be cut.
_ADD_STATEMENT = """INSERT INTO statements VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET used = excluded.used,
(database, role, text) = (excluded.database, excluded.role,
  CASE WHEN text = '' OR (excluded.called AND excluded.text <> '') THEN excluded.text ELSE text END)"""
_EXTEND = (
    "UPDATE sampled SET end = max(end, :end) WHERE start = (SELECT max(start) FROM sampled) AND :start BETWEEN start AND end"
)


@contextlib.contextmanager
def opened(path: Path) -> Iterator[sqlite3.Connection]:
    """Open the file for one transaction, and create it if necessary."""
    with contextlib.closing(sqlite3.connect(path, timeout=60)) as store:
        if not store.execute("PRAGMA user_version").fetchone()[0]:
            store.executescript(_SCHEMA)
        store.execute("PRAGMA temp_store = MEMORY")  # the agent's unit may have no directory for temporary files
        with store:
            yield store


def add(store: sqlite3.Connection, runs: Iterable[Run], records: Records, now: int) -> None:
    """Add runs of the endpoint, and what it has recorded."""
    store.executemany("INSERT INTO runs VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET end = excluded.end", map(astuple, runs))
    for start, end in records.sampled:
        if not store.execute(_EXTEND, {"start": start, "end": end}).rowcount:
            store.execute("INSERT INTO sampled VALUES (?, ?) ON CONFLICT DO NOTHING", (start, end))
    store.executemany(_ADD_WAIT, ((start, wait, int(name, 16), count) for start, wait, name, count in records.waits))
    blocks = (
        (one.end, one.start, float((one.end - one.start) * one.count), msgspec.json.encode(one)) for one in records.blocks
    )
    store.executemany("INSERT INTO blocks VALUES (?, ?, ?, ?)", blocks)
    for statements, called in ((records.seen, 0), (records.counted, now)):
        store.executemany(_ADD_STATEMENT, ((int(s.id, 16), now, called, s.database, s.role, s.text) for s in statements))
    for reading in records.readings:
        store.execute(_ADD_READING, (reading.end, reading.start, reading.is_full))
        counters = [(reading.end, int(one.statement, 16), *astuple(one)[1:]) for one in reading.counters]
        store.executemany(_ADD_COUNTERS, counters)
        store.executemany("UPDATE statements SET used = ?, called = ? WHERE id = ?", ((now, now, one[1]) for one in counters))


def end_runs(store: sqlite3.Connection, now: int) -> None:
    store.execute("UPDATE runs SET end = max(start, ?) WHERE end IS NULL", (now,))


def _delete_before(store: sqlite3.Connection, moment: int, of_texts: int) -> None:
    store.execute("DELETE FROM waits WHERE start < ?", (moment,))
    for table in ("sampled", "blocks", "readings", "counters"):
        store.execute(f"DELETE FROM {table} WHERE end <= ?", (moment,))
    store.execute("UPDATE OR REPLACE sampled SET start = :moment WHERE start < :moment", {"moment": moment})
    store.execute("DELETE FROM statements WHERE used < ? OR (used < ? AND NOT called)", (of_texts, moment))


def expire(store: sqlite3.Connection, now: int) -> bool:
    """Delete what is too old, and return whether anything is left."""
    _delete_before(store, now - KEPT_S, now - TEXTS_KEPT_S)
    store.execute("DELETE FROM runs WHERE end < ?", (now - TEXTS_KEPT_S,))
    return store.execute("SELECT true FROM runs").fetchone() is not None


def shrink(store: sqlite3.Connection, size_bytes: int, now: int) -> None:
    """Delete the oldest history, until the rest has at most this size."""
    size = "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, pragma_page_size"
    age_s = TEXTS_KEPT_S
    while store.execute(size).fetchone()[0] > size_bytes and age_s >= 0:
        age_s = age_s * 7 // 8 - 1
        # A forged record can have any time, so the last round deletes all.
        moment = now - age_s if age_s >= 0 else 1 << 62
        _delete_before(store, max(moment, now - KEPT_S), moment)
