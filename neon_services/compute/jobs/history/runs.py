"""Groups chosen transactions into runs, each of which needs only two computes of the past.

Invariant: between the first and the last commit of a run, no other transaction has written one of the run's pages.
"""

from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass, field

import numpy as np

from neon_services.compute.jobs.history.commits import PARTIAL
from neon_services.compute.jobs.history.comparison import Pages, page_numbers


@dataclass(slots=True)
class Run:
    start: int  #: of its first commit record
    end: int  #: of its last one
    pages: Pages = field(default_factory=Pages)
    commits: set[tuple[int, int]] = field(default_factory=set)  #: xid and LSN


async def runs_of(commits: AsyncIterator[np.ndarray], chosen: Collection[tuple[int, int]], columns_file: int) -> list[Run]:
    """``columns_file`` is that of pg_attribute. DDL makes a run compare whole tables, so that run admits no others."""
    runs, own, others = list[Run](), set[int](), set[int]()
    is_open = has_ddl = has_others = False
    async for batch in commits:
        for writes in np.split(batch, np.flatnonzero(np.diff(batch["lsn"])) + 1) if len(batch) else ():
            xid, lsn, end = writes[["xid", "lsn", "end_lsn"]][0].tolist()
            pages = set(page_numbers(writes).tolist())
            is_ddl = bool((writes["block"] >= PARTIAL).any() or (writes["file"] == columns_file).any())
            if (xid, lsn) not in chosen:
                is_open &= not (is_ddl or has_ddl) and own.isdisjoint(pages)
                others |= pages if is_open else set()
                has_others = True
                continue
            if not is_open or (is_ddl and has_others) or not others.isdisjoint(pages):
                runs.append(Run(lsn, end))
                own, others, is_open, has_ddl, has_others = set(), set(), True, False, False
            own |= pages
            has_ddl |= is_ddl
            runs[-1].end = end
            runs[-1].pages.add(writes)
            runs[-1].commits.add((xid, lsn))
    return runs
