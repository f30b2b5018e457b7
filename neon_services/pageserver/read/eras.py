"""Reads across a major upgrade. An era is the part of a timeline's inherited history that one older major has written.

Invariant: a WAL record is applied only by the major that wrote it. The page formats are the same, so the next major continues
from the finished page. neon_native/pageserver/reader.c does the same for threads.
"""

from bisect import bisect_right
from collections.abc import Sequence
from typing import Any, NamedTuple

from neon_services.ground.lsn import Lsn
from neon_services.pageserver.layers.values import IMAGE
from neon_services.pageserver.read.reconstruct import History, Reconstructor, RedoFailed


class Era(NamedTuple):
    """The part of a history that one older major version has written. It begins where the previous era ends."""

    pg_version: int
    last_lsn: Lsn
    reconstructor: Reconstructor


async def reconstruct_across(
    eras: Sequence[Era], own: Reconstructor, key_hi: Sequence[int], key_lo: Sequence[int], histories: list[History], lsn: Lsn
) -> list[Any]:
    """Reconstruct values like ``Reconstructor.reconstruct``, from histories that may begin in older eras.

    ``eras`` is ordered oldest first. This modifies ``histories``.
    """
    failures: dict[int, RedoFailed] = {}
    for era in eras:
        cuts = [bisect_right(history.lsns, era.last_lsn) for history in histories]
        older = [History(h.kinds[:cut], h.lsns[:cut], h.values[:cut]) for h, cut in zip(histories, cuts, strict=True)]
        for number, value in enumerate(await era.reconstructor.reconstruct(key_hi, key_lo, older, era.last_lsn)):
            history, cut = histories[number], cuts[number]
            if isinstance(value, RedoFailed):
                failures[number], histories[number] = value, History()
            elif isinstance(value, bytes):
                history.kinds[:cut], history.lsns[:cut], history.values[:cut] = [IMAGE], [era.last_lsn], [value]
    values = await own.reconstruct(key_hi, key_lo, histories, lsn)
    for number, failure in failures.items():
        values[number] = failure
    return values
