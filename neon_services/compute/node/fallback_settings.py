"""Chooses which settings of ``ALTER SYSTEM`` a compute leaves out when Postgres does not start with all of them.

A user cannot edit the file of a stopped compute, so the compute has to start. It gives up as few settings as it can.
"""

import time
from collections.abc import Iterator

from neon_services.protocols.follow import changes_answers

#: Prepared transactions and replication slots cannot be recovered without these.
_NEEDED_BY_STATE = frozenset({"max_prepared_transactions", "wal_level", "max_replication_slots", "max_wal_senders"})
_SEARCH_S = 10.0


def fallback_settings(whole: dict[str, str]) -> Iterator[dict[str, str]]:
    """Yield subsets to try: first without one setting each, then only the most important settings, and last none."""
    deadline, tried = time.monotonic() + _SEARCH_S, [whole]

    def importance(name: str) -> int:
        return 2 if name in _NEEDED_BY_STATE else int(changes_answers(name))

    def candidates() -> Iterator[dict[str, str]]:
        for suspect in sorted(whole, key=importance):
            if time.monotonic() < deadline:
                yield {name: value for name, value in whole.items() if name != suspect}
        for least in (1, 2, 3):
            yield {name: value for name, value in whole.items() if importance(name) >= least}

    for candidate in candidates():
        if candidate not in tried:
            tried.append(candidate)
            yield candidate
