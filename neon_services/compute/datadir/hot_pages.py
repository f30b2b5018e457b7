"""The list by which a compute that starts with an empty cache prewarms it (``postgres_ext/neon/cache/warming/prewarm.c``).

It names the chunks that the last compute had most of, as runs of blocks. Each clean stop puts it into the WAL.
"""

import re

import numpy as np

from neon_services.compute.datadir.block_map import BLOCK_SIZE, LocalForks
from neon_services.protocols.page_keys import MAIN_FORK

RUNS_MAX = 4096
BYTES_MIN = 8 << 20  #: a smaller cache fills about as fast by use
_DEFAULT_BYTES = 4 << 30
_CHUNK_WORDS = 2  # 1 MiB
_CHUNK_BLOCKS = 64 * _CHUNK_WORDS
_PRESENT_MIN = _CHUNK_BLOCKS // 8  # of a chunk with fewer, most would be fetched in vain
_BITS = np.array([byte.bit_count() for byte in range(256)], np.uint8)


def _bytes_max(effective_cache_size: str | None) -> int:
    sized = re.fullmatch(r"(\d+) ?(B|kB|MB|GB|TB)?", effective_cache_size or "")
    shifts = {"B": 0, "kB": 10, None: 13, "MB": 20, "GB": 30, "TB": 40}  # without a unit it counts blocks
    return int(sized[1]) << shifts[sized[2]] if sized else _DEFAULT_BYTES


def list_smallest(sizes: np.ndarray, effective_cache_size: str | None) -> bytes:
    """List as many whole relations as fit, in the format of ``list_hot_pages``.

    Small ones come first, because their pages are the likeliest to be read.
    """
    rows = sizes[(sizes["fork"] == MAIN_FORK) & (sizes["nblocks"] > 0)]
    rows = rows[np.argsort(rows["nblocks"], kind="stable")]
    ends = np.minimum(np.cumsum(rows["nblocks"], dtype=np.int64), _bytes_max(effective_cache_size) // BLOCK_SIZE)
    counts = np.diff(ends, prepend=0)
    runs = np.column_stack((rows["spc"], rows["db"], rows["rel"], np.zeros(len(rows), int), counts))
    return runs[counts > 0].astype("<u4").tobytes()


def list_hot_pages(cache: LocalForks, effective_cache_size: str | None) -> bytes | None:
    """Return rows of tablespace, database, relation, first block and count, for at most the endpoint's cache memory.

    None for a cache that is not worth it; the list of an earlier stop then stays.
    """
    starts = cache.starts
    fork = np.repeat(np.arange(len(cache.sizes)), np.diff(starts))
    word = np.arange(len(fork)) - starts[fork]
    firsts = np.flatnonzero(word % _CHUNK_WORDS == 0)
    if not len(firsts):
        return None
    present = np.add.reduceat(_BITS[cache.words.view(np.uint8)].reshape(-1, 8).sum(axis=1, dtype=np.int64), firsts)
    present[cache.sizes["fork"][fork[firsts]] != MAIN_FORK] = 0
    chunk_bytes = _CHUNK_BLOCKS * BLOCK_SIZE
    fullest = np.argsort(-present, kind="stable")[: _bytes_max(effective_cache_size) // chunk_bytes]
    chosen = np.sort(fullest[present[fullest] >= _PRESENT_MIN])
    if present[chosen].sum() * BLOCK_SIZE < BYTES_MIN:
        return None
    fork, block = fork[firsts[chosen]], word[firsts[chosen]] * 64
    begins = np.flatnonzero((np.diff(fork, prepend=-1) != 0) | (np.diff(chosen, prepend=-2) != 1))
    counts = np.diff(begins, append=len(chosen)) * _CHUNK_BLOCKS
    longest = np.sort(np.argsort(-counts, kind="stable")[:RUNS_MAX])
    rows = cache.sizes[fork[begins[longest]]]
    return (
        np.column_stack((rows["spc"], rows["db"], rows["rel"], block[begins[longest]], counts[longest])).astype("<u4").tobytes()
    )
