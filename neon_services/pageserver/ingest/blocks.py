"""The block references of a batch of WAL, in bulk: rows for the pages, growth of the relations.

Invariant: whenever a relation grows, every new block gets a base at that LSN: the record that initialises it or, for blocks in
the gap and for a record that initialises nothing (visibility map), a page of zeros. So a page's history never reaches behind a
truncation or a drop: what was cut off has no base that a later read could find first.
"""

from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from neon_services.ground.errors import CorruptionError
from neon_services.ground.lsn import Lsn, format_lsn
from neon_services.pageserver import keys
from neon_services.pageserver.ingest.records import truncate
from neon_services.pageserver.ingest.tip import TipState
from neon_services.pageserver.keys import RelTag
from neon_services.pageserver.layers.row_order import number_pairs
from neon_services.pageserver.layers.values import IMAGE, WAL, WAL_INIT, IndexArray, U8Array, U32Array, U64Array, expand_ranges
from neon_services.protocols.interpreted_metadata import SmgrTruncate
from neon_services.wal.full_pages import full_pages
from neon_services.wal.records import REF_FPI, REF_IMPLIED_VM, REF_WILL_INIT, WalBatch

GAP_BLOCKS_MAX = 1 << 22  # 32 GiB: a larger jump is a damaged record, not a relation that grows
_BACKUP_GAP_BLOCKS = 1 << 18  # more than one batch of WAL can add to a relation
_HASH_RMID = 12
_SHIFT = np.uint64(33)  # a block number and 1 fit below
_MASK = np.uint64((1 << 33) - 1)
_ROW_BITS = 31  # what is left of 64 bits beside such a size
_LAST_ROW = (1 << _ROW_BITS) - 1

Cuts = deque[tuple[SmgrTruncate, Lsn]]  #: truncations in WAL order, each with the end of its record


@dataclass(slots=True)
class BlockRefs:
    """The references of a batch, grouped by relation fork."""

    tags: list[RelTag]  #: the distinct forks
    numbers: dict[RelTag, int]  #: their places in ``tags``
    group: IndexArray  #: for each reference, the number of its fork
    rows: "_PageRows"
    first_lsns: list[int]  #: for each fork, the end of the first record that names it
    last_lsns: list[int]


class _PageRows(NamedTuple):
    """The columns of one row for each block reference. Each row points to its WAL record."""

    hi: U64Array
    lo: U64Array
    lsn: U64Array
    kinds: U8Array
    offsets: U64Array
    lengths: U32Array


def group_refs(batch: WalBatch) -> BlockRefs:
    """Find the distinct relation forks of a batch's references."""
    refs = batch.refs
    if not len(refs):
        return BlockRefs([], {}, np.empty(0, np.int64), _page_rows(batch), [], [])
    place = refs["spc"].astype(np.uint64) << np.uint64(32) | refs["db"]
    first, group = number_pairs(place, refs["rel"].astype(np.uint64) << np.uint64(2) | (refs["fork"] & np.uint8(3)))
    rows = refs[first]
    columns = (rows[name].tolist() for name in ("spc", "db", "rel", "fork"))
    tags = [RelTag(*fields) for fields in zip(*columns, strict=True)]
    numbers = {tag: number for number, tag in enumerate(tags)}
    page_rows, last_lsns = _page_rows(batch), np.zeros(len(tags), np.uint64)
    np.maximum.at(last_lsns, group, page_rows.lsn)
    return BlockRefs(tags, numbers, group, page_rows, rows["end_lsn"].tolist(), last_lsns.tolist())


def _page_rows(batch: WalBatch) -> _PageRows:
    refs = batch.refs
    hi, lo = keys.block_keys(refs["spc"], refs["db"], refs["rel"], refs["fork"], refs["blk"])
    initialises = ((refs["flags"] & (REF_WILL_INIT | REF_FPI)) != 0) & ((refs["flags"] & REF_IMPLIED_VM) == 0)
    record = refs["rec"].astype(np.intp)
    offsets, lengths = (batch.records[column].take(record) for column in ("blob_off", "tot_len"))
    lengths = (lengths + np.uint32(15)) & np.uint32(0xFFFF_FFF8)  # [u64 end_lsn][record] padded to 8
    kinds = np.where(initialises, np.uint8(WAL_INIT), np.uint8(WAL))
    return _PageRows(hi, lo, refs["end_lsn"].astype(np.uint64), kinds, offsets.astype(np.uint64), lengths)


def put_blocks(
    tip: TipState, batch: WalBatch, blocks: BlockRefs, ours: npt.NDArray[np.bool_], first: int, last: int, cuts: Cuts
) -> None:
    """Put the rows of the references ``[first, last)``; the forks must be prefetched.

    ``ours`` says for each fork whether its tablespace is stored. Those of the ``cuts`` that a reference depends on are carried
    out and removed; the others are the caller's to carry out next.
    """
    if first == last:
        return
    refs, group = batch.refs[first:last], blocks.group[first:last]
    rows: list[np.ndarray] = [column[first:last] for column in blocks.rows]
    if not ours.all():
        refs, group, *rows = _only(ours[group], refs, group, *rows)
        if not len(refs):
            return
    implied = (refs["flags"] & REF_IMPLIED_VM) != 0
    sizes = np.zeros(len(blocks.tags), np.uint64)
    present = np.bincount(group, minlength=len(sizes)) > 0
    absent: list[int] = []
    for number in np.flatnonzero(present).tolist():
        size = tip.size_of(blocks.tags[number])
        if size is None:
            absent.append(number)
        else:
            sizes[number] = size
    for number in absent:
        explicit = np.flatnonzero((group == number) & ~implied)
        if len(explicit):
            tip.create_relation(blocks.tags[number], Lsn(int(refs["end_lsn"][explicit[0]])))

    if refs["end_lsn"][0] <= tip.consistent_lsn:
        kept = ~_are_gone_from_backup(refs, sizes.take(group), tip.consistent_lsn)
        refs, group, implied, *rows = _only(kept, refs, group, implied, *rows)
    if cuts:
        tip.rows.sort_at_finish()
        beyond = np.arange(len(refs))
    else:
        block = np.ascontiguousarray(refs["blk"])
        is_beyond = block >= sizes.take(group)
        # A bulk load names each new block hundreds of times in a row, and only the first time can make the fork grow.
        is_beyond[1:] &= (block[1:] != block[:-1]) | (group[1:] != group[:-1]) | implied[1:] | implied[:-1]
        beyond = np.flatnonzero(is_beyond)
    if len(beyond) and len(lost := _resize(tip, blocks.tags, refs.take(beyond), group.take(beyond), cuts)):
        keep = np.ones(len(refs), bool)
        keep[beyond[lost]] = False
        refs, *rows = _only(keep, refs, *rows)
    _put_page_rows(tip, batch, refs, _PageRows(*rows))


def _only(kept: npt.NDArray[np.bool_], *columns: np.ndarray) -> list[np.ndarray]:
    return [column[kept] for column in columns]


def _are_gone_from_backup(refs: np.ndarray, sizes: U64Array, consistent_lsn: Lsn) -> npt.NDArray[np.bool_]:
    """References far beyond what a base backup has of a relation, which was dropped or truncated before it was copied.

    Only a hash index grows by such steps.
    """
    is_far = refs["blk"] > sizes + np.uint64(_BACKUP_GAP_BLOCKS)
    return is_far & (refs["end_lsn"] <= consistent_lsn) & (refs["rmid"] != _HASH_RMID)


def _put_page_rows(tip: TipState, batch: WalBatch, refs: np.ndarray, rows: _PageRows) -> None:
    whole, pages = full_pages(batch, refs)
    if pages:
        rows.kinds[whole], rows.lengths[whole] = IMAGE, keys.PAGE_SIZE
        rows.offsets[whole] = tip.rows.add_data(pages) + np.arange(len(whole)) * keys.PAGE_SIZE
    tip.rows.put_columns(*rows)


def _resize(tip: TipState, tags: list[RelTag], refs: np.ndarray, group: IndexArray, cuts: Cuts) -> IndexArray:
    """Follow the sizes of forks through these references and the cuts between them, and put the rows for growth.

    A *stretch* is one fork's references between two cuts, in which its size is a running maximum. Return the numbers of the
    implied references whose block does not exist at their time.
    """
    lsns, implied = refs["end_lsn"].astype(np.uint64), (refs["flags"] & REF_IMPLIED_VM) != 0
    needed = np.where(implied, np.uint64(0), refs["blk"] + np.uint64(1))
    first, stretch = number_pairs(group, np.array([lsn for _, lsn in cuts], np.uint64).searchsorted(lsns))
    peaks = np.zeros(len(first), np.uint64)  # the largest size, and of its references the first one
    np.maximum.at(peaks, stretch, needed << np.uint64(_ROW_BITS) | _LAST_ROW - np.arange(len(refs), dtype=np.uint64))
    columns = group[first], lsns[first], peaks >> np.uint64(_ROW_BITS), lsns[_LAST_ROW - (peaks & np.uint64(_LAST_ROW))]
    sizes = []
    for number, first_lsn, peak, peak_lsn in zip(*(column.tolist() for column in columns), strict=True):
        while cuts and cuts[0][1] < first_lsn:  # a truncation's own blocks are those before the cut
            truncate(tip, *cuts.popleft())
        sizes.append(tip.size_of(tags[number]) or 0)
        if peak > sizes[-1]:
            tip.size_was_put(tags[number], peak, peak_lsn)

    rows = np.argsort(stretch, kind="stable")
    owner = stretch[rows]
    packed = owner.astype(np.uint64) << _SHIFT
    before = packed | np.array(sizes, np.uint64)[owner]
    np.maximum(before[1:], np.maximum.accumulate(packed | needed[rows])[:-1], out=before[1:])
    old = (before & _MASK).astype(np.int64)
    is_missing = refs["blk"][rows] >= old
    if (grows := is_missing & ~implied[rows]).any():
        _put_growth(tip, refs[rows[grows]], old[grows])
    return rows[is_missing & ~grows]


def _put_growth(tip: TipState, growing: np.ndarray, old: IndexArray) -> None:
    """Add the rows for new sizes and zero pages, for references that each make a fork of this ``old`` size longer."""
    new, lsn = growing["blk"].astype(np.int64) + 1, growing["end_lsn"].astype(np.uint64)
    initialises = (growing["flags"] & (REF_WILL_INIT | REF_FPI)) != 0
    zero_until = new - initialises
    if int((zero_until - old)[lsn > tip.consistent_lsn].sum()) > GAP_BLOCKS_MAX:
        worst = int(np.argmax(zero_until - old))
        tag = RelTag(*(int(growing[name][worst]) for name in ("spc", "db", "rel", "fork")))
        raise CorruptionError(
            f"the record that ends at {format_lsn(int(lsn[worst]))} extends relation {tag} from "
            f"{old[worst]} to {new[worst]} blocks: a gap this large means corrupt WAL"
        )
    zero_of, zero_block = expand_ranges(old, zero_until)
    if len(zero_of):
        fresh = growing[zero_of]
        tip.rows.put_zero_pages(
            *keys.block_keys(fresh["spc"], fresh["db"], fresh["rel"], fresh["fork"], zero_block), lsn[zero_of]
        )
    at = tip.rows.add_data(new.astype("<u4").tobytes())
    size_hi, size_lo = keys.block_keys(
        growing["spc"], growing["db"], growing["rel"], growing["fork"], np.full(len(new), keys.SIZE_BLOCK, np.uint64)
    )
    tip.rows.put_columns(size_hi, size_lo, lsn, IMAGE, np.uint64(at) + np.arange(len(new), dtype=np.uint64) * np.uint64(4), 4)
