"""Aux files: small files outside of relations, such as a replication slot's state, that WAL carries to the next compute.

Invariant: nobody who can only speak SQL makes one, and there are only those that Postgres itself keeps, and a few of ours. A
logical message with the prefix ``neon-file:<path>`` says what is in a file. Every role may call ``pg_logical_emit_message``,
but the server then writes the oid of the session's database into the record; only our own code leaves 0 there.
"""

import re
import struct

from neon_services.ground.errors import CorruptionError

#: What ALTER SYSTEM has set, as in postgresql.auto.conf. The name is another one: under that one, timelines may still hold what
#: SQL sessions put there before their messages were refused.
ALTER_SYSTEM = "neon.alter_system"
#: The number of the first WAL segment that is not archived, in decimal (postgres_ext/neon/commit/archive.c).
ARCHIVE = "neon.archive"
#: The backup history files that waited for the archiver at the last clean stop (compute/datadir/archive_queue.py).
BACKUP_HISTORIES = "neon.backup_histories"
#: The end of a clean shutdown (clean_stop.py).
CLEAN_STOP = "neon.clean_stop"
#: Marks a timeline that began as a branch, so that compute_ctl detaches it from its parent's publishers. Ingest writes it with
#: the first record; WAL cannot, and branches that an earlier release has started have none.
BRANCHED = "neon.branched"
#: What was in the cache lately (postgres_ext/neon/cache/warming/hot_pages.c) or at a clean stop (compute/datadir/hot_pages.py).
HOT_PAGES = "neon.hot"
#: Where a logical follower last had a state of its source, as a ``protocols.follow.SourceState`` in JSON. No compute reads it.
SOURCE_STATE = "neon.source_state"
#: Written by a shutdown and read by the next start; stale after anything else. The last one says what was in shared buffers.
STATISTICS = ("pg_stat/pgstat.stat", "pg_stat/pg_stat_statements.stat", "autoprewarm.blocks")
#: A random text that stays while unlogged tables keep their rows, for kept sessions. Likewise stale after anything else.
UNLOGGED_EPOCH = "neon.unlogged_epoch"
#: The positions of replication origins. Between a magic number and a checksum, it has the ID and LSN of each.
ORIGINS_FILE, ORIGIN = "pg_logical/replorigin_checkpoint", struct.Struct("<H6xQ")

_PREFIX = b"neon-file:"
_MESSAGE = struct.Struct("<IIQQ")  # database, transactional, sizes of the prefix with its final zero and of the content
_PATH = re.compile(
    r"pg_replslot/[a-z0-9_]{1,63}/state"
    r"|pg_logical/snapshots/[0-9A-F]{1,8}-[0-9A-F]{1,8}\.snap"
    r"|pg_logical/mappings/map(-[0-9a-f]{1,8}){2}-[0-9A-F]{1,8}_[0-9A-F]{1,8}(-[0-9a-f]{1,8}){2}"
    r"|pg_logical/replorigin_checkpoint"
    rf"|{re.escape(SOURCE_STATE)}|"
    + "|".join(map(re.escape, (*STATISTICS, ALTER_SYSTEM, ARCHIVE, BACKUP_HISTORIES, CLEAN_STOP, HOT_PAGES, UNLOGGED_EPOCH)))
)


def is_aux_file(path: str) -> bool:
    """Whether WAL may say what is in this file."""
    return _PATH.fullmatch(path) is not None


def message_path(database: int, prefix: bytes) -> str | None:
    """The file that a logical message is about; None when it is a message of a user, whatever it claims."""
    if database != 0 or not prefix.startswith(_PREFIX):
        return None
    path = prefix.removeprefix(_PREFIX).decode("utf-8", "replace")
    return path if is_aux_file(path) else None


def encode_message(path: str, content: bytes) -> bytes:
    """The main data of the logical message that says what is in a file."""
    prefix = _PREFIX + path.encode() + b"\0"
    return _MESSAGE.pack(0, 0, len(prefix), len(content)) + prefix + content


def encode_aux_file(path: str, content: bytes) -> bytes:
    """The value of an aux file key: version 1, then path and content, each with its u32 length."""
    name = path.encode()
    return b"\x01" + struct.pack(">I", len(name)) + name + struct.pack(">I", len(content)) + content


def decode_aux_files(value: bytes) -> list[tuple[str, bytes]]:
    """Return all (path, content) pairs of an aux file value.

    There are several only when their hashes collide. Raises CorruptionError.
    """
    if not value:
        return []
    found, offset = [], 1
    try:
        while offset < len(value):
            (size,) = struct.unpack_from(">I", value, offset)
            path = value[offset + 4 : offset + 4 + size].decode()
            offset += 4 + size
            (size,) = struct.unpack_from(">I", value, offset)
            found.append((path, value[offset + 4 : offset + 4 + size]))
            offset += 4 + size
    except (struct.error, UnicodeDecodeError) as error:
        raise CorruptionError(f"an aux file value is malformed: {error}") from error
    if value[0] != 1 or offset != len(value):
        raise CorruptionError(f"an aux file value is malformed (version {value[0]}, {len(value)} bytes)")
    return found
