"""Many schedules of the page store."""

from collections.abc import Callable

from simulation.campaign import Subject
from simulation.page_store.profile import Stats
from simulation.page_store.world import World

_REQUIRED = {
    "alone": 0.12,
    "records": 0.99,
    "reads": 0.99,
    "branches": 0.5,
    "deletions": 0.15,
    "detached": 0.1,
    "images": 0.1,
    "maintained": 0.25,
    "indexes_with_lists": 0.08,
    "layers_forgotten": 0.2,
    "forgotten": 0.3,
    "leases": 0.35,
    "evictions": 0.3,
    "downloads": 0.5,
    "remote_reads": 0.3,
    "damaged": 0.05,
    "swept": 0.01,
    "disk_failures": 0.08,
    "disk_full": 0.08,
    "attached_again": 0.2,
    "stale": 0.25,
    "loaded_early": 0.02,
    "mistakes": 0.08,
    "wal_removed": 0.8,
    "unconfirmed": 0.1,
    "bucket_failures": 0.5,
    "bucket_outages": 0.15,
    "late_writes": 0.06,
}


def _run(seed: int, log: Callable[[str], None] | None) -> Stats:
    return World(seed, log=log).run()


PAGE_STORE = Subject("python -m simulation.page_store", _run, Stats, _REQUIRED)
