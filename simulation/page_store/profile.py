"""What breaks in one schedule of the page store, and how often; and what it did."""

import random
from dataclasses import dataclass
from typing import Any


@dataclass(slots=True)
class Profile:
    """The faults of one schedule. Times are in seconds."""

    nodes: int
    #: One pageserver without a control plane: it comes back in the same generation.
    alone: bool
    duration_s: float
    #: Mean time between two records of one timeline, and between two of the events below.
    write_gap_s: float
    gap_s: float
    gc_horizon: int
    lease_s: float
    records_per_image: int
    tenant_conf: dict[str, Any]
    bucket_failure: float
    bucket_hang: float
    bucket_delay_s: tuple[float, float]
    thread_delay_s: tuple[float, float]
    #: How often a disk operation is the process's last, a sync fails, a write is short.
    power_loss: float
    sync_failure: float
    short_write: float
    weights: dict[str, float]

    @classmethod
    def draw(cls, rng: random.Random) -> "Profile":
        """Choose any profile."""
        alone = rng.random() < 0.2
        gc_horizon, lease_s = rng.choice((100, 300, 1000)), rng.choice((4, 8))
        return cls(
            nodes=1 if alone else rng.choice((2, 2, 3)),
            alone=alone,
            duration_s=rng.uniform(15, 40),
            write_gap_s=rng.choice((0.1, 0.3, 0.6)),
            gap_s=rng.choice((0.3, 0.6, 1.2)),
            tenant_conf={
                "checkpoint_distance": rng.choice((100, 300, 1500)),
                "checkpoint_timeout": rng.choice(("2 s", "10 m")),
                "compaction_target_size": rng.choice((300, 1000, 100_000)),
                "compaction_threshold": rng.choice((2, 3, 5)),
                "compaction_fanout": rng.choice((2, 3, 16)),
                "compaction_period": rng.choice(("0 s", "2 s")),
                "gc_period": rng.choice(("0 s", "3 s", "3 s")),
                "gc_horizon": gc_horizon,
                "pitr_interval": "0 s",
                "lsn_lease_length": f"{lease_s} s",
                "eviction_policy": rng.choice(
                    ({"kind": "NoEviction"}, {"kind": "LayerAccessThreshold", "period": "2 s", "threshold": "10 s"})
                ),
            },
            gc_horizon=gc_horizon,
            lease_s=lease_s,
            records_per_image=rng.choice((3, 64)),
            bucket_failure=rng.choice((0.0, 0.05, 0.3)),
            bucket_hang=rng.choice((0.0, 0.01, 0.05)),
            bucket_delay_s=rng.choice(((0.005, 0.05), (0.05, 2.0))),
            thread_delay_s=rng.choice(((0.0001, 0.005), (0.01, 0.5))),
            power_loss=rng.choice((0.0, 0.0, 0.001, 0.005)),
            sync_failure=rng.choice((0.0, 0.0, 0.02)),
            short_write=rng.choice((0.0, 0.1)),
            weights={
                "read": 8,
                "scan": 1,
                "create_images": rng.choice((0.1, 0.5)),
                "maintain": rng.choice((0.5, 3)),
                "forget": rng.choice((0.5, 2)),
                "lease": rng.choice((0.2, 1)),
                "evict": rng.choice((0.2, 2)),
                "damage": rng.choice((0, 0.3)),
                "scrub": rng.choice((0, 0.5)),
                "kill": rng.choice((0, 0.1, 0.5)),
                "cut_power": rng.choice((0, 0.1, 0.5)),
                "fill": rng.choice((0, 0.3)),
                "sweep": rng.choice((0, 0.5, 3)),
                "outage": rng.choice((0, 0.3)),
                "move": 0 if alone else rng.choice((0.2, 0.5, 1.5)),
                "attach_again": rng.choice((0.1, 0.5)),
                "branch": rng.choice((0.3, 1)),
                "delete": rng.choice((0.1, 0.5)),
                "mistake": 0 if alone else 0.3,
                "detach": rng.choice((0.1, 0.5)),
            },
        )


@dataclass(slots=True)
class Stats:
    """Counters of what happened in a schedule."""

    events: int = 0
    alone: int = 0
    records: int = 0
    reads: int = 0
    values: int = 0
    reads_failed: int = 0
    scans: int = 0
    branches: int = 0
    deletions: int = 0
    detached: int = 0  #: from their ancestors
    images: int = 0
    maintained: int = 0  #: merges and images that were due
    indexes_with_lists: int = 0
    layers_forgotten: int = 0
    forgotten: int = 0  #: reads of history that is not kept any more
    leases: int = 0
    evictions: int = 0
    downloads: int = 0
    remote_reads: int = 0  #: of single blocks
    damaged: int = 0
    mended: int = 0  #: by a check of all layers
    swept: int = 0  #: objects that no index named
    crashes: int = 0
    power_losses: int = 0
    disk_operations: int = 0
    disk_failures: int = 0
    disk_full: int = 0
    moves: int = 0
    attached_again: int = 0  #: in the same generation
    loaded_early: int = 0  #: timelines that served before their tenant was loaded
    stale: int = 0  #: attachments that went on in an older generation
    mistakes: int = 0  #: refused attachments in an old generation
    wal_removed: int = 0
    unconfirmed: int = 0
    bucket_failures: int = 0
    bucket_outages: int = 0
    late_writes: int = 0  #: of processes that were dead
