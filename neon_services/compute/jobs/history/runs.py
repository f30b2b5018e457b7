"""Groups chosen transactions into runs, each of which needs only two computes of the past.

Invariant: between the first and the last commit of a run, no other transaction has written one of the run's row versions.
"""

from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass, field

import numpy as np

from neon_services.compute.jobs.history.commits import PARTIAL, page_numbers
from neon_services.compute.jobs.history.comparison import Pages


@dataclass(slots=True)
class Run:
    start: int  #: the LSN of the run's first commit record
    end: int  #: the LSN of the run's last commit record
    pages: Pages = field(default_factory=Pages)
    commits: set[tuple[int, int]] = field(default_factory=set)  #: xid and LSN


Slots = dict[int, int]  #: by the number of a page, a bit for each line pointer that was written


def _slots(writes: np.ndarray) -> Slots:
    bits = (int.from_bytes(words.tobytes(), "little") for words in writes["slots"])
    return dict(zip(page_numbers(writes).tolist(), bits, strict=True))


def _overlap(few: Slots, many: Slots) -> bool:
    return any(bits & many.get(page, 0) for page, bits in few.items())


def _merge(new: Slots, into: Slots) -> None:
    into.update({page: bits | into.get(page, 0) for page, bits in new.items()})


def _exclude(run: Run, own: Slots, others: Slots) -> None:
    """Tell the run which row versions on its pages are other transactions'."""
    for page in own.keys() & others.keys():
        file, block = divmod(page, 2**32)
        run.pages.foreign[file] += (block << 16 | slot for slot in range(others[page].bit_length()) if others[page] >> slot & 1)


async def runs_of(commits: AsyncIterator[np.ndarray], chosen: Collection[tuple[int, int]], columns_file: int) -> list[Run]:
    """Group the chosen commits into runs.

    ``columns_file`` is the file of pg_attribute. DDL makes a run compare whole tables, so that run admits no others.
    """
    runs, own, others = list[Run](), Slots(), Slots()
    is_open = has_ddl = has_others = False
    async for batch in commits:
        for writes in np.split(batch, np.flatnonzero(np.diff(batch["lsn"])) + 1) if len(batch) else ():
            xid, lsn, end = writes[["xid", "lsn", "end_lsn"]][0].tolist()
            slots = _slots(writes)
            is_ddl = bool((writes["block"] >= PARTIAL).any() or (writes["file"] == columns_file).any())
            if (xid, lsn) not in chosen:
                is_open, has_others = is_open and not (is_ddl or has_ddl or _overlap(slots, own)), True
                if is_open:
                    _merge(slots, others)
                continue
            if not is_open or (is_ddl and has_others) or _overlap(slots, others):
                if runs:
                    _exclude(runs[-1], own, others)
                runs.append(Run(lsn, end))
                own, others, is_open, has_ddl, has_others = {}, {}, True, False, False
            _merge(slots, own)
            has_ddl |= is_ddl
            runs[-1].end = end
            runs[-1].pages.add(writes)
            runs[-1].commits.add((xid, lsn))
    if runs:
        _exclude(runs[-1], own, others)
    return runs
