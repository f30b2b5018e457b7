"""The mark that a clean shutdown leaves at the end of the WAL, and the pages of unlogged tables that are valid with it.

Invariant: the mark counts only while the log ends exactly where it says, which is at the end of its own record. Any record of a
later compute, and each compute begins with one, makes it void: statistics and unlogged tables are then reset, as after a crash.
"""

import struct
from dataclasses import dataclass

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn
from neon_services.protocols.page_keys import RelTag

_HEADER = struct.Struct("<QQ")
_FORK = struct.Struct("<IIIII")


@dataclass(frozen=True, slots=True)
class CleanStop:
    """The facts of a clean shutdown that the next start may rely on."""

    end_lsn: Lsn  #: where the log ends
    unlogged_lsn: Lsn  #: Postgres's counter that stands for the LSN in unlogged relations
    unlogged: dict[RelTag, int]  #: the number of blocks in each fork of each unlogged relation, except the init forks

    def encode(self) -> bytes:
        """The content of the aux file."""
        forks = b"".join(_FORK.pack(*tag, blocks) for tag, blocks in self.unlogged.items())
        return _HEADER.pack(self.end_lsn, self.unlogged_lsn) + forks

    @classmethod
    def decode(cls, content: bytes) -> "CleanStop":
        """Parse the mark of a clean shutdown. Raises CorruptionError."""
        if len(content) < _HEADER.size or (len(content) - _HEADER.size) % _FORK.size:
            raise CorruptionError(f"the mark of a clean shutdown has {len(content)} bytes")
        end_lsn, unlogged_lsn = _HEADER.unpack_from(content)
        forks = _FORK.iter_unpack(content[_HEADER.size :])
        return cls(Lsn(end_lsn), Lsn(unlogged_lsn), {RelTag(*fields): blocks for *fields, blocks in forks})
