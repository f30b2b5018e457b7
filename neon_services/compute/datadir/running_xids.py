"""The transactions that are open at a replica's start, from pg_xact, so that it need not wait for the primary's own list.

Invariant: the list has every open transaction and subtransaction. Others do no harm: those that a crash has ended, and numbers
that were never used, stay invisible in either case, and the primary's next list removes them.
"""

from pathlib import Path

import numpy as np

from neon_services.compute_host.postgres_messages import NEEDS_PRIMARY
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import NeonError
from neon_services.wal.control_data import CheckPoint

#: A standby with 100 connections has room for 7,900, and must leave some for those to come.
RUNNING_MAX = 4000
_XIDS_PER_SEGMENT = 1 << 20
_FIRST_NORMAL = 3
_COMMITTED, _ABORTED = 1, 2


def running_xids(pg_xact: Path, checkpoint: CheckPoint) -> list[int]:
    """Oldest first. Raises NeonError when there are too many, OSError."""
    end = checkpoint.next_full_xid
    ages = [(end - xid) & 0xFFFF_FFFF for xid in (checkpoint.oldest_active_xid, checkpoint.oldest_xid) if xid]
    at, found = end - min((age for age in ages if age < 1 << 31), default=0), list[int]()
    while at < end:
        segment, first = divmod(at & 0xFFFF_FFFF, _XIDS_PER_SEGMENT)
        count, path = min(end - at, _XIDS_PER_SEGMENT - first), pg_xact / f"{segment:04X}"
        content = np.frombuffer((path.read_bytes() if path.exists() else b"").ljust(_XIDS_PER_SEGMENT // 4, b"\0"), np.uint8)
        places = np.arange(first, first + count)
        status = content[places // 4] >> (places % 4 * 2) & 3
        xids = places[(status != _COMMITTED) & (status != _ABORTED)] + segment * _XIDS_PER_SEGMENT
        found += xids[xids >= _FIRST_NORMAL][: RUNNING_MAX + 1].tolist()
        if len(found) > RUNNING_MAX:
            raise NeonError(
                f"{NEEDS_PRIMARY}: more than {RUNNING_MAX} transactions and subtransactions may be open there",
                code=ErrorCode.REPLICA_NEEDS_PRIMARY,
            )
        at += count
    return found
