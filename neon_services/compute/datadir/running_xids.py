"""The transactions that are open at a standby's start, as a stock standby knows them after replaying all WAL up to there.

Invariant: every transaction and subtransaction that can still commit is listed, or assigned to a listed one. The standby would
mark the rows of any other one as aborted.
"""

from collections.abc import Iterable
from pathlib import Path

import numpy as np

from neon_services.compute_host.postgres_messages import NEEDS_PRIMARY
from neon_services.ground.error_codes import ErrorCode
from neon_services.ground.errors import NeonError
from neon_services.protocols.open_transactions import ENTRY, OpenTransactions
from neon_services.wal.control_data import CheckPoint, ControlFile
from neon_services.wal.standby_start import Running
from neon_services.wal.xact import parse_prepare

#: What a standby with the lowest settings has room for.
RUNNING_MAX = 4000
_XIDS_PER_BACKEND = 65  # its own, and 64 subtransactions that it has not assigned yet
_XIDS_PER_SEGMENT = 1 << 20
_FIRST_NORMAL = 3
_COMMITTED, _ABORTED = 1, 2
_MASK32 = 0xFFFF_FFFF


def running_at_start(pg_xact: Path, control: ControlFile, known: OpenTransactions, prepared: Iterable[bytes]) -> Running:
    """Return the transactions that are open at the start.

    ``prepared`` are the files of pg_twophase. Raises NeonError if there are too many, and OSError.
    """
    checkpoint, end = control.checkpoint, control.checkpoint.next_full_xid
    entries = np.concatenate([known.entries, *map(_entries_of_prepared, prepared)])
    prepared_xids = np.concatenate([entries[name][len(known.entries) :] for name in ("xid", "number")])
    xids = _without_outcome(pg_xact, checkpoint)
    xids = xids[(_age(xids, end) <= end - known.first_xid) | np.isin(xids, prepared_xids)]
    entries = entries[np.isin(entries["xid"], xids)]
    is_lock = entries["relation"] != 0
    assigned = entries[~is_lock & (entries["number"] != entries["xid"]) & np.isin(entries["number"], xids)]
    listed = xids[~np.isin(xids, assigned["number"])]
    backends = control.max_connections + control.max_worker_processes + control.max_prepared_xacts
    _refuse_above(max(RUNNING_MAX, _XIDS_PER_BACKEND * backends), listed)
    return Running(
        xids=listed.tolist(),
        latest_completed=_latest_completed(xids, end),
        subxids={top: np.unique(assigned["number"][assigned["xid"] == top]) for top in np.unique(assigned["xid"]).tolist()},
        locks=entries[is_lock].tolist(),
    )


def running_xids(pg_xact: Path, checkpoint: CheckPoint) -> list[int]:
    """Return the XIDs without an outcome in pg_xact, oldest first. Raises NeonError if there are too many, and OSError."""
    xids = _without_outcome(pg_xact, checkpoint)
    _refuse_above(RUNNING_MAX, xids)
    return xids.tolist()


def _refuse_above(limit: int, xids: np.ndarray) -> None:
    """Raise NeonError if too many transactions may be open.

    That happens only in history that a release before 0.4.0 ingested, which records neither XID assignments nor the ends by a
    crash.
    """
    if len(xids) > limit:
        raise NeonError(
            f"{NEEDS_PRIMARY}: more than {limit} transactions and subtransactions may be open there",
            code=ErrorCode.REPLICA_NEEDS_PRIMARY,
        )


def _entries_of_prepared(state: bytes) -> np.ndarray:
    """Return a prepared transaction's entries.

    It counts as its own subtransaction, so that one without any has an entry, too.
    """
    prepare = parse_prepare(state)
    entries = np.zeros(1 + len(prepare.subxacts), ENTRY)
    entries["xid"], entries["number"] = prepare.twophase_xid, (prepare.twophase_xid, *prepare.subxacts)
    return entries


def _age(xids: np.ndarray, next_full_xid: int) -> np.ndarray:
    return (next_full_xid - xids.astype(np.int64)) & _MASK32


def _latest_completed(open_xids: np.ndarray, next_full_xid: int) -> int:
    """Return the newest xid before the next one that is not open."""
    candidates = (next_full_xid - 1 - np.arange(len(open_xids) + 1 + _FIRST_NORMAL)) & _MASK32
    return int(candidates[(candidates >= _FIRST_NORMAL) & ~np.isin(candidates, open_xids)][0])


def _without_outcome(pg_xact: Path, checkpoint: CheckPoint) -> np.ndarray:
    end = checkpoint.next_full_xid
    ages = [(end - xid) & _MASK32 for xid in (checkpoint.oldest_active_xid, checkpoint.oldest_xid) if xid]
    at, found = end - min((age if age < 1 << 31 else 0 for age in ages), default=0), [np.empty(0, np.uint32)]
    while at < end:
        segment, first = divmod(at & _MASK32, _XIDS_PER_SEGMENT)
        count, path = min(end - at, _XIDS_PER_SEGMENT - first), pg_xact / f"{segment:04X}"
        content = np.frombuffer((path.read_bytes() if path.exists() else b"").ljust(_XIDS_PER_SEGMENT // 4, b"\0"), np.uint8)
        places = np.arange(first, first + count)
        status = content[places // 4] >> (places % 4 * 2) & 3
        xids = places[(status != _COMMITTED) & (status != _ABORTED)] + segment * _XIDS_PER_SEGMENT
        found.append(xids[xids >= _FIRST_NORMAL].astype(np.uint32))
        at += count
    return np.concatenate(found)
