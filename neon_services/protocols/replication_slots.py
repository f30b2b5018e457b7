"""The files of replication slots in a basebackup.

The library logs a slot's state as Postgres writes it, and behind it, in the same file, the snapshot that decoding begins from:
its LSN and its content (``postgres_ext/neon/commit/slots.c``).
"""

import re
import struct
from collections.abc import Mapping
from typing import NamedTuple

from neon_services.ground.errors import ProtocolViolation
from neon_services.ground.lsn import Lsn

# magic, checksum, version, length of what follows; name, database, persistency, xmin, catalog_xmin, restart_lsn
_STATE = struct.Struct("<4I64s4IQ")
_CONSTANT_SIZE = 16
_STATE_PATH = re.compile(r"pg_replslot/([a-z0-9_]+)/state")


class Slot(NamedTuple):
    """The fields of a replication slot that are needed here."""

    name: str
    is_logical: bool
    restart_lsn: Lsn  # 0: it needs no WAL


def slots_of(files: Mapping[str, bytes]) -> tuple[Slot, ...]:
    """The slots among the files of a basebackup. Raises ProtocolViolation."""
    found = []
    for path, content in files.items():
        if match := _STATE_PATH.fullmatch(path):
            if len(content) < _STATE.size:
                raise ProtocolViolation(f"{path} in the basebackup has only {len(content)} bytes")
            state = _STATE.unpack_from(content)
            found.append(Slot(match[1], state[5] != 0, Lsn(state[9])))
    return tuple(found)


def snapshots_of(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """The snapshots that stand behind the states of slots, as files."""
    found = {}
    for path, content in files.items():
        if _STATE_PATH.fullmatch(path) and len(content) >= _STATE.size:
            rest = content[_CONSTANT_SIZE + _STATE.unpack_from(content)[3] :]
            if len(rest) > 8:
                lsn = int.from_bytes(rest[:8], "little")
                found[f"pg_logical/snapshots/{lsn >> 32:X}-{lsn & 0xFFFF_FFFF:X}.snap"] = rest[8:]
    return found
