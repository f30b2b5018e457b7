"""What a standby learns from the WAL of open transactions, and pg_xact does not tell: their locks and subtransactions.

The pageserver stores these entries, and a read-only compute gets them in its basebackup. An entry can outlast its
transaction, so the reader checks whether that is still open.
"""

from dataclasses import dataclass, field

import numpy as np

from neon_services.ground.errors import ProtocolViolation

#: The member of a basebackup: ``first_xid`` as a little-endian u64, then the entries.
OPEN_TRANSACTIONS = "neon.open_transactions"
#: An exclusive lock as in xl_standby_lock, where ``number`` is the database. With relation 0, ``number`` is a subtransaction.
ENTRY = np.dtype([("xid", "<u4"), ("number", "<u4"), ("relation", "<u4")])


@dataclass(frozen=True, slots=True)
class OpenTransactions:
    """The locks and subtransactions of the transactions that are open at one LSN."""

    first_xid: int = 0  #: the next full xid at the primary's last start: of earlier ones, only prepared ones can be open
    entries: np.ndarray = field(default_factory=lambda: np.empty(0, ENTRY))

    def encode(self) -> bytes:
        return self.first_xid.to_bytes(8, "little") + self.entries.tobytes()

    @classmethod
    def decode(cls, content: bytes) -> "OpenTransactions":
        """Parse the file from a basebackup. Raises ProtocolViolation."""
        if len(content) % ENTRY.itemsize != 8:
            raise ProtocolViolation(f"{OPEN_TRANSACTIONS} in the basebackup is cut off: {len(content)} bytes")
        return cls(int.from_bytes(content[:8], "little"), np.frombuffer(content, ENTRY, offset=8))
