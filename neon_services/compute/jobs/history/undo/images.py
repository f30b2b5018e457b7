"""Finds the row versions that only one side of a difference has, a few megabytes of pages at a time."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

import numpy as np

from neon_services.compute.jobs.history.difference import Difference, Side
from neon_services.compute.jobs.history.undo.catalog import Attribute
from neon_services.compute.jobs.history.undo.step import SEARCH_PATH
from neon_services.compute.jobs.history.undo.text import literal

#: Prepares a session that reads images. Even a scan needs the user's search path, if an index's function relies on it.
PREPARING = f"SELECT pg_catalog.set_config('search_path', {SEARCH_PATH}, false), set_config('enable_seqscan', 'off', false)"
_BLOCKS_AT_ONCE = 1000  # the compute's cache keeps them from the search until their rows are read
_VERSION = np.dtype([("block", ">u4"), ("item", ">u2"), ("xmin", ">u4")])
#: currtid2 follows the updates of a row, to the version that this compute sees.
_KEYS = """SELECT encode(string_agg(int8send(coalesce(digest, 0)), '' ORDER BY n), 'hex')
FROM (SELECT pg_catalog.currtid2({name}, tid) AS tid, n FROM pg_catalog.unnest({tids}) WITH ORDINALITY u(tid, n) OFFSET 0) u
LEFT JOIN LATERAL (SELECT pg_catalog.hashtextextended(ROW({key})::text, 0) AS digest
  FROM ONLY {table} t WHERE t.ctid = u.tid OFFSET 0) t ON true"""
_TID = b'"(0000000000,00000)",'


@dataclass(frozen=True, slots=True)
class Images:
    name: str  #: "before" or "after"
    side: Side
    versions: np.ndarray

    def query(self, columns: list[str]) -> str:
        assert self.side.table is not None
        return f"SELECT {', '.join(columns)} FROM ONLY {self.side.table.label} t WHERE t.ctid = ANY ({_tids(self.versions)})"

    def value(self, name: str, one: Attribute) -> str:
        """Return the SQL of a field's image."""
        may_be_widened = one.base in ("integer", "bigint", "text", "character varying")
        return self.side.columns[name] + f"::{one.carrier}" * (
            may_be_widened or one.carrier != one.base or not one.has_binary_form
        )


def _tids(versions: np.ndarray) -> str:
    text = np.tile(np.frombuffer(_TID, np.uint8), (len(versions), 1))
    for name, end, digits in (("block", 12, 10), ("item", 18, 5)):
        powers = 10 ** np.arange(digits - 1, -1, -1)
        text[:, end - digits : end] += (versions[name].astype(np.int64)[:, None] // powers % 10).astype(np.uint8)
    return f"'{{{text.tobytes()[:-1].decode()}}}'::tid[]"


async def _keys(side: Side, key: list[str], versions: np.ndarray) -> np.ndarray:
    """Return for each row version a digest of the key that its row has on this side, or 0 if the row is gone."""
    assert side.table is not None
    values, label = ", ".join(side.columns[name] for name in key), side.table.label
    ((found,),) = await side.past.read(_KEYS.format(key=values, name=literal(label), table=label, tids=_tids(versions)))
    return np.frombuffer(bytes.fromhex(found or ""), np.int64)


async def _follow_keys(difference: Difference, versions: np.ndarray, size_after: int) -> None:
    """Count the rows whose key has changed, by reading them.

    The WAL cannot tell an update of the key from one of another unique column, or of a row that was locked before.
    """
    sides, left = (difference.before, difference.after), versions.compress(versions["block"] < size_after)
    old, new = await asyncio.gather(*(_keys(side, difference.result.key, left) for side in sides))
    difference.has_new_keys |= bool(((new != 0) & (new != old)).any())
    difference.lost_keys += len(versions) - int((new == old).sum())


async def _versions(side: Side, blocks: np.ndarray) -> np.ndarray:
    return np.frombuffer(await side.scan("tidsend(t.ctid) || xidsend(t.xmin)", blocks), _VERSION)


def _numbers(versions: np.ndarray, blocks: np.ndarray) -> np.ndarray:
    """Encode each row version in these few blocks as an integer, because numpy sorts those much faster than bytes."""
    return np.asarray(
        np.searchsorted(blocks, versions["block"]) << 48 | versions["item"].astype(np.int64) << 32 | versions["xmin"]
    )


async def images_of(difference: Difference, progress: Callable[[str], None]) -> AsyncIterator[Images]:
    """Yield the row versions that only one side has.

    Within one file, versions with the same TID and the same xmin are identical.
    """
    sides = {"before": difference.before, "after": difference.after}
    sizes = [await side.size() for side in sides.values()]
    blocks = np.arange(max(sizes)) if difference.blocks is None else difference.blocks.astype(np.int64)
    for at in range(0, len(blocks), _BLOCKS_AT_ONCE):
        progress(f"reading {difference.table.label}: {at:,} of {len(blocks):,} pages")
        some = blocks[at : at + _BLOCKS_AT_ONCE]
        old, new = await asyncio.gather(*(_versions(s, some[some < n]) for s, n in zip(sides.values(), sizes, strict=True)))
        if difference.has_one_file:
            olds, news = (_numbers(one, some) for one in (old, new))
            old, new = (
                difference.own(one.compress(np.isin(these, others, assume_unique=True, invert=True)))
                for one, these, others in ((old, olds, news), (new, news, olds))
            )
            if difference.most_rekeyed and difference.result.key and len(old):
                await _follow_keys(difference, old, sizes[1])
        for (name, side), versions in zip(sides.items(), (old, new), strict=True):
            if len(versions):
                yield Images(name, side, versions)
